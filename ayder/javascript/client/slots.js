/**
 * Limits the calls in flight, because a burst must not open a connection for each.
 *
 * Urgent calls, on which a lease depends, have slots of their own. A call that shares another's connection needs none, unless the
 * program has set `maxInFlight`, which counts calls.
 *
 * An agent's `maxSockets` would not do: a request in its queue has no timeout, cannot move to another node, and does not learn
 * that its socket is already connected, so it would count as unsent.
 */

import { Semaphore } from "./semaphore.js";

/** By default, a node accepts 250 connections from all the programs of a remote machine. */
const MAX_IN_FLIGHT = 32;
/** For calls whose `timeoutMs` the program has set, because their wait for a slot counts towards it. */
const MAX_IN_FLIGHT_WITH_DEADLINE = 90;
const MAX_URGENT_IN_FLIGHT = 16;
const MAX_RETRIES_IN_FLIGHT = 16;
const LEASE_PATH = /^\/broker\/queue\/[^/]+\/[^/]+\/(extend|ack|nack|release|dead-letter)(\?|$)/;

export class Slots {
  #withDeadline;
  #withoutDeadline;
  #urgent = [new Semaphore(MAX_URGENT_IN_FLIGHT)];
  /** Extensions and outcomes are exempt from a rate limit, for which the other urgent calls may be waiting. */
  #leases = [new Semaphore(MAX_URGENT_IN_FLIGHT)];
  /** For the retries of calls that have shared a connection. They must not wait behind the rest of their burst. */
  #retries;

  constructor(maxInFlight) {
    const all = new Semaphore(maxInFlight ?? MAX_IN_FLIGHT_WITH_DEADLINE);
    this.#withDeadline = [all];
    this.#withoutDeadline = maxInFlight === undefined ? [new Semaphore(MAX_IN_FLIGHT), all] : [all];
    this.#retries = maxInFlight === undefined ? [new Semaphore(MAX_RETRIES_IN_FLIGHT)] : undefined;
  }

  /** Return the slot for a call, which does not hold it yet. */
  slotFor(path, isUrgent, hasDefaultTimeout) {
    if (isUrgent) return new Slot(LEASE_PATH.test(path) ? this.#leases : this.#urgent);
    return new Slot(hasDefaultTimeout ? this.#withoutDeadline : this.#withDeadline, this.#retries);
  }
}

/** A call's share of each of its semaphores, which it takes in order. */
class Slot {
  /** Whether the call has given up its slot, so that it must acquire one before a retry. */
  hasShared = false;
  #semaphores;
  #afterSharing;
  #heldCount = 0;

  constructor(semaphores, afterSharing = undefined) {
    this.#semaphores = semaphores;
    this.#afterSharing = afterSharing;
  }

  /** Take what needs no wait, and return whether the call holds its slot. */
  tryAcquire() {
    while (this.#semaphores[this.#heldCount]?.tryAcquire()) this.#heldCount += 1;
    return this.#heldCount === this.#semaphores.length;
  }

  /** Like `Semaphore.acquire`. */
  async acquire(timeoutAt, signal) {
    for (; !this.tryAcquire(); this.#heldCount += 1) {
      if (!(await this.#semaphores[this.#heldCount].acquire(timeoutAt, signal))) return false;
    }
    return true;
  }

  /** Note that the call's attempt needs no connection of its own. */
  share() {
    if (!this.#afterSharing) return;
    this.release();
    this.hasShared = true;
    this.#semaphores = this.#afterSharing;
  }

  release() {
    while (this.#heldCount > 0) this.#semaphores[--this.#heldCount].release();
  }
}
