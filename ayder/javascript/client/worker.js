/** Runs the jobs of a queue. attempt.js describes the states of a job. */

import { randomUUID } from "node:crypto";
import { setImmediate } from "node:timers/promises";

import { Attempt } from "./attempt.js";
import { LeaseKeeper, refusalsIn } from "./lease_keeper.js";
import { CLEANUP_MS, FIRST_BACKOFF_MS, LAST_REQUEST, MAX_RECEIPTS } from "./limits.js";
import { segment, uniqueName } from "./names.js";
import { hasAny } from "./options.js";
import { checkedPage } from "./records.js";
import { MIN_SPARE_LEASE_MS, SpareJobs } from "./spare_jobs.js";
import { onAbort, pause } from "./waiting.js";

/** Short, because a worker that stops waits for its last receive, whose response may already hold leased jobs. */
const RECEIVE_WAIT_MS = 1000;
const RELEASE_RETRY_MS = 1000;
/** For each outcome of a job, the refusals that a retry can get because its first attempt succeeded. */
const REFUSALS_OF_A_RETRY = {
  ack: ["finished"],
  "dead-letter": ["finished"],
  nack: ["finished", "given_back", "taken_over"],
  release: ["finished", "given_back", "taken_over"],
};

/** @type {Set<Worker>} The workers of all clients, because a handler may use any client to hold its queue. */
const RUNNING_WORKERS = new Set();

/** Make all workers in this process release their spare jobs, including those that are on their way. */
export function interruptWorkers() {
  for (const worker of RUNNING_WORKERS) worker.spare.interrupt();
}

/**
 * Runs the jobs of a queue in `concurrency` slots. A slot is in one of four states:
 *
 * - Free. One long poll at a time takes all free slots, and asks for that many jobs.
 * - Receiving. It becomes free again if the response has no job for it.
 * - Running a job. That lasts until the handler's output is stored, or its failure is reported.
 * - Acknowledging. One request at a time acknowledges all finished jobs, and also receives the next jobs for their slots.
 *   If a rate limit refuses that, a plain acknowledgement follows, to which the limit does not apply.
 *
 * While jobs are short, a receive also asks for *spare* jobs. The slots of a response that has any run those too, and only then
 * wait for their output and acknowledge them. The node makes sure that a kill can turn no job of such a response into a dead or
 * expired one, so no other job's acknowledgement may wait. No receive is sent while jobs are being released, because it would
 * get newer ones.
 *
 * The node keeps the order. It delivers a key's or a partition's next job only after the previous one is finished, so even a
 * lost response cannot make this worker skip a job.
 */
export class Worker {
  spare = new SpareJobs((unstarted) => this.#endHold(unstarted));
  #name = uniqueName();
  #stop = new AbortController();
  #leases;
  /** @type {Set<Attempt>} Those whose handler is running. */
  #running = new Set();
  /** @type {Attempt[]} Those that the next request acknowledges. */
  #finished = [];
  /** The number of slots that wait for that request. */
  #finishedSlots = 0;
  #isAcknowledgementDue = false;
  #isAcknowledging = false;
  /** @type {Set<Promise<void>>} */
  #releases = new Set();
  #ownsPartitions = false;
  #hasGivenUp = false;
  #wake = () => {};

  constructor(policy, options) {
    this.policy = policy;
    this.options = options;
    this.path = `/broker/queue/${segment(options.topic)}/${segment(options.group)}`;
    this.freeSlots = options.concurrency;
    const extend = (call) => policy.sendNow("POST", `${this.path}/extend`, { query: { worker: this.#name }, ...call });
    this.#leases = new LeaseKeeper(options.leaseMs, extend);
  }

  async run() {
    const { signal, concurrency, graceMs } = this.options;
    if (signal.aborted) return;
    let graceTimer;
    const stop = () => {
      this.#stop.abort();
      this.spare.endHold();
      graceTimer ??= setTimeout(() => (graceTimer = this.#endGracePeriod()), graceMs);
      this.#wake();
    };
    const stopListening = onAbort(signal, stop);
    const extending = this.#leases.start();
    RUNNING_WORKERS.add(this);
    try {
      await this.#poll();
    } finally {
      stop();
      while (this.freeSlots < concurrency && !this.#hasGivenUp) await this.#changed();
      await Promise.all(this.#releases);
      RUNNING_WORKERS.delete(this);
      stopListening();
      clearTimeout(graceTimer);
      clearInterval(extending);
      if (this.#ownsPartitions) await this.#send("release", [], { ...LAST_REQUEST, body: { worker: this.#name } });
    }
  }

  attemptsOf(receipts) {
    return receipts.flatMap((receipt) => this.#leases.held.get(receipt) ?? []);
  }

  #endGracePeriod() {
    for (const attempt of this.#running) attempt.abort(new Error("the worker is stopping"));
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
        return this.#receive(slots, [], { waitMs: RECEIVE_WAIT_MS, retriesUntil: signal });
      };
      const sentAt = performance.now();
      const count = await this.policy.persist(signal, receive, { waitsForTopic });
      waitsForTopic = false;
      if (count === 0) await pause(sentAt + FIRST_BACKOFF_MS - performance.now(), signal);
    }
  }

  /** Acknowledge `finished`, start up to `slots` new jobs, and return their number. The slots that get no job become free. */
  async #receive(slots, finished, { waitMs = 0, ...call }) {
    if (this.#releases.size > 0) await Promise.all(this.#releases);
    const { topic, leaseMs } = this.options;
    const { epoch } = this.spare;
    const query = { limit: slots, lease_ms: leaseMs, wait_ms: waitMs, worker: this.#name, one_per_partition: 1, encoding: "b64" };
    query.spare = this.#spareCountFor(slots) || undefined;
    const result = (fields, { wasRepeated }) => ({ page: checkedPage(fields), wasRepeated });
    const sentAt = performance.now();
    let started = 0;
    try {
      const receiving = this.policy.sendNow("POST", `${this.path}/receive`, { ...call, query, waitMs, result });
      const { page, wasRepeated } = await receiving;
      this.#noteResponse("ack", finished, page, wasRepeated);
      this.#ownsPartitions = page.order === "partition";
      const attempts = page.messages.map((message) => new Attempt(topic, message, this.#leases.held));
      const elapsedMs = performance.now() - sentAt;
      // After a slow response, another worker may have taken over a partition, and started its later jobs.
      if (this.#ownsPartitions && elapsedMs > (2 * leaseMs) / 3) await this.#leases.renew(attempts);
      const hasSpareJobs = attempts.length > slots;
      if (this.#stop.signal.aborted) {
        await this.#release(attempts, hasSpareJobs);
        return 0;
      }
      const mayHold = epoch === this.spare.epoch && elapsedMs < leaseMs / 3;
      if (hasSpareJobs && mayHold) this.spare.hold(attempts.slice(slots));
      else this.#release(attempts.slice(slots), true);
      started = Math.min(attempts.length, slots);
      for (const attempt of attempts.slice(0, slots)) this.#runSlot(attempt, hasSpareJobs);
      return started;
    } catch (error) {
      if (finished.length === 0 || error.code !== "rate_limited") throw error;
      await this.#send("ack", finished, {}, error.outcome === "unknown");
      return 0;
    } finally {
      this.#free(slots - started);
    }
  }

  #spareCountFor(slots) {
    const { prefetch, leaseMs, concurrency } = this.options;
    const hasSpace = concurrency + this.#leases.held.size < MAX_RECEIPTS / 2; // one request must be able to extend all leases
    return prefetch && leaseMs >= MIN_SPARE_LEASE_MS && hasSpace ? this.spare.countFor(slots) : 0;
  }

  /** Run a job, and then spare ones if it came with any. The slot's next jobs are received with their acknowledgement. */
  async #runSlot(first, takesSpareJobs) {
    const { handle, timeoutMs } = this.options;
    const outcomes = [];
    for (let attempt = first; attempt; attempt = takesSpareJobs ? this.spare.next(performance.now()) : undefined) {
      if (!attempt.on("started")) continue;
      const startedAt = performance.now();
      this.#running.add(attempt);
      await attempt.run(handle, timeoutMs);
      this.#running.delete(attempt);
      this.spare.noteJob(performance.now() - startedAt);

      const { output, hasSucceeded } = attempt;
      if (!hasSucceeded || output.failure) this.spare.interrupt();
      if (!hasSucceeded || !output.isComplete) outcomes.push(this.#conclude(attempt));
      else if (attempt.on("outputSettled")) this.#finished.push(attempt);
      if (output.isBackedUp) await output.settled();
    }
    await Promise.all(outcomes);
    this.#finishedSlots += 1;
    this.#acknowledge();
  }

  /** Wait for a job's output, and then have the job acknowledged, or report why it is not finished. */
  async #conclude(attempt) {
    await attempt.output.settled();
    if (attempt.output.failure) attempt.fail(attempt.output.failure);
    const mustReport = attempt.on("outputSettled");
    if (attempt.hasSucceeded) {
      if (mustReport) this.#finished.push(attempt);
      if (!this.spare.isHolding) this.#acknowledge();
      return;
    }

    this.spare.interrupt();
    const { partition, offset } = attempt.job;
    const { action, reason, headers } = attempt.outcome;
    this.policy.warn(`${this.path}: job ${partition}/${offset} ${action === "release" ? "was aborted" : "failed"}: ${reason}`);
    if (!mustReport) return;
    const call = action === "release" ? {} : { body: { reason }, headers };
    const error = await this.#send(action, [attempt], call);
    if (error && action === "dead-letter") await this.#send("nack", [attempt], call);
    attempt.on("notAccepted");
  }

  #endHold(unstarted) {
    this.#release(unstarted, true);
    if (this.#finished.length > 0) this.#acknowledge();
  }

  /** Return jobs that have not started. The node gives spare ones out again before any newer job. */
  async #release(unstarted, areSpare) {
    const attempts = unstarted.filter((attempt) => attempt.on("givenBack"));
    if (attempts.length === 0) return;
    const releasing = this.#sendRelease(attempts, { spare: areSpare ? 1 : undefined });
    this.#releases.add(releasing);
    await releasing;
    this.#releases.delete(releasing);
  }

  /** A release that has timed out may still arrive, so its jobs must not start. Dropping them would cost each an attempt. */
  async #sendRelease(attempts, query) {
    const { signal } = this.#stop;
    for (let wasSentBefore = false; ; wasSentBefore = true) {
      const error = await this.#send("release", attempts, { query, ...(signal.aborted && LAST_REQUEST) }, wasSentBefore);
      if (!error?.temporary || signal.aborted) break;
      await pause(RELEASE_RETRY_MS, signal);
    }
    for (const attempt of attempts) attempt.on("notAccepted");
  }

  /** Acknowledge the finished jobs, after any request that is doing so already. */
  async #acknowledge() {
    this.#isAcknowledgementDue = true;
    if (this.#isAcknowledging) return;
    this.#isAcknowledging = true;
    while (this.#isAcknowledgementDue) {
      await setImmediate(); // so that the jobs that finish together share a request
      const finished = this.#finished.splice(0);
      const slots = this.#finishedSlots;
      this.#finishedSlots = 0;
      this.#isAcknowledgementDue = false;
      await this.#sendAcknowledgement(finished, slots);
      for (const attempt of finished) attempt.on("notAccepted");
    }
    this.#isAcknowledging = false;
  }

  async #sendAcknowledgement(finished, slots) {
    if (finished.length > 0 && slots > 0 && !this.#stop.signal.aborted) {
      const call = { body: { ack: finished.map(({ receipt }) => receipt) }, finalCode: "rate_limited" };
      const warn = (error) => this.policy.warn(`${this.path}: jobs may be redelivered: ${error.message}`);
      await this.#receive(slots, finished, call).catch(warn);
      return;
    }
    if (finished.length > 0) await this.#send("ack", finished);
    this.#free(slots);
  }

  /** Send an outcome. If no node handles it, return the error, and leave the jobs in their state. */
  async #send(action, attempts, settings = {}, wasSentBefore = false) {
    const body = { receipts: attempts.length > 0 ? attempts.map(({ receipt }) => receipt) : undefined, ...settings.body };
    const result = (fields, { wasRepeated }) => this.#noteResponse(action, attempts, fields, wasRepeated || wasSentBefore);
    const call = { ...settings, body, result, tolerates: "lease_lost", isUrgent: true };
    try {
      await this.policy.send("POST", `${this.path}/${action}`, call);
    } catch (error) {
      this.policy.warn(`${this.path}: cannot ${action}: ${error.message}`);
      return error;
    }
  }

  #noteResponse(action, attempts, fields, wasRepeated) {
    const refusals = refusalsIn(fields);
    const lost = attempts.filter((attempt) => attempt.isLostBy(refusals, wasRepeated ? REFUSALS_OF_A_RETRY[action] : []));
    for (const attempt of lost) attempt.on("notAccepted");
    for (const attempt of attempts) attempt.on("accepted");
    if (lost.length > 0) this.policy.warn(`${this.path}: ${lost.length} jobs may run twice, because their leases were lost`);
  }

  #free(slots) {
    this.freeSlots += slots;
    this.#wake();
  }

  #changed() {
    return new Promise((resolve) => (this.#wake = () => resolve(undefined)));
  }
}
