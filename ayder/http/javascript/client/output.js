/**
 * Tracks the records that a handler has given to producers, so that its input is not finished before they are stored.
 *
 * A producer finds the handler's `Output` in the asynchronous context, so it may belong to any client. A *loose* record is sent
 * outside any handler's context. An event emitter or a shared queue may send it on behalf of a handler, so it counts for every
 * handler that is running then.
 */

import { AsyncLocalStorage } from "node:async_hooks";

const CURRENT_OUTPUT = new AsyncLocalStorage();
/** @type {Set<Output>} */
const RUNNING = new Set();
/** For each producer. An output outside handlers lasts as long as its client, whose program may never ask for its errors. */
const MAX_UNSEEN_ERRORS = 100;
/** The number of a consumer's finished calls that may wait for their own or earlier output. */
const MAX_WAITING_CALLS = 10_000;

/** Return the output of the running handler, if the caller is part of one. A task that outlives its handler is not. */
export function currentOutput() {
  const output = CURRENT_OUTPUT.getStore();
  return output?.isOpen ? output : undefined;
}

/** Return the outputs of all handlers that are running. */
export function runningOutputs() {
  return [...RUNNING];
}

/**
 * The records of one call of a handler, or those that are sent outside any.
 *
 * The error of a record that is not stored is *seen* once the program has had it from `send` or `flush`, which counts only while
 * the output is open. An unseen error is the output's `failure`.
 */
export class Output {
  isOpen = true;
  /** @type {Map<object, any> | undefined} The newest unsettled record of each producer. It settles the earlier ones first. */
  #newest;
  /** @type {Map<object, Set<Error>> | undefined} By producer. No set is empty. */
  #unseen;
  #earlier;

  /** @param {OutputQueue} [earlier] The calls whose input a commit of this one's also covers. */
  constructor(earlier) {
    this.#earlier = earlier;
  }

  /** Call a handler. The caller must `close` the output when that has ended. */
  track(handle, input) {
    RUNNING.add(this);
    return CURRENT_OUTPUT.run(this, handle, input);
  }

  close() {
    this.isOpen = false;
    RUNNING.delete(this);
  }

  get isPending() {
    return this.#newest !== undefined && this.#newest.size > 0;
  }

  get failure() {
    return this.#unseen?.values().next().value?.values().next().value;
  }

  /** Whether no record is on its way, and none has failed unseen. */
  get isComplete() {
    return !this.isPending && this.failure === undefined;
  }

  /** Whether `flush` would neither wait nor throw. */
  get isFlushed() {
    return this.isComplete && (this.#earlier?.isEmpty ?? true);
  }

  /** Whether the next call of the handler should wait for this output, so that the producers' buffers do not fill. */
  get isBackedUp() {
    return this.isPending && [...this.#newest.keys()].some((producer) => producer.isBackedUp);
  }

  /** Wait until the records that were added so far are stored or have failed. */
  async settled() {
    if (this.isPending) await Promise.all([...this.#newest.values()].map((record) => record.settled()));
  }

  /** Wait for the records on which a commit or acknowledgement depends, and throw if one of them is not stored. */
  async flush() {
    await Promise.all([this.settled(), this.#earlier?.settled()]);
    const failure = this.#earlier?.failure ?? this.failure;
    if (failure) throw failure;
  }

  add(producer, record) {
    (this.#newest ??= new Map()).set(producer, record);
  }

  remove(producer, record) {
    if (this.#newest?.get(producer) === record) this.#newest.delete(producer);
  }

  noteError(producer, error) {
    this.#unseen ??= new Map();
    const errors = this.#unseen.get(producer) ?? new Set();
    if (errors.size < MAX_UNSEEN_ERRORS) this.#unseen.set(producer, errors.add(error));
  }

  noteSeen(error) {
    if (!this.isOpen) return;
    for (const [producer, errors] of this.#unseen ?? []) {
      if (errors.delete(error) && errors.size === 0) this.#unseen.delete(producer);
    }
  }

  unseenErrorsOf(producer) {
    return [...(this.#unseen?.get(producer) ?? [])];
  }
}

/**
 * A consumer's calls that have returned, but whose input may not be committed yet, oldest first.
 *
 * A commit covers all earlier records, so a call also waits for the output of earlier ones. No call gets past one that has failed.
 */
export class OutputQueue {
  /** @type {Error | undefined} */
  failure;
  #calls = [];
  #onStored;
  #onFailure;

  constructor(onStored, onFailure) {
    this.#onStored = onStored;
    this.#onFailure = onFailure;
  }

  get isEmpty() {
    return this.#calls.length === 0;
  }

  /** Whether the next call of the handler should wait for `settled`. */
  get isFull() {
    return !this.isEmpty && (this.#calls.length >= MAX_WAITING_CALLS || Boolean(this.#calls.at(-1).output?.isBackedUp));
  }

  add(entries, output = undefined) {
    if (this.isEmpty && (output?.isComplete ?? true)) {
      this.#onStored(entries);
      return;
    }
    this.#calls.push({ entries, output });
    if (output) output.settled().then(() => this.#advance());
  }

  /** Wait until the output of the calls so far is stored or has failed. */
  async settled() {
    await Promise.all(this.#calls.map(({ output }) => output?.settled()));
    this.#advance();
  }

  #advance() {
    while (!this.isEmpty && !this.failure) {
      const { entries, output } = this.#calls[0];
      if (output?.isPending) return;
      this.failure = output?.failure;
      if (this.failure) this.#onFailure(this.failure, entries);
      else this.#onStored(this.#calls.shift().entries);
    }
  }
}
