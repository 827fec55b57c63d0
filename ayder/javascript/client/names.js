/** Makes the names of consumers and workers, and puts names and parameters into URLs. */

import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import process from "node:process";
import { inspect } from "node:util";

import { isBinary, toBytes } from "./values.js";

/** Return a new name for a consumer or worker, from which an operator can tell its machine and process. */
export function uniqueName() {
  const machine = hostname().replace(/[^A-Za-z0-9]/g, "").slice(0, 64) || "node";
  return `${machine}-${process.pid}-${randomUUID().slice(0, 8)}`;
}

/** Return whether `topics` is a list or a pattern. Neither of the two characters can be part of a name. */
export function isSeveral(topics) {
  return Array.isArray(topics) || /[*,]/.test(topics);
}

/** Escape a name or key for a path. An empty one would change the endpoint. */
export function segment(name) {
  if (typeof name === "string" && /^[\w.:-]+$/.test(name)) return name;
  const bytes = typeof name === "string" || isBinary(name) ? toBytes(name) : Buffer.alloc(0);
  if (bytes.length === 0) throw new TypeError(`a name or key must be a string that is not empty, not ${inspect(name)}`);
  return bytes.toString("latin1").replace(/[^\w.:-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`);
}

export function withParameter(target, name, value) {
  // A number beyond the safe range has already lost digits, and as a version it could match another write.
  const isExact = typeof value === "number" ? Number.isSafeInteger(value) : typeof value !== "object";
  if (!isExact) throw new TypeError(`${name} must be a string, a bigint or a safe integer, not ${inspect(value)}`);
  // With escapes, a list of topics could exceed the request line.
  const escaped = /^[\w.*,:-]*$/.test(value) ? value : encodeURIComponent(value);
  return `${target}${target.includes("?") ? "&" : "?"}${encodeURIComponent(name)}=${escaped}`;
}
