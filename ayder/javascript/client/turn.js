/** A member's reading of one assignment. */

import { Consumer } from "./consumer.js";
import { LAST_REQUEST } from "./limits.js";
import { MEMBER_RETRY_MS } from "./member.js";
import { AssignmentRefused, isForgottenCursor, isRejection } from "./rejections.js";
import { pause, timeUntil } from "./waiting.js";

/** The error codes that show that workers have taken over the topic, or that the cluster was restored. */
const OUTDATED_COMMITS = ["queue_busy", "offset_out_of_range"];

/** Reads the partitions of one assignment, until the assignment's signal is aborted. */
export class Turn extends Consumer {
  /** Whether the turn has ended with a release of its partitions. */
  hasReleased = false;
  #consumerSignal;
  #callStartedAt = Infinity;

  constructor(policy, options, member, assignment) {
    super(policy, { ...options, signal: assignment.signal }, assignment.partitions);
    this.memberId = assignment.memberId;
    this.member = member;
    this.assignment = assignment;
    this.#consumerSignal = options.signal;
  }

  /** A timer cannot end the lease while the process is paused or the event loop is blocked, so each call checks it. */
  get mustWait() {
    return this.member.hasEnded || this.member.isOverdue;
  }

  async fetchPage(call) {
    try {
      return await super.fetchPage({ ...call, query: { ...call.query, assignment: this.assignment.text } });
    } catch (error) {
      // A restore or a failover can invalidate the cursor. Any other cause recurs in the next read, which has none.
      const mayBeRestored = [400, 409].includes(error.status) && "last-event-id" in call.headers;
      throw mayBeRestored ? new AssignmentRefused(error.message) : error;
    }
  }

  /** A new leader's `member_unknown` is retried like any 503, because the heartbeats that it asks for go on meanwhile. */
  async sendCommit(call) {
    try {
      await super.sendCommit({ ...call, finalCode: this.member.hasEnded ? "member_unknown" : undefined });
    } catch (error) {
      if (!OUTDATED_COMMITS.includes(error.code) || isForgottenCursor(error)) throw error;
      this.policy.warn(`some records may be read again: ${error.message}`);
    }
  }

  /** One timer serves all these calls, because a timer for each would cost more than a quick handler. */
  handleDueRecords() {
    return this.#watchCalls(() => super.handleDueRecords());
  }

  handle(entries) {
    this.#callStartedAt = performance.now();
    return super.handle(entries);
  }

  finish(entries, output = undefined) {
    this.#callStartedAt = Infinity;
    super.finish(entries, output);
  }

  /** Wait for `action()`, which has the time of one call of the handler. */
  withinHandlerTimeout(action) {
    this.#callStartedAt = performance.now();
    return this.#watchCalls(action);
  }

  /** Wait for `action()`. If a call takes too long, and another member can take over, commit and leave the group meanwhile. */
  async #watchCalls(action) {
    const { handlerTimeoutMs } = this.options;
    let leaving;
    const check = () => {
      const remainingMs = Math.min(timeUntil(this.#callStartedAt + handlerTimeoutMs), handlerTimeoutMs);
      if (remainingMs === 0 && this.member.hasPeers) leaving = this.#giveUpPartitions();
      else timer = setTimeout(check, remainingMs || MEMBER_RETRY_MS);
    };
    let timer = setTimeout(check, handlerTimeoutMs);
    try {
      await action();
    } finally {
      this.#callStartedAt = Infinity;
      clearTimeout(timer);
      if (leaving) await leaving;
    }
  }

  async #giveUpPartitions() {
    this.policy.warn("the handler has not returned within handlerTimeoutMs, so this consumer gives up its partitions");
    this.stop();
    await super.commitLast();
    await this.member.leave("handler_timeout");
  }

  reportFailure(error, entries) {
    if (!isRejection(error, this.assignment)) super.reportFailure(error, entries);
  }

  /** While the lease lasts, keep the partitions until the commit has succeeded, so that their next owner repeats nothing. */
  async commitLast() {
    while (!this.hasFailed && !this.member.hasEnded && !this.#consumerSignal.aborted) {
      try {
        return await this.commit({ ...LAST_REQUEST, signal: this.#consumerSignal });
      } catch (error) {
        if (!error.temporary) break;
        await pause(MEMBER_RETRY_MS, this.#consumerSignal);
      }
    }
    await super.commitLast();
  }
}
