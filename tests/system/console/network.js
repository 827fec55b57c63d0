// Runs before the console in a test's browser. It records the console's writes, fakes failures of the network, and lets
// the test decide when the time for a double click is over.

const MONITOR = /\/(ready|metrics|metrics\/history|metrics_ha|ha\/nodes)$/;
const DOUBLE_CLICK_MS = 500; // as in actions.js
const realFetch = fetch;
const realSetTimeout = setTimeout;
const doubleClickTimers = [];

window.network = {
  writes: [],
  /** Whether a view's reads get 503. The monitor's still succeed, so that each view has to notice by itself. */
  failsReads: false,
  /** What happens to the next write: "refused", "ignored" (with a response of success), "warned" or "lost" (its response). */
  nextWrite: null,
  endDoubleClicks: () => doubleClickTimers.splice(0).forEach((callback) => callback()),
};

window.setTimeout = (callback, delay) => {
  if (delay !== DOUBLE_CLICK_MS) return realSetTimeout(callback, delay);
  doubleClickTimers.push(callback);
  return null;
};

const refusal = () => Response.json({ error: "not_leader", message: "a faked refusal", outcome: "not_applied" }, { status: 503 });

/** Return the file and line that have called `write`, or null if the request is not a write. */
function writeSite() {
  const frames = new Error().stack.split("\n");
  const at = frames.findIndex((frame) => frame.includes("at write ("));
  return at < 0 ? null : /(\w+\.js:\d+):\d+\)?$/.exec(frames[at + 1])[1];
}

window.fetch = async (url, options = {}) => {
  const { network } = window;
  const site = writeSite();
  if (!site) return network.failsReads && !MONITOR.test(url.pathname) ? refusal() : realFetch(url, options);

  const { method, headers } = options;
  const body = options.body instanceof Uint8Array ? new TextDecoder().decode(options.body) : (options.body ?? null);
  const write = { site, method, path: url.pathname, query: Object.fromEntries(url.searchParams), body, hasEnded: false };
  network.writes.push(Object.assign(write, { key: headers["Idempotency-Key"] ?? null }));
  const fate = network.nextWrite;
  network.nextWrite = null;
  try {
    if (fate === "refused") return refusal();
    if (fate === "ignored") return Response.json({ ok: true, partitions: 1, next_at_ms: 1, schedule: "s" });
    const response = await realFetch(url, options);
    if (fate === "lost") throw new TypeError("Failed to fetch");
    if (fate !== "warned" || !response.ok) return response;
    return Response.json({ ...(await response.json()), warning: "a faked warning", warnings: ["another faked warning"] });
  } finally {
    write.hasEnded = true;
  }
};
