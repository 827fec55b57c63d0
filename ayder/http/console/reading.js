// Paginated readers that merge the records of one or more partitions by timestamp.
//
// A `filter` holds the query parameters `key`, `key_prefix` and `header`, or is null to read all records.

import { get, getLines } from "./api.js";
import { decodeMessages } from "./schema_values.js";

const PAGE = 50;
const MAX_MATCHES = 2000;

/** Fetch a page of records. If retention has deleted the requested offset, start at the log start instead. */
async function fetchPage(topic, partition, query, signal) {
  const request = (more) =>
    get(["broker", "topics", topic, String(partition), "records"], { query: { ...query, ...more }, signal });
  try {
    return await request({});
  } catch (error) {
    if (error.status !== 416) throw error;
    return request({ offset: error.payload.log_start_offset });
  }
}

/** Return the offset of a partition's first record that was stored at or after `time`, or else its high watermark. */
export async function offsetAtTime(topic, { partition }, time, signal) {
  const page = await fetchPage(topic, partition, { from: `time:${new Date(time).toISOString()}`, limit: 1 }, signal);
  return page.messages[0]?.offset ?? page.high_watermark;
}

/** Reads one partition from older to newer records. `begin` is the first page's query: `offset` or `from`. */
class Forwards {
  buffer = [];
  ended = false;

  constructor(topic, { partition }, size, begin) {
    Object.assign(this, { topic, partition, size, begin });
  }

  async fill(signal) {
    const page = await fetchPage(this.topic, this.partition, { ...this.begin, limit: this.size }, signal);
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
      const page = await fetchPage(this.topic, this.partition, { offset, limit: this.end - offset }, signal);
      if (page.next_offset < this.end && wanted > 1 && page.count) continue;
      this.buffer = page.messages.filter((message) => message.offset < this.end).reverse();
      this.start = Math.max(this.start, page.log_start_offset);
      this.end = offset;
      return;
    }
  }

  static precedes = (a, b) => a.timestamp_ms > b.timestamp_ms;
}

/** Export the matching records of one partition. If retention has deleted `offset`, start at the log start instead. */
async function exportMatches({ topic, partition, filter }, query, signal) {
  try {
    return await getLines(["broker", "topics", topic, "export"], { query: { partition, ...filter, raw: 1, ...query }, signal });
  } catch (error) {
    if (error.status !== 416) throw error;
    return exportMatches({ topic, partition, filter }, { ...query, from: null, offset: error.payload.log_start_offset }, signal);
  }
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
 * With `from` set to "latest" it reads backwards. With "earliest" it reads forwards, and with "offset" or "time" forwards from
 * `at`. `info` is the API's description of the topic.
 */
export class MergedRecords {
  constructor(info, partitions, { from, at, filter = null, size = PAGE }) {
    this.info = info;
    const [backwards, forwards] = filter ? [FilteredBackwards, FilteredForwards] : [Backwards, Forwards];
    const kind = from === "latest" ? backwards : forwards;
    const begin = { earliest: { from: "earliest" }, offset: { offset: at }, time: { from: `time:${at}` } }[from];
    this.precedes = kind.precedes;
    this.sources = partitions
      .filter((item) => item.high_watermark > item.log_start_offset)
      .map((item) => Object.assign(new kind(info.topic, item, size, begin), { filter }));
  }

  get ended() {
    return this.sources.every((item) => item.ended && !item.buffer.length);
  }

  /** Return the next record by timestamp, or null at the end. Records of one partition always stay in offset order. */
  async next(signal) {
    const empty = this.sources.filter((item) => !item.buffer.length && !item.ended);
    if (empty.length) {
      await Promise.all(empty.map((item) => item.fill(signal)));
      await decodeMessages(this.info, empty.flatMap((item) => item.buffer), signal);
    }
    const open = this.sources.filter((item) => item.buffer.length);
    if (!open.length) return null;
    return open.reduce((best, item) => (this.precedes(item.buffer[0], best.buffer[0]) ? item : best)).buffer.shift();
  }
}

/** Polls partitions for new records. */
export class Tail {
  constructor(topic, partitions, filter = null) {
    Object.assign(this, { topic, filter });
    this.next = new Map(partitions.map((item) => [item.partition, item.high_watermark]));
  }

  /** Return the records since the last call, oldest first. If a partition grew by more than a page, return its newest page. */
  async arrived(signal) {
    const info = await get(["broker", "topics", this.topic], { signal });
    const { partitions } = info;
    for (const { partition, high_watermark: end } of partitions) {
      if (end < this.next.get(partition)) this.next.set(partition, 0); // a new rocket epoch, or a recreated topic
    }
    const grown = partitions.filter((item) => item.high_watermark > this.next.get(item.partition)); // false if not followed
    const pages = await Promise.all(
      grown.map(async ({ partition, high_watermark: end }) => {
        const offset = Math.max(this.next.get(partition), this.filter ? 0 : end - PAGE);
        const page = await fetchPage(this.topic, partition, { offset, limit: PAGE, ...this.filter }, signal);
        this.next.set(partition, page.next_offset);
        return page.messages;
      }),
    );
    await decodeMessages(info, pages.flat(), signal);
    return pages.flat().sort((a, b) => a.timestamp_ms - b.timestamp_ms);
  }
}
