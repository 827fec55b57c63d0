// Sends requests to an ayder node or cluster, with retries.
import { setTimeout as sleep } from "node:timers/promises";

const nodes = (process.env.AYDER_URL || "http://127.0.0.1:1109").split(",").map((url) => new URL(url));
const headers = new Headers({ Authorization: `Bearer ${process.env.AYDER_TOKEN || "dev"}` });
const ATTEMPT_MS = 7_000; // longer than a node's default timeout of 5 seconds
const RETRY_MS = 60_000; // shorter than the two minutes for which a node remembers every idempotency key
let current = 0;

export class AyderError extends Error {
  /**
   * @param {number} status 0 if there was no usable response
   * @param {{error?: string, message?: string, outcome?: string}} body
   */
  constructor(status, body) {
    super(body.message);
    this.code = body.error;
    this.outcome = body.outcome ?? "unknown";
    this.temporary = status < 400 || status === 408 || status === 429 || status >= 500;
    this.retryAfterMs = 0;
  }
}

/**
 * Sends a request that is safe to repeat, and returns the decoded response.
 * @param {string} path
 * @param {Record<string, string>} query
 * @param {BodyInit} body
 * @param {AbortSignal} [stop] ends the retries, but does not interrupt a request that has been sent
 */
export async function post(path, query, body, stop) {
  // fetch drops the token when it follows a redirect to another node, so ask followers to forward instead.
  const target = `${path}?${new URLSearchParams({ ...query, forward: "1" })}`;
  const deadline = performance.now() + RETRY_MS;
  let mayHaveApplied = false;
  for (let backoffMs = 50; ; backoffMs = Math.min(2 * backoffMs, 1000)) {
    const node = current;
    try {
      return await attempt(nodes[node].href.replace(/\/$/, "") + target, body);
    } catch (error) {
      if (!(error instanceof AyderError)) throw error;
      // A rejected retry says nothing about the attempts before it.
      mayHaveApplied ||= error.outcome === "unknown";
      if (mayHaveApplied) error.outcome = "unknown";
      const delayMs = error.retryAfterMs + backoffMs * Math.random();
      if (!error.temporary || performance.now() + delayMs > deadline) throw error;
      current = (node + 1) % nodes.length;
      if (!(await pause(delayMs, stop))) throw error;
    }
  }
}

/**
 * @param {string} url
 * @param {BodyInit} body
 */
async function attempt(url, body) {
  let response, decoded;
  try {
    response = await fetch(url, { method: "POST", headers, body, redirect: "manual", signal: AbortSignal.timeout(ATTEMPT_MS) });
    decoded = await response.json();
  } catch (error) {
    // The connection failed, or a proxy sent an error page.
    throw new AyderError(response?.status ?? 0, { message: `no usable response from ${url}: ${error}` });
  }
  if (response.ok) return decoded;
  const error = new AyderError(response.status, decoded);
  error.retryAfterMs = 1000 * (Number(response.headers.get("Retry-After")) || 0);
  throw error;
}

/**
 * Sleeps, and returns false if `signal` was aborted first.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 */
export function pause(ms, signal) {
  return sleep(ms, true, { signal }).catch(() => false);
}
