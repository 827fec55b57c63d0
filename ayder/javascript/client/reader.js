/** Reads records without a group. */

import { splitFilter } from "./filters.js";
import { FIRST_BACKOFF_MS } from "./limits.js";
import { isSeveral, segment } from "./names.js";
import { hasAny, rejectUnknown, requireBoolean, requireInteger } from "./options.js";
import { MAX_PAGE_SIZE, PAGE_RECORDS, StoredRecord, checkedPage, isErased } from "./records.js";
import { stringify } from "./values.js";
import { pause } from "./waiting.js";

/** @import * as api from "../ayder.d.ts" */

const FOLLOW_WAIT_MS = 5000;

/**
 * Return an iterator over the records. It is also a promise of such an iterator, which resolves once the read has its position.
 *
 * @returns {api.Records}
 */
export function startReading(policy, topics, options) {
  const started = (async () => new Reader(policy, topics, options).start())();
  started.catch(() => {}); // a program that only iterates gets the error there
  return Object.assign(started, {
    next: async () => (await started).next(),
    return: async (value) => (await started).return(value),
    throw: async (error) => (await started).throw(error),
    [Symbol.asyncIterator]() {
      return this;
    },
  });
}

/**
 * Fetches one page after another.
 *
 * Only the first request names a start, such as `latest`. It never waits, because its retry would start at a later end and skip
 * records. Every other request names the position that the previous page returned. That means the same on every node, so a retry
 * neither skips nor repeats a record.
 */
class Reader {
  #policy;
  #topics;
  #path;
  /** @type {Record<string, any>} */
  #query;
  #matches;
  #start;
  #follows;
  #skipsErased;
  #hasCursors;
  #signal;
  #timeoutMs;
  /** @type {{ query?: object, headers?: object } | undefined} Where the next request continues, once there has been a page. */
  #position;

  /** @param {api.ReadOptions} options */
  constructor(policy, topics, options = {}) {
    const { start = "earliest", follow = false, skipErased = false, ...rest } = options;
    const { signal = new AbortController().signal, timeoutMs, ...selection } = rest;
    requireBoolean("follow", follow);
    requireBoolean("skipErased", skipErased);
    const { path, query } = recordsEndpoint(topics, selection);
    if (follow && query.end_offset !== undefined) throw new TypeError("a read that follows has no end, so it takes no endOffset");
    this.#policy = policy;
    this.#topics = topics;
    this.#path = path;
    ({ query: this.#query, matches: this.#matches } = splitFilter(query));
    this.#start = start instanceof Date ? `time:${timeParameter(start)}` : start;
    this.#follows = follow;
    this.#skipsErased = skipErased;
    this.#hasCursors = selection.partition === undefined;
    this.#signal = signal;
    this.#timeoutMs = timeoutMs;
  }

  /** Take the position, and return the iterator. A read of what is already stored begins only when it is iterated. */
  async start() {
    if (this.#follows) return this.#follow(await this.#policy.persist(this.#signal, () => this.#firstPageIfAny()));
    if (this.#start === "latest") await this.#fetch(0);
    return this.#readToEnd();
  }

  async *#readToEnd() {
    let page;
    do {
      page = await this.#fetch(0);
      for (const record of this.#recordsOf(page)) yield record;
    } while (page.truncated);
  }

  async *#follow(firstPage) {
    const signal = this.#signal;
    for (let page = firstPage; !signal.aborted; ) {
      for (const record of page ? this.#recordsOf(page) : []) {
        yield record;
        if (signal.aborted) return;
      }
      page = await this.#policy.persist(signal, () => this.#poll(), { waitsForTopic: !this.#position });
    }
  }

  async #firstPageIfAny() {
    try {
      return await this.#fetch(0);
    } catch (error) {
      if (error.code !== "topic_not_found") throw error;
      if (!this.#start.startsWith("time:")) this.#start = "earliest"; // all of the topic's records will be new
      return undefined;
    }
  }

  async #poll() {
    const sentAt = performance.now();
    const page = await this.#fetch(this.#position ? FOLLOW_WAIT_MS : 0);
    const isIdle = page.messages.length === 0 && !page.truncated;
    if (isIdle) await pause(sentAt + FIRST_BACKOFF_MS - performance.now(), this.#signal); // a stopping node does not wait
    return page;
  }

  /** Return the next page, and move the position past it. */
  async #fetch(waitMs) {
    if (this.#follows && !this.#hasCursors && !this.#position) {
      // Unlike a cursor, an offset does not identify its topic, so it would skip the first records of a recreated one.
      this.#query.topic_id = (await this.#get(`/broker/topics/${segment(this.#topics)}`)).topic_id;
    }
    const { query: place, headers } = this.#position ?? { query: { from: this.#start } };
    const query = { ...this.#query, ...place, wait_ms: waitMs || undefined };
    const page = await this.#get(this.#path, { query, headers, waitMs, result: checkedPage });

    if (this.#hasCursors) this.#position = { headers: { "last-event-id": page.next_cursor } }; // it can be too long for a URL
    else this.#position = { query: { offset: page.next_offset, epoch: page.epoch } };
    if (page.unmatched) this.#policy.warn(`no topic that this token may read matches ${page.unmatched.join(", ")}`);
    for (const notice of ["skipped", "deleted"]) {
      if (page[notice]) this.#policy.warn(`while reading ${this.#topics}: ${notice} ${stringify(page[notice])}`);
    }
    return page;
  }

  #get(path, options = {}) {
    const call = { ...options, isWrite: false, signal: this.#signal, timeoutMs: this.#timeoutMs };
    return this.#follows ? this.#policy.sendNow("GET", path, call) : this.#policy.send("GET", path, call);
  }

  #recordsOf(page) {
    const records = page.messages.map((message) => new StoredRecord(message.topic ?? this.#topics, message));
    return records.filter((record) => this.#matches(record) && !(this.#skipsErased && isErased(record)));
  }
}

/** Return the path of a read, and the parameters that all its requests have. */
function recordsEndpoint(topics, options) {
  const { partition, ownPartition = false, pageSize = PAGE_RECORDS, ...filters } = options;
  const { key, keyPrefix, header, since, until, endOffset, ...unknown } = filters;
  rejectUnknown(unknown);
  requireInteger("pageSize", pageSize, 1, MAX_PAGE_SIZE);
  requireBoolean("ownPartition", ownPartition);
  const isWholeTopic = partition === undefined;
  if (!isWholeTopic) requireInteger("partition", partition, 0, Number.MAX_SAFE_INTEGER);
  if (ownPartition && (key === undefined || !isWholeTopic)) throw new TypeError("ownPartition needs a key, and no partition");
  const hasOnePartition = !isWholeTopic || ownPartition;
  const bounds = { since: timeParameter(since), until: timeParameter(until), end_offset: endOffset ?? undefined };
  if (bounds.end_offset !== undefined && !hasOnePartition) throw new TypeError("endOffset needs partition or ownPartition");

  const filter = { key, key_prefix: keyPrefix, header, own_partition: ownPartition ? 1 : undefined };
  const query = { ...filter, ...bounds, strict_bounds: hasAny(bounds) ? 1 : undefined, limit: pageSize, encoding: "b64" };
  if (!isSeveral(topics)) {
    return { path: `/broker/topics/${segment(topics)}${isWholeTopic ? "" : `/${partition}`}/records`, query };
  }
  if (hasOnePartition) throw new TypeError("partition and ownPartition need a single topic, not a list or a pattern");
  return { path: "/broker/records", query: { ...query, topics: [topics].flat().join(",") } };
}

/** Return the value of `since` or `until`. A number stays one, so that the node can reject a time that is in seconds. */
function timeParameter(time) {
  if (time instanceof Date) return time.toISOString();
  if (typeof time === "number") return Math.ceil(time);
  return time ?? undefined;
}
