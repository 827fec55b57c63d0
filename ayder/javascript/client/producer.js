/** A producer that sends records in order, in batches. */

import { Buffer } from "node:buffer";
import { setImmediate } from "node:timers/promises";

import { AyderError } from "./errors.js";
import { Loss, currentOutput, runningOutputs } from "./output.js";
import { batchLine } from "./records.js";

/** @import * as api from "../ayder.d.ts" */

const BATCH_LIMIT = { records: 5000, bytes: 1 << 20 };
/** From this size of the buffer on, a consumer or worker waits for its handler's records before the next call. */
const BACKED_UP = { records: 10_000, bytes: 16 << 20 };
/** `send` cannot block a caller that does not await it, so from this size on it rejects. */
const BUFFER_LIMIT = { records: 100_000, bytes: 64 << 20 };

/** Return whether a node may have rejected a batch only for some of its records, or for its size. */
function mayBeBadRecord({ outcome, status, code }) {
  return outcome === "not_applied" && ([400, 408, 413, 422].includes(status) || code === "partition_not_found");
}

/** The result of `send`. It notices whether the program waits for it, because `await` calls the `then` of a subclass. */
class SendPromise extends Promise {
  onListener = () => {};

  static get [Symbol.species]() {
    return Promise;
  }

  then(onFulfilled, onRejected) {
    this.onListener();
    return super.then(onFulfilled, onRejected);
  }

  /** Resolves once this promise is settled. That handles its rejection, but does not count as a listener. */
  settled() {
    return super.then(undefined, () => {});
  }
}

/** A record from the call of `send` until it is stored or has failed. */
class BufferedRecord {
  line = "";
  bytes = 0;
  /** Whether its sender listens to the result of `send`. */
  hasListener = false;
  /** @type {Loss | undefined} */
  #loss;
  #resolve;
  #reject;

  /**
   * @param {import("./output.js").Output | undefined} sender The call that has sent it, if any.
   * @param {import("./output.js").Output[]} outputs Those for which it counts.
   */
  constructor(producer, position, sender, outputs) {
    this.producer = producer;
    this.position = position;
    this.sender = sender;
    /** The call that is repeated if the record is lost, and that therefore sends it again. */
    this.owner = producer.holdsCommits ? sender : undefined;
    this.outputs = outputs;
    this.promise = new SendPromise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });
    this.promise.onListener = () => {
      this.hasListener ||= !this.owner || this.owner === currentOutput();
      this.#answer();
    };
  }

  /** The error because of which the record must not be stored, if there is one: it would overtake one that is sent again. */
  get earlierError() {
    return this.owner?.lossBefore(this)?.error ?? this.owner?.earlierFailure;
  }

  settled() {
    return this.promise.settled();
  }

  succeed(result) {
    for (const output of this.outputs) output.remove(this);
    this.#resolve(result);
  }

  noteLoss(error) {
    this.#loss = this.owner?.lossBefore(this) ?? new Loss(this, error);
    for (const output of this.outputs) {
      output.remove(this);
      output.addLoss(this.#loss);
    }
  }

  reject(error) {
    this.#answer();
    this.settled(); // an unhandled rejection would end the process
    this.#reject(error);
  }

  /** A call that has returned can no longer act on the error. */
  #answer() {
    if (this.hasListener && (this.owner?.isRunning ?? true)) this.#loss?.answer();
  }
}

/**
 * Sends one batch at a time, with the records that have arrived meanwhile. They are therefore stored in order.
 *
 * A *bad record*, which is found by halving its batch, fails alone. After any other failure, such as an outage, the whole buffer
 * fails. output.js says whom that concerns. A call that has a loss will be repeated, so its later records are dropped too.
 *
 * A producer is in one of three states:
 *
 * - `script`: it has had nothing to do with handlers.
 * - `stopped`: a script's buffer has failed. Nothing sends those records again, so no later one may overtake them.
 * - `shared`: a call has used it, or may have through a stray record. It leaves either state for this one, and never stops again.
 *
 * @implements {api.Producer}
 */
export class Producer {
  /** @type {"script" | "stopped" | "shared"} */
  #state = "script";
  #stoppedBy;
  /** @type {BufferedRecord[]} Those in flight come first. */
  #records = [];
  #nextPosition = 0;
  #bytes = 0;
  #isSending = false;
  /** The number of records, from the oldest, among which a node has rejected one. */
  #suspects = 0;
  #lastWarned;
  #options;

  constructor(options) {
    this.#options = options;
    this.holdsCommits = options.holdsCommits;
  }

  get isBackedUp() {
    return this.#hasReached(BACKED_UP);
  }

  /** @type {api.Producer["send"]} */
  send(value, fields = {}) {
    const record = this.#newRecord();
    try {
      this.#requireSpace();
      record.line = batchLine({ ...fields, value });
      record.bytes = Buffer.byteLength(record.line) + 1;
    } catch (error) {
      this.#fail([record], () => error);
      return record.promise;
    }
    if (this.holdsCommits) for (const output of record.outputs) output.add(record);
    this.#records.push(record);
    this.#bytes += record.bytes;
    if (!this.#isSending) this.#sendAll();
    return record.promise;
  }

  /** @type {api.Producer["flush"]} */
  async flush() {
    const caller = currentOutput();
    if (caller) this.#state = "shared";
    await (caller ?? this.#options.programOutput).report(this.#records.at(-1)?.settled(), this);
    if (this.#state === "stopped") throw this.#stoppedBy;
  }

  #newRecord() {
    const sender = currentOutput();
    const outputs = sender ? [sender] : runningOutputs();
    if (outputs.length > 0) this.#state = "shared";
    // No call waits for a record that holds no commits, so the program's last `flush` must be able to report it.
    if (!sender || !this.holdsCommits) outputs.push(this.#options.programOutput);
    return new BufferedRecord(this, this.#nextPosition++, sender, outputs);
  }

  #hasReached({ records, bytes }) {
    return this.#records.length >= records || this.#bytes >= bytes;
  }

  #requireSpace() {
    if (this.#state === "stopped") throw this.#stoppedBy;
    if (!this.#hasReached(BUFFER_LIMIT)) return;
    const message = "the record was not sent, because the producer's buffer is full; await send() or flush() more often";
    throw new AyderError("buffer_full", message, { temporary: true });
  }

  async #sendAll() {
    this.#isSending = true;
    while (this.#records.length > 0) {
      await setImmediate(); // so that the callers that the last response has resumed can join
      this.#dropOvertaking();
      if (this.#records.length > 0) await this.#sendBatch(this.#nextBatch());
    }
    this.#isSending = false;
  }

  /** Only the oldest records are dropped, so that all are settled in order. A batch ends before the next such record. */
  #dropOvertaking() {
    const errors = [];
    for (const { earlierError } of this.#records) {
      if (!earlierError) break;
      errors.push(earlierError);
    }
    if (errors.length > 0) this.#fail(this.#take(errors.length), (index) => errors[index]);
  }

  #nextBatch() {
    const limit = Math.ceil(this.#suspects / 2) || BATCH_LIMIT.records;
    const lines = [];
    let bytes = 0;
    for (const record of this.#records) {
      bytes += record.bytes;
      const isFull = lines.length === limit || (lines.length > 0 && bytes > BATCH_LIMIT.bytes);
      if (isFull || record.earlierError) break;
      lines.push(record.line);
    }
    return lines;
  }

  async #sendBatch(lines) {
    let stored;
    try {
      stored = await this.#options.sendLines(lines);
    } catch (error) {
      error.idempotencyKey = undefined; // it is the batch's, so no caller can repeat its call with it
      this.#handleError(error, lines.length);
      return;
    }
    this.#take(lines.length).forEach((record, index) => record.succeed(stored[index]));
  }

  #handleError(error, count) {
    if (!mayBeBadRecord(error)) {
      this.#failBuffer(error, count);
    } else if (count > 1) {
      this.#suspects = count;
    } else {
      this.#suspects = 0;
      this.#fail(this.#take(1), () => error);
    }
  }

  #failBuffer(error, sentCount) {
    const { code, status, details, message, temporary } = error;
    if (this.#state === "script") {
      const advice = `this producer sends nothing more, so create a new one; an earlier batch has failed: ${message}`;
      this.#state = "stopped";
      this.#stoppedBy = new AyderError(code, advice, { status, details, cause: error });
    }
    const reason = `the record was not sent, because an earlier batch has failed: ${message}`;
    const unsent = new AyderError(code, reason, { status, details, temporary, cause: error });
    this.#fail(this.#take(Infinity), (index) => (index < sentCount ? error : unsent));
  }

  /** Remove and return the oldest records. */
  #take(count) {
    const records = this.#records.splice(0, count);
    for (const { bytes } of records) this.#bytes -= bytes;
    this.#suspects = Math.max(0, this.#suspects - records.length);
    return records;
  }

  /** All losses are noted first, so that a call's records share one, whichever of them the call awaits. */
  #fail(records, errorAt) {
    records.forEach((record, index) => record.noteLoss(errorAt(index)));
    records.forEach((record, index) => record.reject(errorAt(index)));
    this.#warnUnlessAwaited(records, errorAt);
  }

  /** The program may exit without a `flush` that would throw the error. */
  async #warnUnlessAwaited(records, errorAt) {
    const { topic, warn } = this.#options;
    await setImmediate(); // the caller of `send` may be about to await it
    const index = records.findIndex((record) => !record.owner && !record.hasListener);
    if (index < 0 || errorAt(index).message === this.#lastWarned) return;
    this.#lastWarned = errorAt(index).message;
    warn(`a record for ${topic} is not known to be stored: ${this.#lastWarned}`);
  }
}
