/** The errors that programs see, and the descriptions of handlers' errors. */

import { inspect } from "node:util";

/** @import * as api from "../ayder.d.ts" */

const MAX_REASON_LENGTH = 1000;

/** @implements {api.AyderError} */
export class AyderError extends Error {
  name = "AyderError";
  /** @type {"not_applied" | "unknown"} */
  outcome = "not_applied";
  /** @type {string | undefined} */
  idempotencyKey;

  constructor(code, message, { status = 0, details = {}, temporary = false, cause = undefined } = {}) {
    super(message, cause === undefined ? {} : { cause });
    this.code = code;
    this.status = status;
    /** @type {Record<string, any>} */
    this.details = details;
    this.temporary = temporary;
  }
}

export class PermanentError extends Error {
  name = "PermanentError";
}

export function abortedBy(signal) {
  return new AyderError("aborted", "the request was aborted", { cause: signal.reason });
}

/** Return the reason for a nack, which a node accepts only if it is short and valid Unicode. */
export function describe(error) {
  const text = error instanceof Error ? String(error) : inspect(error);
  return text.slice(0, MAX_REASON_LENGTH).toWellFormed();
}

/** Like `describe`, but add the errors that `error` wraps. Other causes are left out, because they may hold credentials. */
export function describeWithCauses(error) {
  const causes = withCauses(error).slice(1).filter((cause) => cause instanceof Error || typeof cause === "string");
  if (causes.length === 0) return describe(error);
  return `${describe(error)}; caused by ${causes.join("; ")}`.slice(0, MAX_REASON_LENGTH).toWellFormed();
}

/** Return a thrown value, and all those that it wraps. */
export function withCauses(error) {
  const found = new Set([error]);
  for (const each of found) {
    if (each?.cause !== undefined) found.add(each.cause);
    if (each instanceof AggregateError) each.errors.forEach((part) => found.add(part));
  }
  return [...found];
}

/** Return whether a node's disk lacked space. The code `storage_full` alone could also mean another limit of the KV store. */
export function isCausedByFullDisk(error) {
  return withCauses(error).some((each) => each instanceof AyderError && each.details.resource === "disk");
}
