// A page that subscribes, for Chromium and Node.js. Its timers do not depend on real time: a delay before a retry is cut short,
// and a timeout passes only when the test calls timeOut().
/* global delays, log, show, statuses, subscribe, subscription, isOffline:writable, tickets:writable */
const TIMEOUT_MS = 25_000;
const real = (globalThis.real ??= { setTimeout, clearTimeout, fetch });
const timeouts = new Set();
const streams = new Set();

Object.assign(globalThis, {
  log: [], // the values that were shown, and the resets and gaps between them
  statuses: [],
  delays: [],
  tickets: 0,
  timeoutsStarted: 0,
  isOffline: false,

  setTimeout(callback, delayMs, ...rest) {
    if (!new Error().stack.split("\n")[2].includes("subscribe.js")) return real.setTimeout.call(null, callback, delayMs, ...rest);
    if (delayMs === TIMEOUT_MS) {
      globalThis.timeoutsStarted += 1;
      timeouts.add(callback);
      return callback;
    }
    delays.push(delayMs);
    return real.setTimeout.call(null, callback, Math.min(delays.length, 200));
  },
  clearTimeout: (timer) => timeouts.delete(timer) || real.clearTimeout.call(null, timer),
  timeOut: () => [...timeouts].forEach((callback) => callback()),

  async fetch(url, options = {}) {
    if (isOffline) throw new TypeError("offline");
    options.signal?.throwIfAborted();
    const stream = new AbortController();
    streams.add(stream);
    options.signal?.addEventListener("abort", () => stream.abort());
    return real.fetch.call(null, url, { ...options, signal: stream.signal });
  },
  goOffline() {
    isOffline = true;
    streams.forEach((stream) => stream.abort());
  },

  show: (item) => log.push(item.revision ? atob(item.value) : item.value),
  start(getTicketUrl, cursor) {
    globalThis.subscription = subscribe(() => getTicketUrl(++tickets), (item) => show(item), cursor);
    subscription.addEventListener("status", () => statuses.push(subscription.connected ? "connected" : subscription.failure.error));
    subscription.addEventListener("reset", (event) => log.push(`reset: ${event.detail.error}`));
    subscription.addEventListener("skipped", (event) => log.push(`skipped to ${event.detail.log_start_offset}`));
  },
});
