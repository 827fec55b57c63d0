/** Decides how many spare jobs a worker asks for, and holds them until a slot is free. The rules are those of the Python client. */

/** A request costs far more than a short job, so a slot takes as many jobs as it will probably finish in this time. */
const SPARE_WORK_MS = 20;
const SPARE_HOLD_MS = 100;
const MAX_SPARE = 256;
/** A brief stall could cost all spare jobs their leases and an attempt, so a worker with shorter leases takes none. */
export const MIN_SPARE_LEASE_MS = 5000;
const JOBS_IN_MEAN = 16;
const LONGEST_JOB_MS = 10_000;

/**
 * A *hold* begins when spare jobs arrive, and covers them and the acknowledgements of those that finish. If it lasts for
 * `SPARE_HOLD_MS`, the guess was wrong, and it ends. `onEnd` then gets the jobs that have not started.
 */
export class SpareJobs {
  /** Changes at each interruption. Spare jobs that were asked for before it must not start. */
  epoch = 0;
  /** The newest comes first, because removing an array's last element is cheapest. */
  #jobs = [];
  #meanJobMs = SPARE_WORK_MS;
  #holdUntil = -Infinity;
  #timer;
  #onEnd;

  constructor(onEnd) {
    this.#onEnd = onEnd;
  }

  get isHolding() {
    return this.#holdUntil > -Infinity;
  }

  /** Return how many to ask for: 0 or a power of two, so that requests differ little, and the node's caches can hold them. */
  countFor(slots) {
    const forEachSlot = Math.floor(SPARE_WORK_MS / this.#meanJobMs) - 1;
    const count = Math.min(forEachSlot * slots, MAX_SPARE - this.#jobs.length);
    return count >= 1 ? 2 ** Math.floor(Math.log2(count)) : 0;
  }

  noteJob(durationMs) {
    this.#meanJobMs += (Math.min(durationMs, LONGEST_JOB_MS) - this.#meanJobMs) / JOBS_IN_MEAN;
  }

  hold(jobs) {
    if (this.#jobs.length === 0) {
      this.#holdUntil = performance.now() + SPARE_HOLD_MS;
      clearTimeout(this.#timer);
      this.#timer = setTimeout(() => this.endHold(), SPARE_HOLD_MS);
    }
    this.#jobs = [...jobs.toReversed(), ...this.#jobs];
  }

  /** Return the next job, if there is one. Handlers that never wait for I/O keep the timer from firing, so this checks the time. */
  next(now) {
    if (now >= this.#holdUntil) this.endHold();
    return this.#jobs.pop();
  }

  endHold() {
    if (!this.isHolding) return;
    clearTimeout(this.#timer);
    this.#holdUntil = -Infinity;
    this.#onEnd(this.#jobs.splice(0).reverse());
  }

  /** End the hold, and let the number of spare jobs grow from 0 again. */
  interrupt() {
    this.epoch += 1;
    this.#meanJobMs = Math.max(this.#meanJobMs, SPARE_WORK_MS);
    this.endHold();
  }
}
