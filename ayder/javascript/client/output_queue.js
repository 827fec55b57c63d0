/** Holds a consumer's commits back until its handler's output is stored. */

import { Output } from "./output.js";

/** The number of a consumer's finished calls that may wait for their own or earlier output. */
const MAX_WAITING_CALLS = 10_000;

/**
 * A consumer's calls that have returned, but whose input may not be committed yet, oldest first.
 *
 * A commit covers all earlier records, so a call also waits for the output of earlier ones. The calls after one that has lost
 * output are *void*: they never leave the queue, and producers drop their records, because their input is read again.
 */
export class OutputQueue {
  /** @type {Error | undefined} That of the oldest call, once all of its output is settled. */
  failure;
  #calls = [];
  #started = 0;
  /** @type {Set<Output>} Those in the queue that have had a loss. */
  #withLosses = new Set();
  #onStored;
  #onFailure;

  constructor(onStored, onFailure) {
    this.#onStored = onStored;
    this.#onFailure = onFailure;
  }

  get isEmpty() {
    return this.#calls.length === 0;
  }

  /** Whether the next call of the handler should wait for `settled`, because it would fill a buffer or may be void. */
  get mustSettle() {
    if (this.isEmpty) return false;
    return this.#withLosses.size > 0 || this.#calls.length >= MAX_WAITING_CALLS || Boolean(this.#calls.at(-1).output?.isBackedUp);
  }

  /** Return the output for the next call. */
  newOutput() {
    return new Output(this, ++this.#started);
  }

  failureBefore({ number }) {
    for (const output of this.#withLosses) {
      if (output.number < number && output.failure) return output.failure;
    }
  }

  add(entries, output = undefined) {
    if (this.isEmpty && (output?.isComplete ?? true)) {
      this.#onStored(entries);
      return;
    }
    this.#calls.push({ entries, output });
    if (!output) return;
    output.onLoss = () => output.failure && this.#withLosses.add(output);
    output.onLoss();
    output.settled().then(() => this.#advance());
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
      if (this.failure) {
        this.#onFailure(this.failure, entries);
      } else {
        this.#withLosses.delete(output);
        this.#onStored(this.#calls.shift().entries);
      }
    }
  }
}
