/**
 * A job that a worker has received, and the call of its handler. It is in one of these states:
 *
 * - `SPARE`: no slot has started it.
 * - `RUNNING`: its handler is running.
 * - `IN_TRANSACTION`: a request of its handler that acknowledges it is on its way.
 * - `STORING`: its handler has ended, and producers may still hold its output. A failed job waits too, so that none of its
 *   records is stored after those of its retry.
 * - `REPORTING`: its `outcome` is decided, and no node has confirmed that yet. It can no longer start.
 * - `DONE`: a node has accepted its outcome.
 * - `LOST`: the worker has no lease, or has given up reporting. The node will deliver the job again.
 *
 * The last two are final, even if the handler is still running. In all others, the lease is renewed. Once the handler has ended,
 * a refused renewal changes nothing, because a node can accept a late acknowledgement.
 */

import { AyderError, PermanentError, describe, isCausedByFullDisk, withCauses } from "./errors.js";
import { Output } from "./output.js";
import { StoredRecord } from "./records.js";

/** The time that a handler gets to end after its timeout, so that it does not run alongside the job's retry. */
const HANDLER_CLEANUP_MS = 2000;

const ACK = { action: "ack" };

/** For each state, the state to which an event leads. Other events are ignored, so the first of two that race wins. */
const TRANSITIONS = {
  SPARE: { started: "RUNNING", givenBack: "REPORTING", renewalRefused: "LOST", renewalFailed: "LOST" },
  RUNNING: { transactionSent: "IN_TRANSACTION", ended: "STORING", renewalRefused: "LOST" },
  IN_TRANSACTION: { accepted: "DONE", transactionFailed: "RUNNING", ended: "STORING", renewalRefused: "LOST" },
  STORING: { outputSettled: "REPORTING", accepted: "DONE" },
  REPORTING: { accepted: "DONE", notAccepted: "LOST" },
  DONE: {},
  LOST: {},
};

/** What a handler gets. ayder.d.ts describes it. */
class Job extends StoredRecord {
  /** An `AbortSignal` costs more than the rest of a short job, so it is made when it is read. It is enumerable like a field. */
  static #SIGNAL = {
    enumerable: true,
    /** @this {Job} */
    get() {
      return this.#attempt.signal;
    },
  };

  #attempt;

  constructor(topic, message, attempt) {
    super(topic, message);
    this.attempt = message.attempt;
    this.receipt = message.receipt;
    this.#attempt = attempt;
    Object.defineProperty(this, "signal", Job.#SIGNAL);
  }
}

export class Attempt {
  output = new Output();
  /** When the last successful renewal was sent. */
  extendedAt = -Infinity;
  /** @type {{ action: string, reason?: string, headers?: object }} What to report. The first reason against `ACK` stays. */
  outcome = ACK;
  #state = "SPARE";
  /** The number of the handler's own requests that may have acknowledged the job, including those on their way. */
  #maybeApplied = 0;
  /** @type {Error | undefined} Why the job's signal was aborted. */
  #abortReason;
  #controller;
  #held;

  /** @param {Map<string, Attempt>} held The jobs whose leases are renewed. */
  constructor(topic, message, held) {
    this.job = new Job(topic, message, this);
    this.receipt = message.receipt;
    this.#held = held.set(this.receipt, this);
  }

  /** Change the state, and return whether the event applies to it. */
  on(event) {
    const next = TRANSITIONS[this.#state][event];
    if (!next) return false;
    this.#state = next;
    if (next === "DONE" || next === "LOST") this.#held.delete(this.receipt);
    return true;
  }

  get signal() {
    this.#controller ??= new AbortController();
    if (this.#abortReason) this.#controller.abort(this.#abortReason);
    return this.#controller.signal;
  }

  get hasSucceeded() {
    return this.outcome === ACK;
  }

  /** Tell a running handler to stop. It may then return early, so the job is not finished. */
  abort(reason, outcome = { action: "release", reason: reason.message }) {
    if (!this.hasSucceeded) return;
    this.outcome = outcome;
    this.#abortReason = reason;
    this.#controller?.abort(reason);
  }

  loseLease(event, reason) {
    if (this.#state === "RUNNING" || this.#state === "IN_TRANSACTION") this.abort(reason);
    this.on(event);
  }

  /** Return whether a response refuses this job, for a reason that neither its handler nor `expectedReasons` explain. */
  isLostBy(refusals, expectedReasons = []) {
    const reason = refusals.get(this.receipt);
    return reason !== undefined && !expectedReasons.includes(reason) && !(reason === "finished" && this.#maybeApplied > 0);
  }

  beginTransaction() {
    this.#maybeApplied += 1;
    this.on("transactionSent");
  }

  /** @param {"applied" | "not_applied" | "unknown"} outcome */
  endTransaction(outcome) {
    if (outcome === "not_applied") this.#maybeApplied -= 1;
    this.on(outcome === "applied" ? "accepted" : "transactionFailed");
  }

  async run(handle, timeoutMs) {
    try {
      await (timeoutMs === undefined ? this.output.track(handle, this.job) : this.#runWithTimeout(handle, timeoutMs));
    } catch (error) {
      this.fail(error);
    }
    if (timeoutMs === undefined) this.output.close();
    this.on("ended");
  }

  fail(error) {
    if (!this.hasSucceeded) return;
    // A node does not count an attempt that failed only because its disk was full.
    const headers = { "ayder-failure-cause": failureCause(error) };
    this.outcome = { action: error instanceof PermanentError ? "dead-letter" : "nack", reason: describe(error), headers };
  }

  /** After `timeoutMs`, abort the job's signal, and wait only for the handler's clean-up. */
  async #runWithTimeout(handle, timeoutMs) {
    let timer;
    const abandoned = new Promise((resolve) => {
      const timeOut = () => {
        const error = new DOMException(`the handler did not return within ${timeoutMs} ms`, "TimeoutError");
        this.abort(error, { action: "nack", reason: describe(error) });
        timer = setTimeout(resolve, HANDLER_CLEANUP_MS);
      };
      timer = setTimeout(timeOut, timeoutMs).unref(); // a worker that has stopped must not keep the process alive
    });
    const call = async () => this.output.track(handle, this.job);
    try {
      await Promise.race([call().finally(() => this.output.close()), abandoned]);
    } finally {
      this.output.abandon();
      clearTimeout(timer);
    }
  }
}

/** Returns the value of `Ayder-Failure-Cause` for a handler's error. */
function failureCause(error) {
  if (isCausedByFullDisk(error)) return "disk_full";
  // A write is retried until its timeout, which can interrupt the last attempt before the node has rejected it again.
  return withCauses(error).some((each) => each instanceof AyderError && each.outcome === "unknown") ? "unavailable" : "other";
}
