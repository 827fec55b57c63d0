/** The heartbeats and lease of a group's member. */

import { createHash } from "node:crypto";

import { segment, uniqueName } from "./names.js";
import { hasAny } from "./options.js";
import { stringify } from "./values.js";
import { onAbort, pause } from "./waiting.js";

const HEARTBEAT_TIMEOUT_MS = 3000;
const LEAVE_TIMEOUT_MS = 1000;
/** After this time without a response to a heartbeat, a member waits for one before it calls its handler again. */
const HEARTBEAT_OVERDUE_MS = 2000;
/** The pause of a member after a failed heartbeat or commit, and before it reads again after a rejection. */
export const MEMBER_RETRY_MS = 200;
/** The reasons which mean that consumers or workers that are not members use the group. */
const WAITS_FOR_OTHER_READERS = ["consumer", "workers"];
export const NO_ASSIGNMENT = "none";
const NOTHING_HELD = { text: NO_ASSIGNMENT, memberId: "", hasOtherReaders: false };
/** By `memberId`, the assignments that the members in this process hold. A handler may use any client for its transactions. */
export const HELD_ASSIGNMENTS = new Map();

/** Throw if a transaction commits a member's record for another group, which would refuse it at every attempt. */
export function requireOwnGroups(operations) {
  for (const commit of operations.map((operation) => operation?.commit)) {
    const held = HELD_ASSIGNMENTS.get(commit?.member);
    if (held && held.group !== commit.group) {
      throw new TypeError(`this record was read by the group ${held.group}, so ${commit.group} cannot commit it`);
    }
  }
}

/**
 * One membership of a group: a name, a lease, and the assignment that is *held*. Each heartbeat's response *offers* one.
 *
 * Two rules keep a partition from having two owners:
 *
 * - An offer is adopted only as its response arrives. A later heartbeat, whose response may be lost, can withdraw it.
 * - The lease runs from when a heartbeat was sent, and nothing renews it once it has ended.
 *
 * After `release`, it holds nothing, and the leader offers the partitions again under a new `memberId`.
 */
export class Member {
  /** Whether another member may be able to take any of its partitions. */
  hasPeers = false;
  #path;
  #headers;
  #onWait;
  #held = NOTHING_HELD;
  /** Whether no heartbeat that reports a release has been answered yet. */
  #isReleasing = false;
  #sequence = "";
  #expiresAt = Infinity;
  #expiryTimer;
  #answeredAt = -Infinity;
  /** Resolves the promise of `adoptNext`, while that is waiting. */
  #adopt;
  #leaving;
  #lease = new AbortController();
  #turn = new AbortController();
  /** Aborted to send the next heartbeat early. */
  #interval = new AbortController();

  constructor(policy, options, onWait) {
    this.policy = policy;
    this.options = options;
    // The name is new, so that no late request of an earlier member can affect this one.
    this.#path = `/broker/groups/${segment(options.group)}/members/${uniqueName()}`;
    this.#headers = { "ayder-filter": filterDigest(options.filter) };
    this.#onWait = onWait;
  }

  get hasEnded() {
    return performance.now() >= this.#expiresAt;
  }

  get isOverdue() {
    return performance.now() - this.#answeredAt >= HEARTBEAT_OVERDUE_MS;
  }

  /** Whether a transaction with a commit for the held assignment is running, or has an unknown outcome. */
  get hasUnsettledCommit() {
    return HELD_ASSIGNMENTS.get(this.#held.memberId)?.unsettledCommits > 0;
  }

  /** Resolves when the lease has ended. The consumer's signal ends only the turn, because the last commit needs the lease. */
  async sendHeartbeats() {
    const stopListening = onAbort(this.options.signal, () => this.#endTurn());
    try {
      while (!this.hasEnded) {
        this.#interval = new AbortController();
        const dueAt = await this.#beat();
        await pause(dueAt - performance.now(), this.#interval.signal);
      }
    } finally {
      stopListening();
      this.#endLease();
    }
  }

  /**
   * Send a heartbeat, and resolve to the assignment that it offers, with a `signal` for the end of its turn.
   *
   * Resolves to undefined if the lease ends or the consumer stops first. The caller must be done with the last assignment.
   */
  async adoptNext() {
    if (this.hasEnded || this.options.signal.aborted) return undefined;
    this.#interval.abort();
    return new Promise((resolve) => (this.#adopt = resolve));
  }

  /** Make the leader reject all commits for the held assignment, without leaving the group. */
  release() {
    this.#hold(NOTHING_HELD);
    this.#isReleasing = true;
    this.#interval.abort();
  }

  /** Leave the group. If the request fails, the lease ends by itself. `ayder doctor` reports the `reason`. */
  leave(reason = undefined) {
    this.#endLease();
    const call = { query: { reason }, isWrite: false, timeoutMs: LEAVE_TIMEOUT_MS };
    this.#leaving ??= this.policy.sendNow("DELETE", this.#path, call).catch(() => {});
    return this.#leaving;
  }

  /** Send a heartbeat, and return when the next one is due. Throws any error that waiting will not cure. */
  async #beat() {
    const body = { topics: this.options.topics, sequence: this.#sequence, holds: this.#held.text };
    const call = { body, isWrite: false, timeoutMs: HEARTBEAT_TIMEOUT_MS, signal: this.#lease.signal };
    // After a lost response, the leader answers one heartbeat without reading it. Only the next offer reflects a release.
    const reportsRelease = this.#isReleasing;
    const mayAdopt = this.#adopt !== undefined && !reportsRelease;
    const sentAt = performance.now();
    let offer;
    try {
      offer = await this.policy.sendNow("PUT", this.#path, { ...call, headers: this.#headers, result: offerOf });
    } catch (error) {
      return performance.now() + this.#noteFailure(error);
    }
    if (this.hasEnded) return -Infinity;

    this.#renew(offer, sentAt);
    if (this.hasEnded) return -Infinity; // a new leader can grant a lease that is shorter than the request took
    if (reportsRelease) {
      this.#isReleasing = false;
      return -Infinity;
    }
    const isNew = offer.text !== this.#held.text || offer.hasOtherReaders !== this.#held.hasOtherReaders;
    if (mayAdopt && this.#adopt) {
      this.#beginTurn(offer);
      if (isNew) return -Infinity; // the next owner is waiting for the report
    } else if (isNew) {
      this.#turn.abort();
    }
    return sentAt + offer.nextMs;
  }

  /** Return how long to wait before the next heartbeat. */
  #noteFailure(error) {
    if (this.hasEnded || error.code === "lease_lost") {
      this.#endLease();
      return 0;
    }
    if (!error.temporary) throw error;
    this.#onWait({ reason: error.code, message: `its heartbeats fail: ${error.message}` });
    this.#turn.abort(); // its long poll may be at a leader that has frozen, and would take much longer to time out
    return MEMBER_RETRY_MS;
  }

  #renew(offer, sentAt) {
    this.#sequence = offer.sequence;
    this.hasPeers = offer.hasPeers;
    this.#answeredAt = performance.now();
    this.#expiresAt = sentAt + offer.leaseMs;
    clearTimeout(this.#expiryTimer);
    this.#expiryTimer = setTimeout(() => this.#endLease(), Math.max(0, this.#expiresAt - performance.now()));
    this.#onWait(offer.waiting);
  }

  #hold(assignment) {
    const { memberId } = assignment;
    if (memberId !== this.#held.memberId) {
      HELD_ASSIGNMENTS.delete(this.#held.memberId);
      if (memberId) HELD_ASSIGNMENTS.set(memberId, { group: this.options.group, unsettledCommits: 0 });
    }
    this.#held = assignment;
  }

  #beginTurn(offer) {
    this.#hold(offer);
    this.#turn = new AbortController();
    this.#adopt({ ...offer, signal: this.#turn.signal });
    this.#adopt = undefined;
  }

  #endTurn() {
    this.#turn.abort();
    this.#adopt?.(undefined);
    this.#adopt = undefined;
  }

  #endLease() {
    this.#expiresAt = -Infinity;
    this.#hold(NOTHING_HELD);
    clearTimeout(this.#expiryTimer);
    this.#lease.abort();
    this.#interval.abort();
    this.#endTurn();
  }
}

/** The leader refuses a member whose filter differs from its group's. A key may be personal data, so it gets only a digest. */
function filterDigest(filter) {
  return hasAny(filter) ? createHash("sha256").update(stringify(filter)).digest("hex") : "none";
}

function offerOf({ assignment, member, partitions, sequence, lease_ms, next_ms, has_peers, waiting }) {
  return {
    text: assignment,
    memberId: member,
    partitions: Object.entries(partitions).flatMap(([topic, numbers]) => numbers.map((partition) => ({ topic, partition }))),
    hasOtherReaders: WAITS_FOR_OTHER_READERS.includes(waiting?.reason),
    sequence,
    leaseMs: lease_ms,
    nextMs: next_ms,
    hasPeers: has_peers,
    waiting,
  };
}
