/** A semaphore whose waits have deadlines. */

import { onAbort } from "./waiting.js";

/** Limits the number of calls in flight. The others wait in order of arrival. */
export class Semaphore {
  #free;
  #waiting = new Set();
  /** A set's iterator also yields later additions. A new one would have to pass all the deleted entries again. */
  #oldest = this.#waiting.values();

  constructor(size) {
    this.#free = size;
  }

  /** Take a slot if one is free, and return whether it did. */
  tryAcquire() {
    if (this.#free === 0) return false;
    this.#free -= 1;
    return true;
  }

  /** Take a slot. Resolves to false if the time `timeoutAt()`, which may move, comes first, or if `signal` is aborted. */
  async acquire(timeoutAt, signal) {
    if (signal?.aborted) return false;
    if (this.tryAcquire()) return true;
    return new Promise((resolve) => {
      let timer;
      const end = (isAcquired) => {
        this.#waiting.delete(waiter);
        clearTimeout(timer);
        stopListening();
        resolve(isAcquired);
      };
      const checkTime = () => {
        const remainingMs = Math.ceil(timeoutAt() - performance.now());
        if (remainingMs > 0) timer = setTimeout(checkTime, remainingMs);
        else end(false);
      };
      const waiter = { timeoutAt, end };
      const stopListening = onAbort(signal, () => end(false));
      this.#waiting.add(waiter);
      checkTime();
    });
  }

  release() {
    while (this.#waiting.size > 0) {
      const { timeoutAt, end } = this.#oldest.next().value;
      const isInTime = performance.now() < timeoutAt();
      end(isInTime);
      if (isInTime) return;
    }
    this.#free += 1;
  }
}
