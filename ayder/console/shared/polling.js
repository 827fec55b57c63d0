// Keeps a page current, or records why it is not. A view reads through `poll`, and the router opens it through `untilLoaded`.
//
// Each running task is current, overdue (its last attempt has not ended in time), or failed. `outdated.js` shows the last two.

import { isTransient } from "./api.js";

const OVERDUE_MS = 4000;
const RETRY_MS = 2000;
const MAX_SLOWED_PAUSE_MS = 5000;

const problems = new Map();

/**
 * Return `{error, updatedAt, isRetrying}` for each task that is not current.
 *
 * `error` is null if the task is overdue, and `updatedAt` is null if it has never succeeded.
 */
export const pollingProblems = () => [...problems.values()];

export const onPollingChange = (listener, signal) => addEventListener("ayder-polling", listener, { signal });

function setProblem(task, problem) {
  if (problem) problems.set(task, problem);
  else if (!problems.delete(task)) return;
  dispatchEvent(new Event("ayder-polling"));
}

let refreshes = 0;

/** Make every task run again without waiting for its interval, because something has changed. */
export function refreshNow() {
  refreshes += 1;
  dispatchEvent(new Event("ayder-refresh"));
}

/** Resolve after a delay, at `refreshNow`, or when the signal aborts. */
function pause(milliseconds, signal, isRegular) {
  return new Promise((resolve) => {
    const timer = setTimeout(done, milliseconds);
    function done() {
      clearTimeout(timer);
      removeEventListener("ayder-refresh", done);
      signal.removeEventListener("abort", done);
      resolve();
    }
    if (!isRegular) addEventListener("ayder-refresh", done);
    signal.addEventListener("abort", done);
  });
}

/** Resolve as soon as the tab is visible or the signal aborts. */
function untilVisible(signal) {
  return new Promise((resolve) => {
    const check = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener("visibilitychange", check);
      signal.removeEventListener("abort", check);
      resolve();
    };
    document.addEventListener("visibilitychange", check);
    signal.addEventListener("abort", check);
    check();
  });
}

/**
 * Run `step` until it returns false or the signal aborts. This pauses while the tab is hidden, and spares a slow node.
 *
 * With `isRegular`, `refreshNow` does not shorten the interval, over which rates are measured.
 */
export async function repeat(milliseconds, signal, step, { isRegular = false } = {}) {
  while (!signal.aborted) {
    const started = performance.now();
    const refreshesBefore = refreshes;
    if ((await step()) === false || signal.aborted) return;
    const slowed = Math.min(10 * (performance.now() - started), MAX_SLOWED_PAUSE_MS);
    // A step that began before a change may have missed it.
    if (isRegular || refreshes === refreshesBefore) await pause(Math.max(milliseconds, slowed), signal, isRegular);
    await untilVisible(signal);
  }
}

/** Return a step for `repeat` that runs `task` and records how it went. */
function recorded(task, signal, { isOnce = false, canBeSlow = false } = {}) {
  let updatedAt = null;
  const markOverdue = () => {
    if (!canBeSlow && !signal.aborted && !problems.has(task)) setProblem(task, { error: null, updatedAt, isRetrying: true });
  };
  signal.addEventListener("abort", () => setProblem(task, null));
  return async () => {
    const timer = setTimeout(markOverdue, OVERDUE_MS);
    try {
      await task();
      updatedAt = Date.now();
      setProblem(task, null);
      return !isOnce;
    } catch (error) {
      const isRetrying = isTransient(error) || error.status === 404; // what is missing may be created
      if (!signal.aborted) setProblem(task, { error, updatedAt, isRetrying });
      return isRetrying;
    } finally {
      clearTimeout(timer);
    }
  };
}

/** Start running `task` at an interval, until the signal aborts or the task fails in a way that a retry cannot mend. */
export function poll(milliseconds, signal, task) {
  repeat(milliseconds, signal, recorded(task, signal));
}

/** Like `poll`, but stop after the first success. With `canBeSlow`, the task shows its own progress and is never overdue. */
export function untilLoaded(signal, task, { canBeSlow = false } = {}) {
  repeat(RETRY_MS, signal, recorded(task, signal, { isOnce: true, canBeSlow }));
}
