// HTTP API client: authentication, time limits, idempotency keys and errors, for the node that served the page.
//
// The token is kept in sessionStorage and sent as a header, never in a URL. `forward=1` makes a follower forward requests to the
// leader, so every view works on every node of a cluster.

import { parse, parseExact } from "./values.js";

const ROOT = new URL("../", location.href);
const MAX_PAGE = 1000;
const STORAGE_KEY = "ayder.token";
const READ_TIMEOUT_MS = 30_000;
const WRITE_TIMEOUT_MS = 60_000;
const READY_TIMEOUT_MS = 5000;
const METRICS_TIMEOUT_MS = 10_000;
/** For a request that reads a whole topic. The node allows a query ten minutes. */
export const SCAN_TIMEOUT_MS = 610_000;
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

/** The console has refused the user's input, and has sent nothing. */
export class InputError extends Error {}

/** Return whether a retry may succeed: the node is unreachable, has no leader or is overloaded. */
export const isTransient = (error) =>
  error instanceof ApiError && (error.status === 0 || error.status === 429 || error.status >= 500);

/** Set the token for later requests. `""` sends no token; `null` signs out and clears this tab's session storage. */
export function useToken(token) {
  if (token === null) sessionStorage.clear();
  else sessionStorage.setItem(STORAGE_KEY, token);
}

export const hasToken = () => sessionStorage.getItem(STORAGE_KEY) !== null;

/** Call `listener` whenever a request is rejected with 401. */
export const onSignedOut = (listener) => addEventListener("ayder-signed-out", listener);

/** Call `listener` with each warning in a response to `write` or `post`. */
export const onWarning = (listener) => addEventListener("ayder-warning", ({ detail }) => listener(detail));

const announce = (warning) => dispatchEvent(new CustomEvent("ayder-warning", { detail: warning }));

/** Build a request URL. Path segments are percent-encoded, and query values that are null or "" are omitted. */
function requestUrl(path, query) {
  if (path.some((part) => part === "." || part === "..")) {
    throw new InputError("browsers cannot request the names . and ..; use curl instead");
  }
  const url = new URL(path.map(encodeURIComponent).join("/"), ROOT);
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== "") url.searchParams.set(name, value);
  }
  return url;
}

/** Send a request, and return its response's `status`, `ok`, `headers` and `text`. The time limit includes the body. */
async function send(method, path, { query = {}, body, headers = {}, signal, timeout = READ_TIMEOUT_MS, isWrite, priority }) {
  const token = sessionStorage.getItem(STORAGE_KEY);
  const url = requestUrl(path, query);
  const deadline = AbortSignal.timeout(timeout);
  let response;
  let text;
  try {
    response = await fetch(url, {
      method,
      headers: { ...(token ? { Authorization: `Bearer ${token}` } : {}), ...headers },
      body,
      signal: signal ? AbortSignal.any([signal, deadline]) : deadline,
      priority,
      cache: "no-store",
      credentials: "omit",
      redirect: "manual",
    });
    text = await response.text();
  } catch (error) {
    if (signal?.aborted) throw error;
    const failure = deadline.aborted ? `did not respond within ${timeout / 1000} s` : "did not respond";
    const message = `the node ${failure}; check that it is running and reachable`;
    throw new ApiError(0, { message, error: "unreachable", outcome: isWrite ? "unknown" : "not_applied" });
  }
  if (response.type === "opaqueredirect") {
    // The request was forwarded to a former leader. Following its redirect would send the token to another origin.
    const message = "the leader has changed, so the request was not applied; try again";
    throw new ApiError(503, { message, error: "not_leader", outcome: "not_applied" });
  }
  return { status: response.status, ok: response.ok, headers: response.headers, text };
}

/** Return the parsed body of a response, or null if it is not JSON, like a proxy's error page. */
function parseBody({ text }, exact = false) {
  try {
    return exact ? parseExact(text) : parse(text);
  } catch {
    return null;
  }
}

function errorOf(response, { isWrite = false, optional = false } = {}) {
  if (response.status === 401 && !optional) dispatchEvent(new Event("ayder-signed-out"));
  const payload = parseBody(response) ?? { message: `a proxy or the node sent HTTP status ${response.status}, without JSON` };
  return new ApiError(response.status, isWrite ? payload : { ...payload, outcome: "not_applied" });
}

const isEncoded = (body) => body === undefined || typeof body === "string" || body instanceof Uint8Array;
const bodyText = (body) => (isEncoded(body) ? body : JSON.stringify(body));

function interruption({ isWrite = false } = {}) {
  const message = "the response was incomplete, because the transfer was interrupted; try again";
  return new ApiError(0, { message, error: "unreachable", outcome: isWrite ? "unknown" : "not_applied" });
}

/**
 * Send a request and return the parsed JSON response. `path` is an array of segments: `["broker", "topics", name]`.
 *
 * Options are `query`, `body` (JSON, unless it is a string or bytes), `headers`, `signal`, `timeout` and `exact` (see
 * `parseExact`). A 401 signs out, unless `optional` is set. Warnings go to `onWarning`, unless the caller `showsWarnings`. Throws
 * `ApiError`, or the error from `fetch` if the request is aborted.
 */
async function call(method, path, options) {
  const query = { ...options.query, forward: 1 };
  const response = await send(method, path, { ...options, query, body: bodyText(options.body) });
  const payload = parseBody(response, options.exact);
  const isCut = response.ok && payload === null && response.headers.get("Content-Type")?.includes("json");
  if (isCut) throw interruption(options);
  if (!response.ok || payload === null) throw errorOf(response, options);
  if (!options.showsWarnings) {
    const warnings = [payload.warning ?? response.headers.get("Ayder-Warning"), ...(payload.warnings ?? [])];
    warnings.filter(Boolean).forEach(announce);
  }
  return payload;
}

/** Read something. The warnings in a description belong to the page that shows it. */
export const get = (path, options) => call("GET", path, { ...options, showsWarnings: true });

/** Send a POST request that changes nothing, such as a query. */
export const post = (path, options) => call("POST", path, options);

/** Send a PUT request with `dry_run`, which changes nothing. */
export const dryRun = (path, options) => call("PUT", path, { ...options, query: { dry_run: 1 } });

/** The `request` and idempotency `key` of the last write, while its outcome is unknown. */
let unresolvedWrite = null;

// `crypto.randomUUID` is missing from pages that are served without TLS.
const randomKey = () => `console-${crypto.getRandomValues(new BigUint64Array(2)).join("-")}`;

/**
 * Send a request that changes something, with the options of `call`.
 *
 * It has an idempotency key. If its outcome is unknown and the user's next write is the same, that has the same key, so it takes
 * effect once. A write with `cas` needs none, and a full KV store would refuse it with one.
 */
export async function write(method, path, options = {}) {
  const request = JSON.stringify([method, path, options.query, bodyText(options.body)]);
  const isRetry = unresolvedWrite?.request === request;
  const key = isRetry ? unresolvedWrite.key : randomKey();
  const headers = options.query?.cas === undefined ? { ...options.headers, "Idempotency-Key": key } : options.headers;
  unresolvedWrite = null;
  try {
    const payload = await call(method, path, { ...options, headers, timeout: WRITE_TIMEOUT_MS, isWrite: true });
    if (isRetry && payload.duplicate) announce("that was the earlier attempt, which has not been repeated");
    if (payload.deleted === false) announce("it had already gone");
    return payload;
  } catch (error) {
    const isUnresolved = error.outcome === "unknown" || (isRetry && isTransient(error));
    if (isUnresolved && error.code !== "result_lost") unresolvedWrite = { request, key };
    throw error;
  }
}

/** Return the items of every page of a list endpoint, whose last path segment names their field. */
export async function listAll(path, signal, query = {}) {
  const items = [];
  let page = {};
  do {
    page = await get(path, { query: { ...query, limit: MAX_PAGE, after: page.next_after }, signal });
    items.push(...page[path.at(-1)]);
  } while (page.next_after);
  return items;
}

/** Pass this to `catch` to turn a 404 into null. */
export const nullIfMissing = (error) => (error.status === 404 ? null : Promise.reject(error));

/** Pass this to `catch` to turn a 403 into null. */
export const nullIfForbidden = (error) => (error.status === 403 ? null : Promise.reject(error));

/** Fetch an export and return its records. Throws `ApiError`, also if a proxy has cut it short at the end of a line. */
export async function getExport(topic, query, signal) {
  const options = { query: { ...query, end_marker: 1 }, signal, timeout: SCAN_TIMEOUT_MS };
  const response = await send("GET", ["broker", "topics", topic, "export"], options);
  if (!response.ok) throw errorOf(response);
  const lines = response.text.split("\n").filter(Boolean);
  if (lines.pop() !== response.headers.get("Ayder-End-Marker")) throw interruption();
  return lines.map(parse);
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

/** Return whether the node accepts this token ("" for none). Only 401 means no, because authentication comes first. */
export async function accepts(token) {
  const unsendable = /[^ -~]/u.exec(token)?.[0];
  if (unsendable) throw new InputError(`a token cannot contain the character ${unsendable}; check how it was copied`);
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  return (await send("GET", ["broker", "topics"], { query: { limit: 1, forward: 1 }, headers })).status !== 401;
}

/** Fetch the metrics. A visitor without a token may get only those of the cluster, which are public. */
async function fetchMetrics(signal) {
  const options = { signal, timeout: METRICS_TIMEOUT_MS };
  let response = await send("GET", ["metrics"], options);
  if (response.status === 401) {
    if (sessionStorage.getItem(STORAGE_KEY)) dispatchEvent(new Event("ayder-signed-out"));
    response = await send("GET", ["metrics_ha"], options);
  }
  if (response.status >= 500) throw errorOf(response);
  return response.ok ? response.text : "";
}

/** Return the body of `/ready`, which comes with 503 too. A proxy answers for a node that is down, and may hide the path. */
function readinessOf(response) {
  const payload = parseBody(response);
  if (typeof payload?.ready === "boolean") return payload;
  if (response.status >= 500) throw errorOf(response);
  return { role: "unknown", warnings: [`the node's health is unknown, because /ready gets HTTP status ${response.status}`] };
}

/** Fetch the node's name, its readiness with the cluster's health, and its metrics text. */
export async function fetchStatus(signal) {
  // The priority lets the request overtake a view's, which would otherwise use up its time.
  const response = await send("GET", ["ready"], { query: { cluster: 1 }, signal, timeout: READY_TIMEOUT_MS, priority: "high" });
  const ready = readinessOf(response);
  isLeader = ready.role === "leader";
  return { node: response.headers.get("Ayder-Node") ?? location.host, ready, metrics: await fetchMetrics(signal) };
}

/** Fetch the rates and latencies that the node recorded over the last hour. */
export async function fetchHistory(signal) {
  const response = await send("GET", ["metrics", "history"], { signal, timeout: METRICS_TIMEOUT_MS });
  if (!response.ok) throw errorOf(response, { optional: true });
  return parseBody(response);
}

/** Fetch the node's time, which may differ from the browser's. A visitor who may not see the metrics gets the browser's. */
export async function fetchTime(signal) {
  try {
    return (await fetchHistory(signal)).now_ms;
  } catch (error) {
    if (!error.status || isTransient(error)) throw error;
    return Date.now();
  }
}
