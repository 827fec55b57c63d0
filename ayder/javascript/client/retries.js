/** The rules for a consumer's failing records. */

import { partitionName } from "./consumer.js";
import { PermanentError, describeWithCauses, isCausedByFullDisk } from "./errors.js";
import { requireInteger } from "./options.js";
import { MAX_TIMER_MS } from "./waiting.js";

const DEFAULT_MAX_ATTEMPTS = 5;
const DEFAULT_BACKOFF_MS = [1000, 10_000, 60_000];
const MIN_RETRY_DELAY_MS = 50;
/** With unlimited attempts, a record becomes a dead letter when the handler has timed out for it this often. */
const MAX_HANGS = 3;

/** Check the options of `consume` for failing records, and add their defaults, which are those of a queue. */
export function retrySettings(topics, deadLetter, maxAttempts, backoffMs = DEFAULT_BACKOFF_MS) {
  if (deadLetter !== undefined) {
    if (!deadLetter || typeof deadLetter !== "string") throw new TypeError("deadLetter must be the name of a topic");
    const pattern = topics.replace(/[^\w,*]/g, "\\$&").replaceAll("*", ".*").replaceAll(",", "|");
    if (RegExp(`^(${pattern})$`).test(deadLetter)) throw new TypeError(`deadLetter must not be among the topics ${topics}`);
  }
  if (maxAttempts !== undefined && maxAttempts !== Infinity) {
    requireInteger("maxAttempts", maxAttempts, 1, Number.MAX_SAFE_INTEGER);
    if (!deadLetter) throw new TypeError("maxAttempts needs deadLetter, unless it is Infinity");
  }
  if (!Array.isArray(backoffMs)) throw new TypeError("backoffMs must be an array of delays, such as [1000, 10_000]");
  for (const delayMs of backoffMs) requireInteger("each of backoffMs", delayMs, 0, MAX_TIMER_MS);
  return { deadLetter, maxAttempts: maxAttempts ?? DEFAULT_MAX_ATTEMPTS, backoffMs: [...backoffMs] };
}

/** What a consumer knows about the record that has failed in a partition. */
class Failure {
  attempts = 0;
  /** Whether the latest attempt counts. If a full disk has made it fail, the next one has the same number. */
  isCounted = true;
  hangs = 0;
  reason = "";
  /** Whether the record goes to the dead-letter topic when it is next read, instead of the handler. */
  isDead = false;
  /** @type {number | undefined} When the partition's pause may end, while it is paused. */
  pausedUntil;

  constructor({ topic_id, offset }, lastOffset = offset) {
    this.topicId = topic_id;
    this.offset = offset;
    /** The records up to this offset were in a batch that failed, so they are handled one at a time. */
    this.lastOffset = lastOffset;
  }

  covers({ topic_id, offset }) {
    return topic_id === this.topicId && offset >= this.offset && offset <= this.lastOffset;
  }
}

/**
 * Decides what becomes of the records for which the handler fails. It does no I/O. The rules are those of the Python client.
 *
 * A failed call with one record is an *attempt*, and pauses its partition for the backoff. A failed batch is none, and its
 * records come again one at a time. A record is *dead* after a `PermanentError` or its last attempt, or after its third timeout
 * if its attempts are unlimited. Without a dead-letter topic, none is.
 *
 * The attempts are counted in memory, so they start again when a partition moves to another member.
 */
export class Retries {
  /** The topics in which the group is known to have its dead-letter topic. */
  configuredTopics = new Set();
  /** The number of calls that are still running after their timeout. */
  abandonedCalls = 0;
  /** @type {Map<string, Failure>} By the name of the partition. */
  #failures = new Map();
  /** When the other partitions will have had as much time as the failed calls took. */
  #fairAt = -Infinity;
  #hasReleased = false;

  constructor(settings) {
    this.settings = settings;
  }

  /** The names of the paused partitions. */
  get paused() {
    return [...this.#failures].filter(([, failure]) => failure.pausedUntil !== undefined).map(([name]) => name);
  }

  /** When the first pause may end. */
  get dueAt() {
    let first = Infinity;
    for (const { pausedUntil = Infinity } of this.#failures.values()) first = Math.min(first, pausedUntil);
    return first;
  }

  /** Return whether a pause should end. While other partitions have records, slow failures get only half of the time. */
  isDue(now, areOthersIdle) {
    return now >= this.dueAt && (areOthersIdle || now >= this.#fairAt);
  }

  isPaused(commit) {
    return this.#failures.get(partitionName(commit))?.pausedUntil !== undefined;
  }

  /** Return whether a record is a *suspect*: it has failed before, alone or in a batch. */
  isSuspect(commit) {
    return this.#failures.get(partitionName(commit))?.covers(commit) ?? false;
  }

  /** Return the failure of exactly this record, if there is one. */
  failureOf(commit) {
    const failure = this.#failures.get(partitionName(commit));
    return failure?.covers(commit) && failure.offset === commit.offset ? failure : undefined;
  }

  endDuePauses(now) {
    this.#fairAt = -Infinity;
    for (const failure of this.#failures.values()) {
      if (failure.pausedUntil <= now) failure.pausedUntil = undefined;
    }
  }

  noteRelease() {
    this.#hasReleased = true;
  }

  /** Forget the partitions that have moved. An empty assignment may only be temporary, so it keeps the counts. */
  noteAssignment(partitions) {
    const owned = new Set(partitions.map(partitionName));
    for (const [name, failure] of this.#failures) {
      if (owned.size > 0 && !owned.has(name)) this.#failures.delete(name);
      // An operator may have moved the group, or another member may have had the partition meanwhile.
      if (owned.size === 0 && !this.#hasReleased) Object.assign(failure, { pausedUntil: undefined, isDead: false });
    }
    if (owned.size > 0) this.#hasReleased = false;
  }

  noteFinished(commits) {
    if (this.#failures.size === 0) return;
    for (const commit of commits) {
      const name = partitionName(commit);
      const failure = this.#failures.get(name);
      const hasLaterSuspects = failure?.covers(commit) && commit.offset < failure.lastOffset;
      if (!hasLaterSuspects) this.#failures.delete(name);
    }
  }

  noteFailedBatch(commits, startedAt, now) {
    this.#charge(startedAt, now);
    for (const commit of commits) this.#failures.delete(partitionName(commit));
    for (const commit of commits) {
      const name = partitionName(commit);
      if (!this.#failures.has(name)) this.#failures.set(name, new Failure(commit));
      this.#failures.get(name).lastOffset = commit.offset;
    }
  }

  /** Count an attempt, and return the record's failure. Unless the record is dead, its partition is paused. */
  noteAttempt(commit, { error, isHang }, startedAt, now) {
    const { deadLetter, maxAttempts, backoffMs } = this.settings;
    this.#charge(startedAt, now);
    const name = partitionName(commit);
    const lastOffset = this.isSuspect(commit) ? this.#failures.get(name).lastOffset : commit.offset;
    const failure = this.failureOf(commit) ?? new Failure(commit, lastOffset);
    this.#failures.set(name, failure);

    if (failure.isCounted) failure.attempts += 1;
    failure.isCounted = !isCausedByFullDisk(error);
    if (isHang) failure.hangs += 1;
    failure.reason = describeWithCauses(error) || "Error";
    const isLastAttempt = failure.isCounted && failure.attempts >= maxAttempts;
    const isExhausted = maxAttempts === Infinity ? failure.hangs >= MAX_HANGS : isLastAttempt;
    failure.isDead = deadLetter !== undefined && (isExhausted || error instanceof PermanentError);
    if (!failure.isDead) {
      const delayMs = backoffMs[failure.attempts - 1] ?? backoffMs.at(-1) ?? 0;
      failure.pausedUntil = now + Math.max(delayMs, MIN_RETRY_DELAY_MS);
    }
    return failure;
  }

  #charge(startedAt, now) {
    const owedMs = Math.max(0, this.#fairAt - startedAt);
    this.#fairAt = now + owedMs + (now - startedAt);
  }
}
