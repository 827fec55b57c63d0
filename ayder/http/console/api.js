// HTTP API client: authentication, error handling and polling against the node that served the page.
//
// The token is kept in sessionStorage and sent as a header, never in a URL. `forward=1` makes a follower forward requests to the
// leader, so every view works on every node of a cluster.

import { parse, parseExact } from "./values.js";

const ROOT = new URL("../", location.href);
const MAX_PAGE = 1000;
const STORAGE_KEY = "ayder.token";
let isLeader = true;

/** An error response or a network failure. `outcome` is "not_applied", or "unknown" if the write may have happened. */
export class ApiError extends Error {
  constructor(status, payload) {
    super(payload.message ?? `the node responded with HTTP status ${status}`);
    this.status = status;
    this.code = payload.error ?? "";
    this.outcome = payload.outcome ?? "unknown";
    this.payload = payload;
  }
}

/** Set the token for later requests. `""` sends no token; `null` signs out and clears this tab's session storage. */
export function useToken(token) {
  if (token === null) sessionStorage.clear();
  else sessionStorage.setItem(STORAGE_KEY, token);
}

export const hasToken = () => sessionStorage.getItem(STORAGE_KEY) !== null;

/** Call `listener` whenever a request is rejected with 401. */
export const onSignedOut = (listener) => addEventListener("ayder-signed-out", listener);

/** Build a request URL. Path segments are percent-encoded, and query values that are null or "" are omitted. */
function requestUrl(path, query) {
  if (path.some((part) => part === "." || part === "..")) {
    throw new ApiError(0, { message: "browsers cannot request the names . and ..; use curl instead", outcome: "not_applied" });
  }
  const url = new URL(path.map(encodeURIComponent).join("/"), ROOT);
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== "") url.searchParams.set(name, value);
  }
  return url;
}

async function send(method, path, { query = {}, body, headers = {}, signal }) {
  const token = sessionStorage.getItem(STORAGE_KEY);
  const all = { ...(token ? { Authorization: `Bearer ${token}` } : {}), ...headers };
  const options = { method, signal, headers: all, body, cache: "no-store", credentials: "omit", redirect: "manual" };
  const url = requestUrl(path, query);
  let response;
  try {
    response = await fetch(url, options);
  } catch (error) {
    if (signal?.aborted) throw error;
    const outcome = method === "GET" ? "not_applied" : "unknown";
    const message = "the node did not respond; check that it is running and reachable";
    throw new ApiError(0, { message, error: "unreachable", outcome });
  }
  if (response.type === "opaqueredirect") {
    // The request was forwarded to a former leader. Following its redirect would send the token to another origin.
    const message = "the leader has changed, so the request was not applied; try again";
    throw new ApiError(503, { message, error: "not_leader", outcome: "not_applied" });
  }
  return response;
}

/**
 * Send a request and return the parsed JSON response. `path` is an array of segments: `["broker", "topics", name]`.
 *
 * Options are `query`, `body` (a string is sent as is, anything else as JSON), `headers`, `signal` and `exact` (see
 * `parseExact`). A 401 signs out, unless `optional` is set. Throws `ApiError`, or the error from `fetch` if the request is
 * aborted.
 */
export async function call(method, path, options = {}) {
  const body = options.body === undefined || typeof options.body === "string" ? options.body : JSON.stringify(options.body);
  const response = await send(method, path, { ...options, body, query: { ...options.query, forward: 1 } });
  const payload = parseBody(await response.text(), options.exact);
  if (response.status === 401 && !options.optional) dispatchEvent(new Event("ayder-signed-out"));
  if (!response.ok) throw new ApiError(response.status, payload);
  return payload;
}

export const get = (path, options) => call("GET", path, options);

/** Return the items of every page of a list endpoint, whose last path segment names their field. */
export async function listAll(path, signal) {
  const items = [];
  let page = {};
  do {
    page = await get(path, { query: { limit: MAX_PAGE, after: page.next_after }, signal });
    items.push(...page[path.at(-1)]);
  } while (page.next_after);
  return items;
}

/** Pass this to `catch` to turn a 404 into null. */
export const nullIfMissing = (error) => (error.status === 404 ? null : Promise.reject(error));

/** Fetch an NDJSON response and return its parsed lines. Throws `ApiError`, also if the transfer breaks. */
export async function getLines(path, options) {
  const response = await send("GET", path, options);
  if (response.status === 401) dispatchEvent(new Event("ayder-signed-out"));
  if (!response.ok) throw new ApiError(response.status, parseBody(await response.text()));
  try {
    return (await response.text()).split("\n").filter(Boolean).map(parse);
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new ApiError(0, { message: "the transfer was interrupted; try again", error: "unreachable", outcome: "not_applied" });
  }
}

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Return the equivalent curl command, which reads the token from `$TOKEN`. */
export function asCurl(method, path, { query = {}, body, headers = {} } = {}) {
  const fields = Object.entries(headers).map(([name, value]) => `-H ${quoted(`${name}: ${value}`)}`);
  const data = body === undefined ? [] : [`--data-binary ${quoted(body)}`];
  const target = requestUrl(path, isLeader ? query : { ...query, forward: 1 });
  const verb = method === (body === undefined ? "GET" : "POST") ? [] : [`-X ${method}`];
  return ["curl -sS", ...verb, '-H "Authorization: Bearer $TOKEN"', ...fields, ...data, quoted(String(target))].join(" ");
}

function parseBody(text, exact = false) {
  try {
    return exact ? parseExact(text) : parse(text);
  } catch {
    return { message: text.slice(0, 200) || "the node sent an empty response" };
  }
}

/** Return whether the node accepts this token ("" for none). Only 401 means no, because authentication comes first. */
export async function accepts(token) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  return (await send("GET", ["broker", "topics"], { query: { limit: 1, forward: 1 }, headers })).status !== 401;
}

/** Fetch the metrics. A visitor without a token may get only those of the cluster, which are public. */
async function fetchMetrics(signal) {
  const response = await send("GET", ["metrics"], { signal });
  if (response.status !== 401) return response;
  if (sessionStorage.getItem(STORAGE_KEY)) dispatchEvent(new Event("ayder-signed-out"));
  return send("GET", ["metrics_ha"], { signal });
}

/** Fetch the node's name, readiness (even if the status is 503) and metrics text. */
export async function fetchStatus(signal) {
  const [ready, metrics] = await Promise.all([send("GET", ["ready"], { signal }), fetchMetrics(signal)]);
  const payload = parseBody(await ready.text());
  isLeader = payload.role === "leader";
  return { node: ready.headers.get("Ayder-Node"), ready: payload, metrics: await metrics.text() };
}

/** Fetch the rates and latencies that the node recorded over the last hour. */
export const fetchHistory = async (signal) => parseBody(await (await send("GET", ["metrics", "history"], { signal })).text());

/** Resolve after a delay, or reject when the signal aborts. */
export function pause(milliseconds, signal) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const timer = setTimeout(done, milliseconds);
    function done() {
      signal.removeEventListener("abort", stop);
      resolve();
    }
    function stop() {
      clearTimeout(timer);
      reject(signal.reason);
    }
    signal.addEventListener("abort", stop, { once: true });
  });
}

/** Resolve as soon as the tab is visible. */
function untilVisible(signal) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const check = () => {
      if (signal.aborted) reject(signal.reason);
      else if (!document.hidden) resolve();
      else return;
      document.removeEventListener("visibilitychange", check);
      signal.removeEventListener("abort", check);
    };
    document.addEventListener("visibilitychange", check);
    signal.addEventListener("abort", check);
    check();
  });
}

/** Return whether a retry may succeed: the node is unreachable, has no leader or is overloaded. */
const isTransient = (error) => error instanceof ApiError && (error.status === 0 || error.status === 429 || error.status >= 500);

/**
 * Run `task` repeatedly until the signal aborts. Polling pauses while the tab is hidden and slows down if the node is slow.
 *
 * Transient errors do not stop polling. Each one is dispatched on the signal as a `retry` event, and a `retry` event with null
 * follows once the task succeeds again.
 */
export async function poll(milliseconds, signal, task) {
  let lastError = null;
  for (;;) {
    await untilVisible(signal);
    const started = performance.now();
    const before = lastError;
    try {
      await task();
      lastError = null;
    } catch (error) {
      signal.throwIfAborted();
      if (!isTransient(error)) throw error;
      lastError = error;
    }
    if (lastError || before) signal.dispatchEvent(new CustomEvent("retry", { detail: lastError }));
    await pause(Math.max(milliseconds, 10 * (performance.now() - started)), signal);
  }
}
