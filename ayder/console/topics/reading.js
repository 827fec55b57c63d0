// Paginated readers that merge the records of one or more partitions by timestamp.
//
// A `filter` holds the query parameters `key`, `key_prefix`, `header` and `since`, or is null to read all records.

import { get, getExport } from "../shared/api.js";
import { sum } from "../shared/dom.js";
import { decodeMessages } from "./schema_values.js";

const PAGE = 50;
const MAX_MATCHES = 2000;
const MAX_LIVE_RECORDS = 2000;

/** Send `request(query)`. If retention has deleted the offset that it asks for, start at the log start, and note the gap. */
async function fromRetained(source, request, query) {
  try {
    return await request(query);
  } catch (error) {
    if (error.status !== 416) throw error;
    source.hasGap = source.hasBegun;
    return fromRetained(source, request, { ...query, from: null, offset: error.payload.log_start_offset });
  }
}

/** Fetch a page of the `partition` of the `topic` that `source` reads. */
function fetchPage(source, firstQuery, signal) {
  const path = ["broker", "topics", source.topic, String(source.partition), "records"];
  return fromRetained(source, (query) => get(path, { query, signal }), firstQuery);
}

/** Reads one partition from older to newer records. `begin` is the first page's query: `offset` or `from`. */
class Forwards {
  buffer = [];
  ended = false;

  constructor(topic, { partition }, size, begin) {
    Object.assign(this, { topic, partition, size, begin });
  }

  async fill(signal) {
    const page = await fetchPage(this, { ...this.begin, limit: this.size }, signal);
    this.buffer = page.messages;
    this.begin = { offset: page.next_offset };
    this.ended = !page.truncated;
  }

  static precedes = (a, b) => a.timestamp_ms < b.timestamp_ms;
}

/** Reads one partition from newer to older records. */
class Backwards {
  buffer = [];

  constructor(topic, { partition, log_start_offset: start, high_watermark: end }, size) {
    Object.assign(this, { topic, partition, size, start, end });
  }

  get ended() {
    return this.end <= this.start;
  }

  /** Fetch the records before `end`. A page truncated by its byte limit lacks the newest ones, so retry with fewer. */
  async fill(signal) {
    for (let wanted = this.size; ; wanted = Math.ceil(wanted / 4)) {
      const offset = Math.max(this.start, this.end - wanted);
      const page = await fetchPage(this, { offset, limit: this.end - offset }, signal);
      if (page.next_offset < this.end && wanted > 1 && page.count) continue;
      this.buffer = page.messages.filter((message) => message.offset < this.end).reverse();
      this.start = Math.max(this.start, page.log_start_offset);
      this.end = offset;
      return;
    }
  }

  static precedes = (a, b) => a.timestamp_ms > b.timestamp_ms;
}

/** Like `fetchPage`, but return only the records that match the source's `filter`. */
function exportMatches(source, firstQuery, signal) {
  const { topic, partition, filter } = source;
  return fromRetained(source, (query) => getExport(topic, { partition, ...filter, raw: 1, ...query }, signal), firstQuery);
}

/** Like `Forwards`, but the node selects the records that match `filter`. */
class FilteredForwards extends Forwards {
  async fill(signal) {
    this.buffer = await exportMatches(this, { ...this.begin, limit: this.size }, signal);
    this.ended = this.buffer.length < this.size;
    if (!this.ended) this.begin = { offset: this.buffer.at(-1).offset + 1 };
  }
}

/** Like `Backwards`, but the node selects the records that match `filter`. The range of offsets grows while it has no match. */
class FilteredBackwards extends Backwards {
  span = MAX_MATCHES;

  async fill(signal) {
    while (!this.buffer.length && !this.ended) {
      const offset = Math.max(this.start, this.end - this.span);
      const found = await exportMatches(this, { offset, end_offset: this.end, limit: MAX_MATCHES + 1 }, signal);
      if (found.length > MAX_MATCHES) {
        this.span = Math.max(MAX_MATCHES, Math.floor((this.end - offset) / 4)); // the newest matches were cut off
        continue;
      }
      if (!found.length) this.span *= 8;
      this.buffer = found.reverse();
      this.end = offset;
    }
  }
}

/**
 * Merges several partitions by timestamp, fetching `size` records at a time.
 *
 * With `from` set to "latest" it reads backwards. With "earliest" it reads forwards, and with "offset" or "stored" forwards
 * from `at`. With "time" it reads forwards the records whose timestamp is `at` or later, which can be anywhere in a partition.
 * `info` is the API's description of the topic.
 */
export class MergedRecords {
  undecoded = []; // they remain if a request fails, for the next call

  constructor(info, partitions, { from, at, filter: conditions = null, size = PAGE }) {
    this.info = info;
    const filter = from === "time" ? { ...conditions, since: at } : conditions;
    const [backwards, forwards] = filter ? [FilteredBackwards, FilteredForwards] : [Backwards, Forwards];
    const kind = from === "latest" ? backwards : forwards;
    const begin = { offset: { offset: at }, stored: { from: `time:${at}` } }[from] ?? { from: "earliest" };
    this.precedes = kind.precedes;
    this.sources = partitions
      .filter((item) => item.high_watermark > item.log_start_offset)
      .map((item) => Object.assign(new kind(info.topic, item, size, begin), { filter }));
  }

  get ended() {
    return this.sources.every((item) => item.ended && !item.buffer.length);
  }

  /** Whether retention has deleted records that lay between those that have been read. */
  get hasGap() {
    return this.sources.some((item) => item instanceof Forwards && item.hasGap);
  }

  /** Return the next record by timestamp, or null at the end. Records of one partition always stay in offset order. */
  async next(signal) {
    const empty = this.sources.filter((item) => !item.buffer.length && !item.ended);
    const fill = async (item) => {
      await item.fill(signal);
      item.hasBegun = true;
      this.undecoded.push(...item.buffer);
    };
    if (empty.length) await Promise.all(empty.map(fill));
    if (this.undecoded.length) await decodeMessages(this.info, this.undecoded, signal);
    this.undecoded = [];
    const open = this.sources.filter((item) => item.buffer.length);
    if (!open.length) return null;
    return open.reduce((best, item) => (this.precedes(item.buffer[0], best.buffer[0]) ? item : best)).buffer.shift();
  }
}

/**
 * Polls a topic for new records, from the ends in its description `info`. `isFollowed` selects partitions, also new ones.
 *
 * `skipped` counts the records that it could not keep up with, or that were deleted first. `behind` counts those not read yet.
 */
export class Tail {
  skipped = 0;
  behind = 0;

  constructor(info, isFollowed, filter = null) {
    Object.assign(this, { isFollowed, filter, epoch: info.epoch });
    this.next = new Map(info.partitions.map((item) => [item.partition, item.high_watermark]));
  }

  /** Return the records since the last call, oldest first, given the topic's new description. A failed call moves nothing. */
  async arrived(info, signal) {
    if (info.epoch !== this.epoch) this.next.clear(); // a rocket topic has lost its records, and its offsets start again
    this.epoch = info.epoch;
    const nextIn = ({ partition }) => this.next.get(partition) ?? 0;
    const grown = info.partitions.filter((item) => this.isFollowed(item) && item.high_watermark > nextIn(item));
    const limit = Math.max(PAGE, Math.floor(MAX_LIVE_RECORDS / Math.max(1, grown.length)));
    const read = async (item) => {
      // The node applies a filter, and skips the other records faster than they arrive.
      const offset = Math.max(nextIn(item), item.log_start_offset, this.filter ? 0 : item.high_watermark - limit);
      const page = await fetchPage({ topic: info.topic, partition: item.partition }, { offset, limit, ...this.filter }, signal);
      return { ...page, partition: item.partition, skipped: Math.max(offset, page.log_start_offset) - nextIn(item) };
    };
    const pages = await Promise.all(grown.map(read));
    const messages = pages.flatMap((page) => page.messages);
    await decodeMessages(info, messages, signal);

    for (const page of pages) this.next.set(page.partition, page.next_offset);
    this.skipped += sum(pages, (page) => page.skipped);
    this.behind = sum(pages, (page) => page.high_watermark - page.next_offset);
    return messages.sort((a, b) => a.timestamp_ms - b.timestamp_ms);
  }
}
