/** Runs the jobs of a queue. */

import { randomUUID } from "node:crypto";
import { setImmediate } from "node:timers/promises";

import { AyderError, PermanentError, describe, withCauses } from "./errors.js";
import { CLEANUP_MS, FIRST_BACKOFF_MS, LAST_REQUEST } from "./limits.js";
import { segment, uniqueName } from "./names.js";
import { hasAny } from "./options.js";
import { StoredRecord, checkedPage } from "./records.js";
import { onAbort, pause } from "./waiting.js";

/** @import * as api from "../ayder.d.ts" */

/** Short, because a worker that stops waits for its last receive, whose response may already hold leased jobs. */
const RECEIVE_WAIT_MS = 1000;
/** The time that a handler gets to end after its timeout, so that it does not run alongside the job's retry. */
const HANDLER_CLEANUP_MS = 2000;
/** For each outcome of a job, the refusals that a retry can get because its first attempt succeeded. */
const REFUSALS_OF_A_RETRY = {
  ack: ["finished"],
  "dead-letter": ["finished"],
  nack: ["finished", "given_back", "taken_over"],
  release: ["finished", "given_back", "taken_over"],
};

/** What a worker knows about a job, from its start until its outcome has been reported. */
class Lease {
  controller = new AbortController();
  extendedAt = performance.now();
  isRunning = true;
  /** The number of the handler's own requests, such as transactions, that may have acknowledged the job. */
  handlerAcks = 0;

  abort(reason) {
    if (this.isRunning) this.controller.abort(new Error(reason));
  }
}

/**
 * Runs the jobs of a queue in `concurrency` slots. A slot is in one of four states:
 *
 * - Free. One long poll at a time takes all free slots, and asks for that many jobs.
 * - Receiving. It becomes free again if the response has no job for it.
 * - Running a job. After a failure is reported, the slot is free.
 * - Acknowledging. One request at a time acknowledges all finished jobs, and also receives the next jobs for their slots.
 *   If a rate limit refuses that, a plain acknowledgement follows, to which the limit does not apply.
 *
 * One request extends all leases. That includes those of finished jobs, because an acknowledgement may need a retry.
 *
 * The node keeps the order. It delivers a key's or a partition's next job only after the previous one is finished, so even a
 * lost response cannot make this worker skip a job.
 */
export class Worker {
  #name = uniqueName();
  #stop = new AbortController();
  /** @type {Map<string, Lease>} By receipt. */
  #leases = new Map();
  /** @type {string[]} The receipts that the next request acknowledges. */
  #finished = [];
  #isAcknowledging = false;
  #ownsPartitions = false;
  #hasGivenUp = false;
  #wake = () => {};

  constructor(policy, options) {
    this.policy = policy;
    this.options = options;
    this.path = `/broker/queue/${segment(options.topic)}/${segment(options.group)}`;
    this.freeSlots = options.concurrency;
  }

  async run() {
    const { signal, concurrency, leaseMs, graceMs } = this.options;
    if (signal.aborted) return;
    let graceTimer;
    const stop = () => {
      this.#stop.abort();
      graceTimer ??= setTimeout(() => (graceTimer = this.#endGracePeriod()), graceMs);
      this.#wake();
    };
    const stopListening = onAbort(signal, stop);
    const extending = setInterval(() => this.#extend(), leaseMs / 3);
    try {
      await this.#poll();
    } finally {
      stop();
      while (this.freeSlots < concurrency && !this.#hasGivenUp) await this.#changed();
      stopListening();
      clearTimeout(graceTimer);
      clearInterval(extending);
      if (this.#ownsPartitions) await this.#report("release", { worker: this.#name }, LAST_REQUEST);
    }
  }

  leasesOf(receipts) {
    return receipts.flatMap((receipt) => this.#leases.get(receipt) ?? []);
  }

  #endGracePeriod() {
    for (const lease of this.#leases.values()) lease.abort("the worker is stopping");
    return setTimeout(() => {
      this.policy.warn(`${this.path}: stopped with unfinished jobs, which are redelivered when their leases expire`);
      this.#hasGivenUp = true;
      this.#wake();
    }, CLEANUP_MS);
  }

  async #poll() {
    const { signal } = this.#stop;
    const { settings } = this.options;
    // Only the first request waits for the topic. One that is created again has lost the queue's settings, such as its order.
    let waitsForTopic = true;
    if (hasAny(settings)) {
      const configure = () => this.policy.sendNow("PATCH", this.path, { body: settings, signal, idempotencyKey: randomUUID() });
      await this.policy.persist(signal, configure, { waitsForTopic });
      waitsForTopic = false;
    }
    while (!signal.aborted) {
      if (this.freeSlots === 0) {
        await this.#changed();
        continue;
      }
      const receive = () => {
        const slots = this.freeSlots;
        this.freeSlots = 0;
        return this.#receive(slots, { waitMs: RECEIVE_WAIT_MS, retriesUntil: signal });
      };
      const sentAt = performance.now();
      const count = await this.policy.persist(signal, receive, { waitsForTopic });
      waitsForTopic = false;
      if (count === 0) await pause(sentAt + FIRST_BACKOFF_MS - performance.now(), signal);
    }
  }

  /** Receive and start up to `slots` jobs, and return their number. The slots that get no job become free. */
  async #receive(slots, { waitMs = 0, ...call }) {
    const { leaseMs } = this.options;
    const query = { limit: slots, lease_ms: leaseMs, wait_ms: waitMs, worker: this.#name, one_per_partition: 1, encoding: "b64" };
    const result = (fields, { headers, wasRepeated }) => ({ page: checkedPage(fields), headers, wasRepeated });
    const sentAt = performance.now();
    let started = 0;
    try {
      const receiving = this.policy.sendNow("POST", `${this.path}/receive`, { ...call, query, waitMs, result });
      const { page, headers, wasRepeated } = await receiving;
      this.#warnOfLost("ack", page, wasRepeated);
      this.#ownsPartitions = page.order === "partition";
      // After a slow response, another worker may have taken over a partition, and started its later jobs.
      const mayHaveExpired = this.#ownsPartitions && performance.now() - sentAt > (2 * leaseMs) / 3;
      const messages = mayHaveExpired ? await this.#stillLeased(page.messages) : page.messages;
      // A node before 0.10.0 ignores the parameter, and running its jobs would break their order.
      const mayBreakOrder = this.#ownsPartitions && headers["ayder-warning"]?.includes("one_per_partition");
      if (messages.length > 0 && (this.#stop.signal.aborted || mayBreakOrder)) {
        await this.#report("release", { receipts: messages.map((message) => message.receipt) }, LAST_REQUEST);
        if (mayBreakOrder) throw new AyderError("not_supported", "order by partition needs ayder 0.10.0", { temporary: true });
        return 0;
      }
      started = messages.length;
      for (const message of messages) this.#runJob(message);
      return started;
    } catch (error) {
      if (!call.body || error.code !== "rate_limited") throw error;
      await this.#report("ack", { receipts: call.body.ack }, {}, error.outcome === "unknown");
      return 0;
    } finally {
      this.#free(slots - started);
    }
  }

  async #stillLeased(messages) {
    if (messages.length === 0) return [];
    const lost = await this.#sendExtension(messages.map((message) => message.receipt));
    return messages.filter((message) => !lost.has(message.receipt));
  }

  async #runJob(message) {
    const { topic, handle, timeoutMs } = this.options;
    const { receipt, attempt } = message;
    const lease = new Lease();
    const { signal } = lease.controller;
    /** @type {api.Job} */
    const job = Object.assign(new StoredRecord(topic, message), { attempt, receipt, signal });
    this.#leases.set(receipt, lease);
    let failure;
    try {
      await (timeoutMs === undefined ? handle(job) : withTimeout(() => handle(job), timeoutMs, lease.controller));
    } catch (error) {
      // A node does not count an attempt that failed only because its disk was full.
      const headers = { "ayder-failure-cause": failureCause(error) };
      failure = { reason: describe(error), isPermanent: error instanceof PermanentError, headers };
    }
    lease.isRunning = false;

    const receipts = [receipt];
    const hasTimedOut = signal.reason?.name === "TimeoutError";
    if (hasTimedOut) failure = { reason: describe(signal.reason), isPermanent: false };
    if (signal.aborted && !hasTimedOut) {
      // The handler may have returned early, so an acknowledgement could lose the job.
      this.policy.warn(`${this.path}: job ${job.partition}/${job.offset} was aborted: ${signal.reason.message}`);
      await this.#report("release", { receipts });
    } else if (failure) {
      const { reason, isPermanent, headers } = failure;
      this.policy.warn(`${this.path}: job ${job.partition}/${job.offset} failed: ${reason}`);
      const isDead = isPermanent && (await this.#report("dead-letter", { receipts, reason }, { headers }));
      if (!isDead) await this.#report("nack", { receipts, reason }, { headers });
    } else {
      this.#finished.push(receipt);
      if (!this.#isAcknowledging) this.#acknowledge();
      return;
    }
    this.#leases.delete(receipt);
    this.#free(1);
  }

  async #acknowledge() {
    this.#isAcknowledging = true;
    while (this.#finished.length > 0) {
      await setImmediate(); // so that the jobs that finish together share a request
      const receipts = this.#finished.splice(0);
      if (this.#stop.signal.aborted) {
        await this.#report("ack", { receipts });
        this.#free(receipts.length);
      } else {
        const receiving = this.#receive(receipts.length, { body: { ack: receipts }, finalCode: "rate_limited" });
        await receiving.catch((error) => this.policy.warn(`${this.path}: jobs may be redelivered: ${error.message}`));
      }
      for (const receipt of receipts) this.#leases.delete(receipt);
    }
    this.#isAcknowledging = false;
  }

  /** Extend all leases, and abort the jobs that another worker may get. */
  async #extend() {
    if (this.#leases.size === 0) return;
    const { leaseMs } = this.options;
    const leases = new Map(this.#leases);
    const sentAt = performance.now();
    // A third of the lease has passed, so it expires when this request times out.
    const timeoutMs = Math.ceil((2 * leaseMs) / 3);
    const hedgeAfterMs = Math.ceil(leaseMs / 6);
    let lost;
    let reason = "its lease was lost";
    try {
      lost = await this.#sendExtension([...leases.keys()], { timeoutMs, hedgeAfterMs });
    } catch (error) {
      lost = new Set(leases.keys());
      reason = `its lease could not be extended: ${error.message}`;
    }
    for (const [receipt, lease] of leases) {
      const isUpToDate = lease.extendedAt > sentAt;
      if (isUpToDate) continue;
      if (lost.has(receipt)) lease.abort(reason);
      else lease.extendedAt = sentAt;
    }
  }

  /** Extend leases, and return the receipts of those that are lost. */
  async #sendExtension(receipts, timeLimits = {}) {
    const body = { receipts, lease_ms: this.options.leaseMs };
    const call = { query: { worker: this.#name }, body, tolerates: "lease_lost", ...timeLimits };
    return this.#lostReceipts(await this.policy.sendNow("POST", `${this.path}/extend`, call));
  }

  /** Send an outcome, and return whether the node handled it. If not, the jobs are redelivered when their leases expire. */
  async #report(action, body, settings = {}, wasSentBefore = false) {
    const result = (fields, { wasRepeated }) => this.#warnOfLost(action, fields, wasRepeated || wasSentBefore);
    const call = { body, result, tolerates: "lease_lost", isUrgent: true, ...settings };
    try {
      await this.policy.send("POST", `${this.path}/${action}`, call);
      return true;
    } catch (error) {
      this.policy.warn(`${this.path}: cannot ${action}: ${error.message}`);
      return false;
    }
  }

  #warnOfLost(action, fields, wasRepeated) {
    const { size } = this.#lostReceipts(fields, wasRepeated ? REFUSALS_OF_A_RETRY[action] : []);
    if (size > 0) this.policy.warn(`${this.path}: ${size} jobs may run twice, because their leases were lost`);
  }

  /** Return the receipts that a response refuses, unless this worker or its handler has caused that. */
  #lostReceipts({ refused = [] }, expectedReasons = []) {
    const lost = new Set();
    for (const { receipt, reason } of refused) {
      const isFinishedByHandler = reason === "finished" && this.#leases.get(receipt)?.handlerAcks > 0;
      if (!isFinishedByHandler && !expectedReasons.includes(reason)) lost.add(receipt);
    }
    return lost;
  }

  #free(slots) {
    this.freeSlots += slots;
    this.#wake();
  }

  #changed() {
    return new Promise((resolve) => (this.#wake = () => resolve(undefined)));
  }
}

function isDiskFull(error) {
  if (!(error instanceof AyderError) || error.code !== "storage_full") return false;
  return error.details.resource === "disk";
}

/** Returns the value of `Ayder-Failure-Cause` for a handler's error. */
function failureCause(error) {
  const errors = withCauses(error);
  if (errors.some(isDiskFull)) return "disk_full";
  // A write is retried until its timeout, which can interrupt the last attempt before the node has rejected it again.
  return errors.some((each) => each instanceof AyderError && each.outcome === "unknown") ? "unavailable" : "other";
}

/** Wait for `handle()`. After `timeoutMs`, abort `controller`, and wait only for the handler's clean-up. */
async function withTimeout(handle, timeoutMs, controller) {
  let timer;
  const abandoned = new Promise((resolve) => {
    const timeOut = () => {
      controller.abort(new DOMException(`the handler did not return within ${timeoutMs} ms`, "TimeoutError"));
      timer = setTimeout(resolve, HANDLER_CLEANUP_MS);
    };
    timer = setTimeout(timeOut, timeoutMs).unref(); // a worker that has stopped must not keep the process alive
  });
  try {
    await Promise.race([handle(), abandoned]);
  } finally {
    clearTimeout(timer);
  }
}
