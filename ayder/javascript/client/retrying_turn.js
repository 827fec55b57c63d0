/** Retries the records for which a consumer's handler fails, and writes their dead letters. */

import { describeWithCauses, withCauses } from "./errors.js";
import { CLEANUP_MS } from "./limits.js";
import { segment } from "./names.js";
import { isRejection, noteDeletedTopic } from "./rejections.js";
import { Turn } from "./turn.js";
import { timeUntil } from "./waiting.js";

/** The number of calls that may go on running after their timeout. At the next timeout, the consumer gives up. */
const MAX_ABANDONED_CALLS = 100;
/** The pause of a partition whose dead letter could not be written. */
const DEAD_LETTER_RETRY_MS = 5000;

/**
 * A turn that its handler's failures do not end.
 *
 * It keeps no failed record, because the handler may have committed that before it threw. It drops the records of a paused
 * partition, and ends when the pause is over, so that the next turn reads them again from the group's offset.
 *
 * A call that times out is abandoned. The turn then ends with a release, so that the call can no longer commit. The same goes for
 * a call that fails while one of its transactions may still be applied.
 *
 * Lost output is a failed attempt too. It ends the turn, because later calls, in any partition, have become void.
 */
export class RetryingTurn extends Turn {
  #mustRelease = false;

  get #retries() {
    return this.options.retries;
  }

  async run() {
    await this.#configureTopics();
    try {
      await super.run();
    } finally {
      if (this.#mustRelease) this.#release();
    }
    if (this.#retries.abandonedCalls > MAX_ABANDONED_CALLS) {
      await this.member.leave("handler_timeout");
      throw new DOMException(`the handler has timed out, and ${MAX_ABANDONED_CALLS} earlier calls still run`, "TimeoutError");
    }
  }

  #release() {
    this.member.release();
    this.#retries.noteRelease();
    this.hasReleased = true;
  }

  fetchPage(call) {
    return super.fetchPage({ ...call, paused: [...this.#retries.paused, ...call.paused] });
  }

  /** Drop the records of paused partitions, because `paused` may be incomplete or ignored. */
  entriesOf(page) {
    const all = super.entriesOf(page);
    const entries = all.filter(({ commit }) => !this.#retries.isPaused(commit));
    if (entries.length < all.length) {
      this.hasGap = true;
      this.isCaughtUp ||= entries.length === 0; // or a retry would wait until the whole backlog had been read and dropped
    }
    return entries;
  }

  /** Put the suspects first, except those that follow another record of their partition. */
  prioritized(entries) {
    const blocked = new Set();
    const first = [];
    const others = [];
    for (const entry of entries) {
      const name = entry.partitionName;
      if (!this.#retries.isSuspect(entry.commit)) blocked.add(name);
      (blocked.has(name) ? others : first).push(entry);
    }
    return [...first, ...others];
  }

  timeUntilDue() {
    return Math.min(super.timeUntilDue(), timeUntil(this.#retries.dueAt));
  }

  /** A suspect is handled alone. An incomplete batch waits neither for a suspect nor beyond the end of the turn. */
  dueCount() {
    const batch = this.waiting.slice(0, this.batchSize);
    const suspect = batch.findIndex(({ commit }) => this.#retries.isSuspect(commit));
    if (suspect >= 0) return Math.max(1, suspect);
    return this.#retries.isDue(performance.now(), this.isCaughtUp) ? batch.length : super.dueCount();
  }

  async handleDueRecords() {
    await super.handleDueRecords();
    if (this.isCaughtUp && this.waiting.length === 0) this.#endIfRetryIsDue(true);
  }

  async handle(entries) {
    const [{ commit }] = entries;
    const isSuspect = this.#retries.isSuspect(commit);
    const isFinished = await (this.#retries.failureOf(commit)?.isDead ? this.#writeDeadLetter(entries) : this.#attempt(entries));
    // A suspect's output is likely to be lost again, so no later call starts before that is known.
    if (!isFinished || (isSuspect && (await this.hasLostOutput()))) return;

    const hasIncompleteBatch = this.waiting.length > 0 && this.waiting.length < this.batchSize;
    if (!hasIncompleteBatch) this.#endIfRetryIsDue(false);
  }

  noteHandled(entries) {
    super.noteHandled(entries);
    if (entries[0].commit) this.#retries.noteFinished(entries.map(({ commit }) => commit));
  }

  noteLostOutput(error, entries) {
    this.stop();
    this.#mustRelease ||= this.member.hasUnsettledCommit;
    this.#noteFailure(entries, { error, isHang: false });
  }

  #endIfRetryIsDue(areOthersIdle) {
    const now = performance.now();
    if (this.stopSignal.aborted || !this.#retries.isDue(now, areOthersIdle)) return;
    this.#retries.endDuePauses(now);
    this.stop();
  }

  /** Call the handler, and return whether the entries are finished. That includes a record that has become a dead letter. */
  async #attempt(entries) {
    const output = this.newOutput();
    entries[0].calledAt = performance.now();
    const outcome = await this.#callWithTimeout(entries, output);
    if (!outcome) {
      this.finish(entries, output);
      return true;
    }

    this.#mustRelease ||= outcome.isHang || this.member.hasUnsettledCommit;
    if (await this.hasLostOutput()) return false;
    const rejection = withCauses(outcome.error).find((error) => isRejection(error, this.assignment));
    if (rejection) throw rejection;
    if (this.#mustRelease) this.stop();
    const failure = this.#noteFailure(entries, outcome);
    if (failure?.isDead) return this.#writeDeadLetter(entries);
    if (failure) this.dropPartition(entries[0].partitionName);
    else this.stop();
    return false;
  }

  /** Note a failed call. If it counts as an attempt, return its record's failure. */
  #noteFailure(entries, outcome) {
    if (this.member.hasEnded) return undefined; // the loss of the partition may have caused the failure
    const [{ commit, calledAt }] = entries;
    const problem = `the handler failed for ${this.placeOf(entries)}`;
    if (entries.length > 1) {
      this.#retries.noteFailedBatch(entries.map((entry) => entry.commit), calledAt, performance.now());
      this.policy.warn(`${problem}, so its records come again one at a time: ${describeWithCauses(outcome.error)}`);
      return undefined;
    }
    const failure = this.#retries.noteAttempt(commit, outcome, calledAt, performance.now());
    const next = failure.isDead ? "it becomes a dead letter" : `it is retried in ${timeUntil(failure.pausedUntil)} ms`;
    this.policy.warn(`${problem} in attempt ${failure.attempts}, so ${next}: ${failure.reason}`);
    return failure;
  }

  /** Call the handler. Resolves to undefined if it returns in time, and otherwise to its `error`, and whether it `isHang`. */
  #callWithTimeout(entries, output) {
    const { handlerTimeoutMs } = this.options;
    const controller = new AbortController();
    for (const { record } of entries) record.signal = controller.signal;
    return new Promise((resolve) => {
      const abandon = () => {
        const error = new DOMException(`the handler did not return within ${handlerTimeoutMs} ms`, "TimeoutError");
        this.#retries.abandonedCalls += 1;
        output.abandon();
        resolve({ error, isHang: true });
        controller.abort(error);
      };
      const timer = setTimeout(abandon, handlerTimeoutMs);
      const end = (outcome) => {
        output.close();
        clearTimeout(timer);
        if (controller.signal.aborted) this.#retries.abandonedCalls -= 1;
        resolve(outcome);
      };
      const call = async () => this.callHandler(entries, output);
      call().then(() => end(undefined), (error) => end({ error, isHang: false }));
    });
  }

  /** Copy and commit a dead record in one transaction, and return whether that has happened. If not, pause its partition. */
  async #writeDeadLetter(entries) {
    if (await this.hasLostOutput()) return false;
    const [{ commit }] = entries;
    const { attempts, reason } = this.#retries.failureOf(commit);
    const call = { timeoutMs: CLEANUP_MS, signal: this.stopSignal };
    const body = { operations: [{ commit: { ...commit, dead_letter: { attempts, reason } } }] };
    try {
      await this.commit(call);
      await this.#configure(commit.topic, call);
      await this.policy.sendNow("POST", "/broker/transaction", { ...call, body });
    } catch (error) {
      // The node refuses a record that is committed, so a retry needs no idempotency key.
      const isCommitted = error.code === "condition_failed" && error.details.current >= commit.offset;
      if (!isCommitted) {
        noteDeletedTopic(error, body.operations);
        this.#postponeDeadLetter(entries, error);
        return false;
      }
    }
    this.finish(entries);
    return true;
  }

  #postponeDeadLetter(entries, error) {
    if (isRejection(error, this.assignment)) throw error;
    if (error.code === "aborted") return;
    const [{ commit, partitionName }] = entries;
    this.policy.warn(`${this.placeOf(entries)} may not have become a dead letter, so it is read again: ${error.message}`);
    this.#retries.configuredTopics.delete(commit.topic);
    this.#retries.failureOf(commit).pausedUntil = performance.now() + DEAD_LETTER_RETRY_MS;
    this.dropPartition(partitionName);
  }

  /** Set the dead-letter topic before any record fails, so that a wrong name or token is noticed at once. */
  async #configureTopics() {
    const { deadLetter } = this.#retries.settings;
    if (deadLetter === undefined) return;
    try {
      for (const { topic } of this.assignment.partitions) {
        await this.#configure(topic, { timeoutMs: CLEANUP_MS, signal: this.assignment.signal });
      }
    } catch (error) {
      const lacksTopic = error.code === "topic_not_found" && error.details.topic === deadLetter;
      if (lacksTopic || [400, 401, 403].includes(error.status)) throw error;
    }
  }

  async #configure(topic, call) {
    const { configuredTopics, settings } = this.#retries;
    if (configuredTopics.has(topic)) return;
    const path = `/broker/groups/${segment(this.options.group)}/topics/${segment(topic)}`;
    await this.policy.sendNow("PUT", path, { ...call, body: { dead_letter: settings.deadLetter } });
    configuredTopics.add(topic);
  }
}
