/** A producer that sends records in order, in batches. */

import { Buffer } from "node:buffer";
import { setImmediate } from "node:timers/promises";

import { AyderError } from "./errors.js";
import { currentOutput, runningOutputs } from "./output.js";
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
  hasListener = false;
  #error;
  #resolve;
  #reject;

  /** @param {object[]} outputs Those for which the record counts. The first is that of its sender. */
  constructor(producer, outputs) {
    this.producer = producer;
    this.outputs = outputs;
    this.output = outputs[0];
    this.promise = new SendPromise((resolve, reject) => {
      this.#resolve = resolve;
      this.#reject = reject;
    });
    this.promise.onListener = () => {
      this.hasListener = true;
      if (this.#error) for (const output of outputs) output.noteSeen(this.#error);
    };
  }

  settled() {
    return this.promise.settled();
  }

  succeed() {
    for (const output of this.outputs) output.remove(this.producer, this);
    this.#resolve();
  }

  fail(error) {
    this.#error = error;
    for (const output of this.outputs) {
      output.remove(this.producer, this);
      output.noteError(this.producer, error);
      if (this.hasListener) output.noteSeen(error);
    }
    this.settled(); // an unhandled rejection would end the process
    this.#reject(error);
  }
}

/**
 * Sends one batch at a time, with the records that have arrived meanwhile. They are therefore stored in order.
 *
 * Each record belongs to an `Output`: that of its handler, or else `looseOutput`. There are two kinds of failure:
 *
 * - A *bad record*, which is found by halving its batch, fails alone. Unless its handler sees the error, that call will be
 *   repeated, so its later records are dropped.
 * - After any other, the whole buffer fails, because no record may overtake the batch. A handler sends its records again, but
 *   nothing does that for a loose one, so the producer is then *failed* for good.
 *
 * @implements {api.Producer}
 */
export class Producer {
  /** @type {BufferedRecord[]} Those in flight come first. */
  #records = [];
  #bytes = 0;
  #isSending = false;
  /** The number of records, from the oldest, among which a node has rejected one. */
  #suspects = 0;
  #failure;
  #lastWarned;
  #options;

  constructor(options) {
    this.#options = options;
  }

  get isBackedUp() {
    return this.#hasReached(BACKED_UP);
  }

  /** @type {api.Producer["send"]} */
  send(value, fields = {}) {
    const record = new BufferedRecord(this, this.#outputsOfNewRecord());
    try {
      this.#requireSpace();
      record.line = batchLine({ ...fields, value });
      record.bytes = Buffer.byteLength(record.line) + 1;
    } catch (error) {
      this.#fail([record], error);
      return record.promise;
    }
    for (const output of record.outputs) output.add(this, record);
    this.#records.push(record);
    this.#bytes += record.bytes;
    if (!this.#isSending) this.#sendAll();
    return record.promise;
  }

  /** @type {api.Producer["flush"]} */
  async flush() {
    const output = this.#callersOutput();
    await this.#records.at(-1)?.settled();
    const errors = output.unseenErrorsOf(this);
    for (const error of errors) output.noteSeen(error);
    const failure = errors[0] ?? this.#failure;
    if (failure) throw failure;
  }

  #callersOutput() {
    const { holdsCommits, looseOutput } = this.#options;
    return (holdsCommits && currentOutput()) || looseOutput;
  }

  #outputsOfNewRecord() {
    const { holdsCommits, looseOutput } = this.#options;
    const output = this.#callersOutput();
    return holdsCommits && output === looseOutput ? [output, ...runningOutputs()] : [output];
  }

  #hasReached({ records, bytes }) {
    return this.#records.length >= records || this.#bytes >= bytes;
  }

  #requireSpace() {
    if (this.#failure) throw this.#failure;
    if (!this.#hasReached(BUFFER_LIMIT)) return;
    const message = "the record was not sent, because the producer's buffer is full; await send() or flush() more often";
    throw new AyderError("buffer_full", message, { temporary: true });
  }

  async #sendAll() {
    this.#isSending = true;
    while (this.#records.length > 0) {
      await setImmediate(); // so that the callers that the last response has resumed can join
      this.#dropAbandoned();
      if (this.#records.length > 0) await this.#sendBatch(this.#nextBatch());
    }
    this.#isSending = false;
  }

  /** Return the error because of which a record's handler will be called again, if there is one. */
  #abandonedBy({ output }) {
    const hasFailed = output.failure !== undefined && output !== this.#options.looseOutput;
    return hasFailed ? output.unseenErrorsOf(this)[0] : undefined;
  }

  #dropAbandoned() {
    const errors = [];
    for (const record of this.#records) {
      const error = this.#abandonedBy(record);
      if (!error) break;
      errors.push(error);
    }
    for (const [index, record] of this.#take(errors.length).entries()) record.fail(errors[index]);
  }

  #nextBatch() {
    const limit = Math.ceil(this.#suspects / 2) || BATCH_LIMIT.records;
    const lines = [];
    let bytes = 0;
    for (const record of this.#records) {
      bytes += record.bytes;
      const isFull = lines.length === limit || (lines.length > 0 && bytes > BATCH_LIMIT.bytes);
      if (isFull || this.#abandonedBy(record)) break;
      lines.push(record.line);
    }
    return lines;
  }

  async #sendBatch(lines) {
    try {
      await this.#options.sendLines(lines);
    } catch (error) {
      error.idempotencyKey = undefined; // it is the batch's, so no caller can repeat its call with it
      this.#handleError(error, lines.length);
      return;
    }
    for (const record of this.#take(lines.length)) record.succeed();
  }

  #handleError(error, count) {
    if (!mayBeBadRecord(error)) {
      this.#failBuffer(error, count);
    } else if (count > 1) {
      this.#suspects = count;
    } else {
      this.#suspects = 0;
      this.#fail(this.#take(1), error);
    }
  }

  #failBuffer(error, sentCount) {
    const { code, status, details, message, temporary } = error;
    if (this.#records.some(({ output }) => output === this.#options.looseOutput)) {
      const advice = `this producer sends nothing more, so create a new one; an earlier batch has failed: ${message}`;
      this.#failure = new AyderError(code, advice, { status, details, cause: error });
    }
    const unsent = `the record was not sent, because an earlier batch has failed: ${message}`;
    this.#fail(this.#take(sentCount), error);
    this.#fail(this.#take(Infinity), new AyderError(code, unsent, { status, details, temporary, cause: error }));
  }

  /** Remove and return the oldest records. */
  #take(count) {
    const records = this.#records.splice(0, count);
    for (const { bytes } of records) this.#bytes -= bytes;
    this.#suspects = Math.max(0, this.#suspects - records.length);
    return records;
  }

  #fail(records, error) {
    for (const record of records) record.fail(error);
    const loose = records.filter(({ output }) => output === this.#options.looseOutput);
    if (loose.length > 0) this.#warnUnlessAwaited(loose, error);
  }

  /** The program may exit without a `flush` that would throw the error. */
  async #warnUnlessAwaited(records, error) {
    const { topic, warn } = this.#options;
    await setImmediate(); // the caller of `send` may be about to await it
    if (error.message === this.#lastWarned || records.every((record) => record.hasListener)) return;
    this.#lastWarned = error.message;
    warn(`a record for ${topic} is not known to be stored: ${error.message}`);
  }
}
