/** Renews the leases of a worker's jobs. */

import { MAX_TIMER_MS } from "./waiting.js";

/** Holds a worker's jobs until their state is final, and extends all their leases in one request. */
export class LeaseKeeper {
  /** @type {Map<string, import("./attempt.js").Attempt>} By receipt. Each adds and removes itself. */
  held = new Map();
  #leaseMs;
  #extend;

  /** @param {(call: object) => Promise<any>} extend Sends the request. */
  constructor(leaseMs, extend) {
    this.#leaseMs = leaseMs;
    this.#extend = extend;
  }

  /** Return the interval's timer. A request that starts after a third of the lease times out as that expires. */
  start() {
    const periodMs = Math.min(this.#leaseMs, MAX_TIMER_MS);
    const timeLimits = { timeoutMs: Math.ceil((2 * periodMs) / 3), hedgeAfterMs: Math.ceil(periodMs / 6) };
    return setInterval(() => this.renew([...this.held.values()], timeLimits), periodMs / 3);
  }

  async renew(attempts, timeLimits = {}) {
    if (attempts.length === 0) return;
    const body = { receipts: attempts.map(({ receipt }) => receipt), lease_ms: this.#leaseMs };
    const sentAt = performance.now();
    let refusals;
    let problem;
    try {
      refusals = refusalsIn(await this.#extend({ body, tolerates: "lease_lost", ...timeLimits }));
    } catch (error) {
      problem = new Error(`its lease could not be extended: ${error.message}`);
    }
    for (const attempt of attempts.filter(({ extendedAt }) => extendedAt <= sentAt)) {
      if (problem) attempt.loseLease("renewalFailed", problem);
      else if (attempt.isLostBy(refusals)) attempt.loseLease("renewalRefused", new Error("its lease was lost"));
      else attempt.extendedAt = sentAt;
    }
  }
}

/** Return the reason for each receipt that a response refuses. */
export function refusalsIn({ refused = [] }) {
  return new Map(refused.map(({ receipt, reason }) => [receipt, reason]));
}
