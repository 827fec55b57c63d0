/** Waits that an `AbortSignal` can end. */

import { setMaxListeners } from "node:events";

/** A longer delay overflows the timers of Node.js, which then fire at once. */
export const MAX_TIMER_MS = 2 ** 31 - 1;

/** Call `listener` when `signal` is aborted, until the returned function is called. */
export function onAbort(signal, listener) {
  if (!signal) return () => {};
  setMaxListeners(0, signal); // any number of requests may share a signal
  signal.addEventListener("abort", listener);
  return () => signal.removeEventListener("abort", listener);
}

export function timeUntil(time) {
  return Math.max(0, Math.ceil(time - performance.now()));
}

/** Sleep, but not beyond the abort of `signal`. */
export function pause(delayMs, signal) {
  if (delayMs <= 0 || signal?.aborted) return undefined;
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      stopListening();
      resolve(undefined);
    };
    const timer = setTimeout(end, delayMs);
    const stopListening = onAbort(signal, end);
  });
}
