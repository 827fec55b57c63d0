/** One call of a worker's handler. */

import { AyderError, PermanentError, describe, withCauses } from "./errors.js";
import { Output } from "./output.js";
import { StoredRecord } from "./records.js";

/** The time that a handler gets to end after its timeout, so that it does not run alongside the job's retry. */
const HANDLER_CLEANUP_MS = 2000;

/** What a handler gets. ayder.d.ts describes it. */
class Job extends StoredRecord {
  /** An `AbortSignal` costs more than the rest of a short job, so it is made when it is read. It is enumerable like a field. */
  static #SIGNAL = {
    enumerable: true,
    /** @this {Job} */
    get() {
      return this.#attempt.signal;
    },
  };

  #attempt;

  constructor(topic, message, attempt) {
    super(topic, message);
    this.attempt = message.attempt;
    this.receipt = message.receipt;
    this.#attempt = attempt;
    Object.defineProperty(this, "signal", Job.#SIGNAL);
  }
}

/** What a worker knows about a job, from its start until its outcome has been reported. */
export class Attempt {
  output = new Output();
  startedAt = performance.now();
  extendedAt = this.startedAt;
  /** The number of the handler's own requests, such as transactions, that may have acknowledged the job. */
  handlerAcks = 0;
  /** @type {{ reason: string, isPermanent: boolean, headers?: object } | undefined} */
  failure;
  /** @type {Error | undefined} Why the job's signal was aborted. */
  #abortReason;
  #controller;
  #hasTimedOut = false;
  #hasEnded = false;

  constructor(topic, message) {
    this.job = new Job(topic, message, this);
    this.receipt = message.receipt;
  }

  get signal() {
    this.#controller ??= new AbortController();
    if (this.#abortReason) this.#controller.abort(this.#abortReason);
    return this.#controller.signal;
  }

  /** Why the handler was told to stop, unless it has timed out. It may have returned early, so the job is not finished. */
  get interruption() {
    return this.#hasTimedOut ? undefined : this.#abortReason;
  }

  get hasSucceeded() {
    return this.failure === undefined && this.#abortReason === undefined;
  }

  /** Abort the job's signal, if its handler is still running. */
  abort(reason) {
    if (this.#hasEnded || this.#abortReason) return;
    this.#abortReason = reason;
    this.#controller?.abort(reason);
  }

  async run(handle, timeoutMs) {
    try {
      await (timeoutMs === undefined ? this.output.track(handle, this.job) : this.#runWithTimeout(handle, timeoutMs));
    } catch (error) {
      this.#noteError(error);
    }
    this.#hasEnded = true;
    if (timeoutMs === undefined) this.output.close();
    if (this.#hasTimedOut) this.failure = { reason: describe(this.#abortReason), isPermanent: false };
  }

  /** Wait for the handler's output. If that is not stored, the attempt has failed. */
  async flushOutput() {
    await this.output.settled();
    if (this.hasSucceeded && this.output.failure) this.#noteError(this.output.failure);
  }

  #noteError(error) {
    // A node does not count an attempt that failed only because its disk was full.
    const headers = { "ayder-failure-cause": failureCause(error) };
    this.failure = { reason: describe(error), isPermanent: error instanceof PermanentError, headers };
  }

  /** After `timeoutMs`, abort the job's signal, and wait only for the handler's clean-up. */
  async #runWithTimeout(handle, timeoutMs) {
    let timer;
    const abandoned = new Promise((resolve) => {
      const timeOut = () => {
        this.#hasTimedOut = this.#abortReason === undefined;
        this.abort(new DOMException(`the handler did not return within ${timeoutMs} ms`, "TimeoutError"));
        timer = setTimeout(resolve, HANDLER_CLEANUP_MS);
      };
      timer = setTimeout(timeOut, timeoutMs).unref(); // a worker that has stopped must not keep the process alive
    });
    const call = async () => this.output.track(handle, this.job);
    try {
      await Promise.race([call().finally(() => this.output.close()), abandoned]);
    } finally {
      this.output.abandon();
      clearTimeout(timer);
    }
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
