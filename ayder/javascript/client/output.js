/**
 * Keeps account of the records that are sent to producers, so that no input is finished without its output.
 *
 * A record belongs to the call of a handler that sent it. If it is not stored, that is a `Loss`, which fails that call and no
 * other, and for which only that call can answer. Each call has an `Output`, which a producer of any client finds in the
 * asynchronous context. Each client has one more for the program, which is everything outside calls.
 *
 * A *stray* record is sent outside any call's context while calls are running. An event emitter or a shared queue may send it on
 * behalf of one of them, so it counts for them all, and for the program.
 *
 * A loss is cleared in one of two ways:
 *
 * - Its sender *answers* for it, by a listener on the result of `send`. That clears it in every output.
 * - A `flush` throws it. That clears it only in the caller's output, unless the caller is known to be the sender.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { setImmediate } from "node:timers/promises";

const CURRENT_OUTPUT = new AsyncLocalStorage();
/** @type {Set<Output>} */
const RUNNING = new Set();
/** For each output and producer. The program's output lasts as long as its client, and may never be flushed. */
const MAX_LOSSES = 100;

/** Return the output of the running handler, if the caller is part of one. A task that outlives its handler is not. */
export function currentOutput() {
  const output = CURRENT_OUTPUT.getStore();
  return output?.isRunning ? output : undefined;
}

/** Return the outputs of all handlers that are running. */
export function runningOutputs() {
  return [...RUNNING];
}

/** A record that was not stored. If it has an `owner`, the loss includes the later records that are dropped with it. */
export class Loss {
  constructor({ producer, position, sender, owner, outputs }, error) {
    this.producer = producer;
    this.position = position;
    this.sender = sender;
    this.owner = owner;
    this.outputs = outputs;
    this.error = error;
  }

  answer() {
    for (const output of this.outputs) output.clear(this);
  }
}

/** The records that count for one call of a handler, or for the program, until they are stored or their loss is cleared. */
export class Output {
  isRunning = false;
  /** @type {(() => void) | undefined} */
  onLoss;
  /** @type {Map<object, any> | undefined} The newest unsettled record of each producer. It settles the earlier ones first. */
  #newest;
  /** @type {Map<any, Set<Loss>> | undefined} By producer. No set is empty. */
  #losses;
  /** @type {Set<{ producer?: object, loss?: Loss }> | undefined} The calls of `report` that are waiting. */
  #reports;
  #queue;

  /** @param {import("./output_queue.js").OutputQueue} [queue] A consumer's calls, among which this one has the `number`. */
  constructor(queue, number = 0) {
    this.#queue = queue;
    this.number = number;
  }

  /** Call a handler. The caller must `close` the output when that has ended. */
  track(handle, input) {
    this.isRunning = true;
    RUNNING.add(this);
    return CURRENT_OUTPUT.run(this, handle, input);
  }

  close() {
    this.isRunning = false;
    RUNNING.delete(this);
  }

  /** Count no more stray records, because the handler has timed out and may never end. Those that it sends remain its own. */
  abandon() {
    RUNNING.delete(this);
  }

  get isPending() {
    return this.#newest !== undefined && this.#newest.size > 0;
  }

  /** The error that keeps the input from being finished, if there is one. */
  get failure() {
    return this.#firstLoss()?.error;
  }

  /** The failure of an earlier call of the same consumer, which makes this call void. */
  get earlierFailure() {
    return this.#queue?.failureBefore(this);
  }

  /** Whether no record is on its way, and none is lost. */
  get isComplete() {
    return !this.isPending && this.failure === undefined;
  }

  /** Whether `flush` would neither wait nor throw. */
  get isFlushed() {
    return this.isComplete && (this.#queue?.isEmpty ?? true);
  }

  /** Whether the next call of the handler should wait for this output, so that the producers' buffers do not fill. */
  get isBackedUp() {
    return this.isPending && [...this.#newest.keys()].some((producer) => producer.isBackedUp);
  }

  /** Wait until the records that were added so far are stored or have failed. */
  async settled() {
    if (this.isPending) await Promise.all([...this.#newest.values()].map((record) => record.settled()));
  }

  /** Wait for the records on which the call's commit or acknowledgement depends, and throw if one is lost. That clears nothing. */
  async flush() {
    await Promise.all([this.settled(), this.#queue?.settled()]);
    const failure = this.#queue?.failure ?? this.failure;
    if (failure) throw failure;
  }

  /**
   * Wait for `settling`. Then throw the first loss in `producer`, or in any that holds commits, and clear that producer's losses.
   *
   * The tasks of the program cannot be told apart, and any of them may be the sender. All that are waiting get the error.
   */
  async report(settling, producer = undefined) {
    const report = { producer, loss: undefined };
    (this.#reports ??= new Set()).add(report);
    await settling;
    this.#reports.delete(report);
    const loss = this.#firstLoss(producer);
    if (loss) this.#clearReported(loss);
    if (loss ?? report.loss) throw (loss ?? report.loss).error;
  }

  #clearReported(loss) {
    const { producer } = loss;
    for (const report of this.#reports) {
      if (isAbout(producer, report.producer)) report.loss ??= loss;
    }
    for (const each of this.#losses.get(producer)) {
      if (each.sender === this) each.answer();
    }
    this.#losses.delete(producer);
  }

  #firstLoss(wanted = undefined) {
    if (!this.#losses) return undefined;
    for (const [producer, [loss]] of this.#losses) {
      if (isAbout(producer, wanted)) return loss;
    }
  }

  add(record) {
    (this.#newest ??= new Map()).set(record.producer, record);
  }

  remove(record) {
    if (this.#newest?.get(record.producer) === record) this.#newest.delete(record.producer);
  }

  /** Return the loss of one of this call's own records that precedes `record` in its producer. */
  lossBefore({ producer, position }) {
    for (const loss of this.#losses?.get(producer) ?? []) {
      if (loss.owner === this && loss.position < position) return loss;
    }
  }

  addLoss(loss) {
    this.#losses ??= new Map();
    const losses = this.#losses.get(loss.producer) ?? new Set();
    this.#losses.set(loss.producer, losses.add(loss));
    if (losses.size === MAX_LOSSES + 1) this.#merge(losses);
    this.onLoss?.();
  }

  clear(loss) {
    const losses = this.#losses?.get(loss.producer);
    if (losses?.delete(loss) && losses.size === 0) this.#losses.delete(loss.producer);
  }

  /** Replace the losses that have no owner by a copy of the first, for which nobody can answer. */
  async #merge(losses) {
    await setImmediate(); // their senders may be about to answer
    if (losses.size <= MAX_LOSSES) return;
    const merged = [...losses].filter((loss) => !loss.owner);
    for (const loss of merged) losses.delete(loss);
    if (merged.length > 0) losses.add(new Loss(merged[0], merged[0].error));
  }
}

/** Return whether a question about the producer `wanted`, or else about a commit, concerns `producer`. */
function isAbout(producer, wanted) {
  return wanted ? producer === wanted : producer.holdsCommits;
}
