/**
 * The ayder client for Node.js 20 or later. ayder.d.ts describes its interface.
 *
 * A node serves this module at /ayder.js, joined with those in client/. Their top-level names must therefore all differ.
 */

import process from "node:process";

import { Client } from "./client/client.js";
import { rejectUnknown, requireInteger } from "./client/options.js";
import { RetryPolicy, addressOf } from "./client/retry_policy.js";

export { AyderError, PermanentError } from "./client/errors.js";

/** @import * as api from "./ayder.d.ts" */

/** @type {typeof api.connect} */
export function connect(options = {}) {
  const { urls = process.env.AYDER_URL || "http://127.0.0.1:1109", token = process.env.AYDER_TOKEN ?? "dev", ...rest } = options;
  const logWarning = (message) => console.warn(`ayder: ${message}`);
  const { ca, timeoutMs, maxInFlight, onWarning = logWarning, ...unknown } = rest;
  rejectUnknown(unknown);
  if (maxInFlight !== undefined) requireInteger("maxInFlight", maxInFlight, 1, Number.MAX_SAFE_INTEGER);
  const nodes = String(urls).split(",").map(addressOf);
  if (nodes.includes("")) throw new TypeError("a node's address must be http://HOST:PORT or https://HOST:PORT");
  return new Client(new RetryPolicy(nodes, { token: token.trim(), ca, timeoutMs, maxInFlight, warn: onWarning }));
}
