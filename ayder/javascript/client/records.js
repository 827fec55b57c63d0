/** Records, as they are published and read. */

import { Buffer } from "node:buffer";

import { rejectUnknown } from "./options.js";
import { Content, isBinary, plainHeaders, stringify, toBytes } from "./values.js";

/** @import * as api from "../ayder.d.ts" */

export const PAGE_RECORDS = 2000;
export const MAX_PAGE_SIZE = 10_000;

/** @implements {api.StoredRecord} */
export class StoredRecord extends Content {
  constructor(topic, message) {
    super(Buffer.from(message.value_b64, "base64"));
    this.topic = topic;
    this.partition = message.partition;
    this.offset = BigInt(message.offset);
    this.timestampMs = message.timestamp_ms;
    this.keyBytes = Buffer.from(message.key_b64 ?? "", "base64");
    this.key = this.keyBytes.toString();
    this.headers = message.headers ?? {};
  }

  get isTombstone() {
    return hasTombstoneHeader(this.headers);
  }

  json() {
    if (!isErased(this)) return super.json();
    const record = `the record at offset ${this.offset} of ${this.topic}/${this.partition}`;
    throw new SyntaxError(`${record} was erased, so it has no JSON; consume with skipErased: true to pass such records`);
  }
}

/** @implements {api.GroupRecord} */
export class GroupRecord extends StoredRecord {
  constructor(topic, message, member) {
    super(topic, message);
    this.member = member;
  }
}

export function isErased({ value, headers }) {
  return value.length === 0 && "ayder-erased" in headers;
}

function hasTombstoneHeader(headers) {
  return Object.keys(headers ?? {}).some((name) => name.toLowerCase() === "ayder-tombstone");
}

export function batchLine(message) {
  const { value, key = "", headers, partition, priority, delayMs = 0, tombstone = false, ...unknown } = message;
  rejectUnknown(unknown);
  if (typeof key !== "string" && !isBinary(key)) throw new TypeError("a key must be a string or bytes");
  if (typeof tombstone !== "boolean") throw new TypeError("tombstone must be true or false");
  const bytes = toBytes(tombstone && value === undefined ? "" : value);
  const line = { value_b64: bytes.toString("base64"), headers: plainHeaders(headers), partition, priority };
  line.key_b64 = toBytes(key).toString("base64") || undefined;
  if (tombstone && !line.key_b64) throw new TypeError("a tombstone needs the key to delete");
  const isTombstone = tombstone || (value === null && line.key_b64);
  if (isTombstone && !hasTombstoneHeader(line.headers)) line.headers = { ...line.headers, "ayder-tombstone": "1" };
  if (delayMs !== 0) line.headers = { ...line.headers, "ayder-deliver-after-ms": String(delayMs) };
  const hasOnlyText = partition === undefined && priority === undefined && isTextByName(line.headers ?? {});
  return hasOnlyText ? JSON.stringify(line) : stringify(line); // the checks of `stringify` cost more than the encoding
}

function isTextByName(headers) {
  return Object.getPrototypeOf(headers) === Object.prototype && Object.values(headers).every((value) => typeof value === "string");
}

export function receipts(fields) {
  return (fields.results ?? [fields]).map(({ partition, offset, first_offset, count = 1, duplicate }) => {
    return { partition, offset: BigInt(offset ?? first_offset), count, duplicate };
  });
}

/** Return the partition and offset of each record of a batch, or nothing if the response does not determine them. */
export function positionsOf(fields) {
  const results = receipts(fields);
  // A node of 0.15.0 lists no partitions.
  const partitions = fields.partitions ?? (results.length === 1 ? Array(fields.count).fill(fields.partition) : []);
  const next = new Map(results.map((receipt) => [receipt.partition, receipt]));
  return partitions.map((partition) => ({ partition, offset: next.get(partition).offset++ }));
}

export function checkedPage(fields) {
  if (!Array.isArray(fields.messages)) throw new TypeError("the response is not a page of records");
  return fields;
}
