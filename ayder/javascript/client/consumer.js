/** A consumer's loop: read a page, handle its records, and commit. */

import { setImmediate } from "node:timers/promises";

import { describeWithCauses } from "./errors.js";
import { splitFilter } from "./filters.js";
import { FIRST_BACKOFF_MS, LAST_REQUEST } from "./limits.js";
import { TimestampMerge } from "./merge.js";
import { OutputQueue } from "./output_queue.js";
import { GroupRecord, checkedPage, isErased } from "./records.js";
import { isForgottenCursor } from "./rejections.js";
import { stringify } from "./values.js";
import { onAbort, pause, timeUntil } from "./waiting.js";

const CONSUME_WAIT_MS = 5000;
/** How often a consumer lets the event loop run. A handler that never waits for I/O would otherwise hold up its timers. */
const YIELD_INTERVAL_MS = 5;
/** The longest query string that leaves space for the rest of a request line, of which a node of 0.15.0 accepts 4,096 bytes. */
const MAX_QUERY_LENGTH = 4000;

/**
 * Reads one page after another, and handles the records by timestamp, singly or in batches. A batch can span several pages.
 *
 * It commits after each page, or in the background if it has an interval. It also commits after a stop or an exception.
 * A record counts as handled once producers have stored its handler's output, and that of all earlier calls.
 *
 * This class knows nothing of the group's members. `Turn` and `RetryingTurn` override the methods that are not private.
 */
export class Consumer {
  /** @type {string} The `member` of the records and commits. */
  memberId;
  hasFailed = false;
  /** An *entry* for each record that is next to be handled. The last one before a page's cursor has that cursor. */
  waiting = [];
  /** Whether a record was left out that must be read again. A cursor would commit it, so only offsets are committed. */
  hasGap = false;
  /** Whether `waiting` reaches the end of all partitions. */
  isCaughtUp = false;
  #stop = new AbortController();
  #markedTopicIds = new Set();
  /** The cursor after the last page that is completely handled, until it is committed. */
  #uncommittedCursor = "";
  /** For each partition, the commit of its last handled record after that cursor, until it is committed. */
  #uncommittedOffsets = new Map();
  /** The same for the records before that cursor. They are sent only if the leader has forgotten the cursor. */
  #offsetsOfCursor = new Map();
  #awaitingOutput = new OutputQueue(
    (entries) => this.noteHandled(entries),
    (error, entries) => this.noteLostOutput(error, entries),
  );
  /** The error with which the consumer ends, because output is lost. */
  #outputError;
  #merge;
  #filter;

  constructor(policy, options, partitions) {
    this.policy = policy;
    this.options = options;
    this.#filter = splitFilter(options.filter);
    this.#merge = new TimestampMerge(partitions.map(partitionName));
  }

  async run() {
    const { signal, commitIntervalMs } = this.options;
    if (signal.aborted) return;
    const stop = () => this.stop();
    const stopListening = onAbort(signal, stop);
    const finished = new AbortController();
    const tasks = [this.#read().finally(() => finished.abort())];
    if (commitIntervalMs > 0) tasks.push(this.#commitAtInterval(finished.signal).finally(stop));
    const results = await Promise.allSettled(tasks);
    stopListening();

    this.hasFailed = results.some(({ status }) => status === "rejected");
    await this.commitLast();
    await Promise.all(tasks); // throws the error that stopped the consumer, if any
    if (this.#outputError) throw this.#outputError;
  }

  /** Start no further call of the handler. */
  stop() {
    this.#stop.abort();
  }

  /** Aborted by `stop`. */
  get stopSignal() {
    return this.#stop.signal;
  }

  /** Whether the next call of the handler must wait. */
  get mustWait() {
    return false;
  }

  /** The read names only as many of the `paused` partitions as its request line has space for. */
  fetchPage({ paused = [], ...call }) {
    let length = paused.length > 0 ? String(new URLSearchParams(call.query)).length : 0;
    const fits = (name) => (length += encodeURIComponent(`${name},`).length) <= MAX_QUERY_LENGTH;
    const query = { ...call.query, paused: paused.filter(fits).join(",") || undefined };
    return this.policy.sendNow("GET", "/broker/records", { result: checkedPage, ...call, query });
  }

  sendCommit(call) {
    return this.policy.sendNow("POST", "/broker/commit", call);
  }

  newOutput() {
    return this.#awaitingOutput.newOutput();
  }

  /** Wait for the output of the calls that have returned, and return whether any is lost. Later calls are then void. */
  async hasLostOutput() {
    if (!this.#awaitingOutput.isEmpty) await this.#awaitingOutput.settled();
    return this.#awaitingOutput.failure !== undefined;
  }

  callHandler(entries, output) {
    const { handle, batching } = this.options;
    return output.track(handle, batching ? entries.map(({ record }) => record) : entries[0].record);
  }

  /** Call the handler, and finish the entries if it returns. */
  async handle(entries) {
    const output = this.newOutput();
    try {
      await this.callHandler(entries, output);
    } catch (error) {
      output.close();
      if (await this.hasLostOutput()) return;
      this.reportFailure(error, entries);
      throw error;
    }
    output.close();
    this.finish(entries, output);
  }

  /** Have the entries committed, once any `output` is stored. */
  finish(entries, output = undefined) {
    this.#awaitingOutput.add(entries, output);
  }

  reportFailure(error, entries) {
    this.policy.warn(`the handler failed for ${this.placeOf(entries)}: ${describeWithCauses(error)}`);
  }

  /** A call has returned, and then turned out to have failed. All earlier ones are handled. */
  noteLostOutput(error, entries) {
    this.#outputError = error;
    this.stop();
    this.reportFailure(error, entries);
  }

  placeOf(entries) {
    const { topic, partition, offset } = entries[0].commit;
    const what = entries.length > 1 ? `a batch of ${entries.length} that begins` : "the record";
    return `${what} at offset ${offset} of partition ${partition} of topic ${topic}`;
  }

  /** Commit before the consumer ends. A failure is only reported. */
  async commitLast() {
    const committing = this.commit(LAST_REQUEST);
    await committing.catch((error) => this.policy.warn(`some records may be read again: ${error.message}`));
  }

  async #read() {
    const { start, commitIntervalMs } = this.options;
    const { signal } = this.#stop;
    let cursor = "";
    while (!signal.aborted) {
      const page = await this.policy.persist(signal, () => this.#nextPage(cursor));
      if (!page) return;
      if (start === "latest") await this.#markStarts(page);
      const hasReadAll = this.#merge.isEmpty;
      this.isCaughtUp = hasReadAll && !page.truncated;
      if (hasReadAll && page.next_cursor === cursor) await pause(Math.min(FIRST_BACKOFF_MS, this.timeUntilDue()), signal);
      else this.#addRecords(page);
      await this.handleDueRecords();
      // The first page is committed at once, even if it is empty. Otherwise "latest" would apply again after a restart.
      if (commitIntervalMs === 0 || !cursor) await this.policy.persist(signal, () => this.commit({ signal }));
      cursor = page.next_cursor;
    }
  }

  async #nextPage(cursor) {
    const { topics, group, pageSize } = this.options;
    const waitMs = cursor && this.#merge.isEmpty ? Math.min(CONSUME_WAIT_MS, this.timeUntilDue()) : 0;
    const query = { topics, group, ...this.#filter.query, limit: pageSize, encoding: "b64", wait_ms: waitMs };
    const headers = cursor ? { "last-event-id": cursor } : {}; // a cursor can be too long for a URL
    const paused = this.#merge.heldPartitions;
    const page = await this.fetchPage({ query, headers, paused, waitMs, isWrite: false, signal: this.#stop.signal });
    for (const notice of ["skipped", "deleted"]) {
      if (page[notice]) this.policy.warn(`while reading ${topics}: ${notice} ${stringify(page[notice])}`);
    }
    return page;
  }

  /**
   * Give the group a commit in each topic of a page, without moving one that it has.
   *
   * If the consumer started before its topics existed, it has none, and after a crash "latest" would skip the page.
   */
  async #markStarts(page) {
    const { signal } = this.#stop;
    for (const [topic, topicId] of Object.entries(page.topic_ids ?? {})) {
      if (this.#markedTopicIds.has(topicId)) continue;
      const body = { group: this.options.group, topic, topic_id: topicId, partition: 0, next_offset: 0 };
      const call = { body, signal, tolerates: "topic_not_found" };
      await this.policy.persist(signal, () => this.sendCommit(call));
      this.#markedTopicIds.add(topicId);
    }
  }

  #addRecords(page) {
    const dueAt = performance.now() + (this.options.batching?.maxWaitMs ?? 0);
    for (const entry of this.prioritized(this.#merge.add(this.entriesOf(page), page.truncated))) {
      entry.dueAt = dueAt;
      this.waiting.push(entry);
    }
    if (!this.#merge.isEmpty) this.isCaughtUp = false;
    else if (this.waiting.length > 0) this.waiting.at(-1).cursor = page.next_cursor;
    else if (!this.hasGap) this.finish([{ cursor: page.next_cursor }]);
  }

  /** Return entries for those records of a page that the handler should get. */
  entriesOf(page) {
    const { skipErased } = this.options;
    const { memberId: member } = this;
    const entries = [];
    let previous;
    for (const message of page.messages) {
      const { topic, partition, offset } = message;
      const record = new GroupRecord(topic, message, member);
      if ((skipErased && isErased(record)) || !this.#filter.matches(record)) continue;
      const commit = { group: this.options.group, topic, topic_id: page.topic_ids[topic], partition, offset, member };
      const isSamePartition = previous?.commit.partition === partition && previous.commit.topic === topic;
      const name = isSamePartition ? previous.partitionName : partitionName(commit); // hashing a new string for each is slow
      previous = { record, commit, partitionName: name, mergeTimeMs: 0, dueAt: 0, calledAt: 0, cursor: "" };
      entries.push(previous);
    }
    return entries;
  }

  /** Return merged entries in the order in which they are handled. */
  prioritized(entries) {
    return entries;
  }

  /** Forget the records of a partition that have been read and not handled. */
  dropPartition(name) {
    this.waiting = this.waiting.filter((entry) => entry.partitionName !== name);
    this.#merge.drop(name);
    this.hasGap = true;
  }

  /** Return for how many milliseconds a read may wait: until the oldest record must be handled, even if its batch is not full. */
  timeUntilDue() {
    return timeUntil(this.waiting[0]?.dueAt ?? Infinity);
  }

  get batchSize() {
    return this.options.batching?.size ?? 1;
  }

  /** Return the number of waiting records for the next call, or 0 if it is not due. */
  dueCount() {
    if (this.waiting.length >= this.batchSize) return this.batchSize;
    return this.waiting[0]?.dueAt <= performance.now() ? this.waiting.length : 0;
  }

  async handleDueRecords() {
    const { signal } = this.#stop;
    let yieldAt = performance.now() + YIELD_INTERVAL_MS;
    for (let count; (count = this.dueCount()) > 0; ) {
      while (this.mustWait && !signal.aborted) await pause(FIRST_BACKOFF_MS, signal);
      if (signal.aborted) return;
      await this.handle(this.waiting.splice(0, count));
      if (this.#awaitingOutput.mustSettle) await this.#awaitingOutput.settled();

      if (performance.now() >= yieldAt) {
        await setImmediate();
        yieldAt = performance.now() + YIELD_INTERVAL_MS;
      }
    }
  }

  noteHandled(entries) {
    for (const { commit, partitionName: name, cursor } of entries) {
      if (commit) this.#uncommittedOffsets.set(name, commit);
      if (cursor && !this.hasGap) this.#noteHandledUpTo(cursor);
    }
  }

  #noteHandledUpTo(cursor) {
    this.#uncommittedCursor = cursor;
    for (const [name, commit] of this.#uncommittedOffsets) this.#offsetsOfCursor.set(name, commit);
    this.#uncommittedOffsets.clear();
  }

  async #commitAtInterval(signal) {
    while (!signal.aborted) {
      await pause(this.options.commitIntervalMs, signal);
      await this.policy.persist(signal, () => this.commit({ signal }));
    }
  }

  /** Commit what has been handled so far. More records may be handled meanwhile. */
  async commit(call) {
    if (!this.#awaitingOutput.isEmpty) await this.#awaitingOutput.settled();
    const cursor = this.#uncommittedCursor;
    const offsets = new Map(this.#uncommittedOffsets);
    if (cursor) await this.#commitCursor(cursor, call);
    await this.#commitOffsets([...offsets.values()], call);
    deleteUnchanged(this.#uncommittedOffsets, offsets);
  }

  async #commitCursor(cursor, call) {
    const offsets = new Map(this.#offsetsOfCursor);
    try {
      await this.sendCommit({ ...call, body: { group: this.options.group, cursor, member: this.memberId } });
    } catch (error) {
      if (!isForgottenCursor(error)) throw error;
      await this.#commitOffsets([...offsets.values()], call);
    }
    if (this.#uncommittedCursor === cursor) this.#uncommittedCursor = "";
    deleteUnchanged(this.#offsetsOfCursor, offsets);
  }

  /** Send commits, except those of topics that have been deleted. The node names one such topic at a time. */
  async #commitOffsets(commits, call) {
    if (commits.length === 0) return;
    try {
      await this.sendCommit({ ...call, body: commits });
    } catch (error) {
      if (error.code !== "topic_not_found") throw error;
      const others = commits.filter(({ topic }) => topic !== error.details.topic);
      // A topic that was deleted during the commit is named only at the next attempt.
      if (others.length === commits.length) throw Object.assign(error, { temporary: true });
      await this.#commitOffsets(others, call);
    }
  }
}

/** Delete the entries of `map` that are still those of its earlier `copy`. */
function deleteUnchanged(map, copy) {
  for (const [key, value] of copy) if (map.get(key) === value) map.delete(key);
}

/** Return a partition's name, in the form that the parameter `paused` takes. */
export function partitionName({ topic, partition }) {
  return `${topic}/${partition}`;
}
