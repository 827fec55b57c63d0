/** Chooses a node for each request, retries it, and decides whether it may have happened. */

import { Connections } from "./connections.js";
import { AyderError, abortedBy } from "./errors.js";
import { FIRST_BACKOFF_MS } from "./limits.js";
import { withParameter } from "./names.js";
import { requireInteger } from "./options.js";
import { MAX_PIPELINED_BYTES } from "./pipelines.js";
import { Slots } from "./slots.js";
import { isBinary, plainHeaders, toBytes } from "./values.js";
import { MAX_TIMER_MS, onAbort, pause } from "./waiting.js";

const RELEASE = "0.16.0";
const LAST_WITHOUT_HEADER = "0.14.0 or earlier";
const DEFAULT_TIMEOUT_MS = 30_000;
/** The time without data after which a request is retried. A healthy node sends a result or a 504 within five seconds. */
const SILENCE_MS = 7000;
const MAX_BACKOFF_MS = 1000;
/** For this long, a node that has failed to respond is tried last, even if it is the leader. A follower may still reach it. */
const AVOID_MS = 30_000;
/** A write may have taken effect after these. A proxy sends 502 if it loses its connection to the node. */
const UNKNOWN_OUTCOME_STATUSES = [500, 502, 504];
/** These can change between attempts, so they do not prove that an earlier attempt failed. */
const TIME_DEPENDENT_STATUSES = [401, 403, 404, 408];
const JSON_TYPE = { "content-type": "application/json" };

/**
 * Sends requests and retries them. The outcomes are those of the Python client.
 *
 * A request goes to the node that last worked, and then to the others in turn, with a pause after each round. Nodes that have
 * recently failed to respond come last. Followers are asked to forward a request, so the token is sent only to the given
 * addresses. Once an attempt may have taken effect, the outcome stays unknown until a response settles it.
 *
 * `send` waits for a slot. Long polls use `sendNow`, as do the requests of which a consumer or worker makes only one or two
 * at a time.
 */
export class RetryPolicy {
  #nodes;
  #preferred;
  /** For each node that has not responded since, when it last failed to. */
  #failedAt = new Map();
  #authorization;
  #timeoutMs;
  #connections;
  #slots;
  #succeededAt = -Infinity;
  #lastWarning = "";

  constructor(nodes, { token, ca, timeoutMs, maxInFlight, warn }) {
    this.#slots = new Slots(maxInFlight);
    this.#nodes = nodes;
    this.#preferred = nodes[0];
    this.#authorization = token ? { authorization: `Bearer ${token}` } : {};
    this.#timeoutMs = timeoutMs;
    this.#connections = new Connections(ca);
    this.warn = warn;
  }

  get timeoutMs() {
    return this.#timeoutMs ?? DEFAULT_TIMEOUT_MS;
  }

  /** Repeat `action` through any outage. Return its result, or undefined once `signal` is aborted. */
  async persist(signal, action, { waitsForTopic = false } = {}) {
    let lastMessage = "";
    while (!signal.aborted) {
      try {
        return await action();
      } catch (error) {
        if (error.code === "aborted") break;
        const isTopicMissing = waitsForTopic && error.code === "topic_not_found";
        if (!error.temporary && !isTopicMissing) throw error;
        if (error.message !== lastMessage) this.warn(`still trying: ${error.message}`);
        lastMessage = error.message;
        await pause(MAX_BACKOFF_MS, signal);
      }
    }
  }

  /**
   * Like `sendNow`, but first wait for a slot.
   *
   * The wait counts towards a timeout that the program has set. The default one starts again whenever another call succeeds, so
   * that a burst of any size finishes on a slow cluster, and still fails in time during an outage.
   *
   * `call.lane` lets a call be pipelined with others of that lane. It must be safe to repeat, and ask the node for no wait.
   */
  async send(method, path, call) {
    const { signal, idempotencyKey } = call;
    const request = this.#encode(method, path, call); // now, because the caller may go on to change its values
    const firstTimeoutAt = this.#timeoutAt(call);
    const isDefault = call.timeoutMs === undefined && this.#timeoutMs === undefined;
    const timeoutAt = () => (isDefault ? Math.max(firstTimeoutAt, this.#succeededAt + DEFAULT_TIMEOUT_MS) : firstTimeoutAt);
    const slot = (request.slot = this.#slots.slotFor(path, call.isUrgent, isDefault));
    try {
      if (!slot.tryAcquire() && !(await slot.acquire(timeoutAt, signal))) {
        const message = `${method} ${path} was not sent, because the calls before it took all of its time`;
        const error = signal?.aborted ? abortedBy(signal) : new AyderError("unreachable", message, { temporary: true });
        throw Object.assign(error, { idempotencyKey });
      }
      const result = await this.#execute(`${method} ${path}`, request, timeoutAt(), call);
      this.#succeededAt = performance.now();
      return result;
    } finally {
      slot.release();
    }
  }

  /**
   * Send a request until a response is conclusive or the time is over, and return `call.result(fields, details)`.
   *
   * - `call.signal` interrupts an attempt, whereas `call.retriesUntil` only prevents the next one.
   * - `call.tolerates` is the code of an error whose response counts as a result.
   * - `call.finalCode` is the code of an error that is not retried, whatever its status.
   * - `call.isAdministrative` says that the node repeats the first attempt's response, even if that was a 404.
   * - `call.hedgeAfterMs` is the time after which the request is also sent to the next node. The first result counts.
   * - `details` has the response's `headers`, and `wasRepeated`: whether an earlier attempt may have taken effect.
   */
  async sendNow(method, path, call) {
    return this.#execute(`${method} ${path}`, this.#encode(method, path, call), this.#timeoutAt(call), call);
  }

  #timeoutAt({ timeoutMs = this.#timeoutMs ?? DEFAULT_TIMEOUT_MS }) {
    requireInteger("timeoutMs", timeoutMs, 1, MAX_TIMER_MS);
    return performance.now() + timeoutMs;
  }

  #execute(description, request, timeoutAt, call) {
    if (call.hedgeAfterMs === undefined) return this.#retry(description, request, timeoutAt, call);
    return this.#hedge((each) => this.#retry(description, request, timeoutAt, each), call);
  }

  /** Run `send(call)`, and once more beside it if it takes long. The first one goes on, because its node may only be slow. */
  async #hedge(send, call) {
    const { signal, hedgeAfterMs, result: convert = (fields) => fields } = call;
    if (signal?.aborted) throw abortedBy(signal);
    const end = new AbortController();
    const stopListening = onAbort(signal, () => end.abort());
    let isRepeated = false;
    let timer;
    const result = (fields, details) => convert(fields, { ...details, wasRepeated: details.wasRepeated || isRepeated });
    const copy = { ...call, result, signal: end.signal };
    try {
      const first = send(copy);
      const second = new Promise((resolve, reject) => {
        const repeat = () => {
          isRepeated = true;
          this.#failedAt.set(this.#nodesInOrder()[0], performance.now()); // the first request is waiting there
          // Both have the same deadline, and only the first one's error says whether the request may have happened.
          send(copy).then(resolve, (error) => error.temporary || reject(error));
        };
        timer = setTimeout(repeat, hedgeAfterMs);
      });
      return await Promise.race([first, second]);
    } finally {
      clearTimeout(timer);
      stopListening();
      end.abort();
    }
  }

  async #retry(description, request, timeoutAt, call) {
    const { isWrite = true, repeatable = true, waitMs = 0, signal, retriesUntil = signal } = call;
    const { slot } = request;
    requireInteger("waitMs", waitMs, 0, MAX_TIMER_MS);
    // Giving up early on a request that cannot be repeated would gain nothing.
    const maxSilenceMs = repeatable ? SILENCE_MS + waitMs : MAX_TIMER_MS;
    let deadline = timeoutAt;
    let mayHaveHappened = false;
    let problem;
    const giveUp = (error) => {
      error.idempotencyKey = call.idempotencyKey;
      if (!mayHaveHappened) return error;
      return Object.assign(error, { outcome: "unknown", message: `${description} may have happened: ${error.message}` });
    };

    for (let backoffMs = FIRST_BACKOFF_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
      let delayMs = backoffMs;
      let isAnyTrusted = false;
      for (const node of this.#nodesInOrder()) {
        const hasSlot = !slot?.hasShared || (await slot.acquire(() => deadline, retriesUntil));
        if (retriesUntil?.aborted) throw giveUp(abortedBy(retriesUntil));
        const sentAt = performance.now();
        if (!hasSlot || (problem && sentAt >= deadline)) throw giveUp(problem);
        const remainingMs = Math.max(1, timeoutAt + waitMs - sentAt);
        const silenceMs = Math.min(maxSilenceMs, remainingMs);
        const attempt = this.#connections.send(node, request, { silenceMs, remainingMs, waitMs, signal });
        const { response, error, wasSent, isUntrusted } = await attempt;
        // Only the part of `waitMs` that was really used extends the time for retries.
        deadline = Math.max(deadline, timeoutAt + Math.min(waitMs, performance.now() - sentAt));
        isAnyTrusted ||= !isUntrusted;
        if (response) this.#failedAt.delete(node);

        if (error) {
          mayHaveHappened ||= isWrite && wasSent;
          if (signal?.aborted) throw giveUp(abortedBy(signal));
          const code = wasSent ? "no_response" : "unreachable";
          problem = new AyderError(code, `${node}: ${error.message || error.code}`, { temporary: true, cause: error });
          this.#failedAt.set(node, performance.now());
        } else if (response.status < 300 || response.status === 304 || errorOf(response, node).code === call.tolerates) {
          this.#prefer(node, response.headers["ayder-leader"]);
          const releaseError = this.#releaseError(node, response);
          if (releaseError) {
            mayHaveHappened = isWrite;
            throw giveUp(releaseError);
          }
          try {
            return call.isRaw ? response : this.#convert(response, call.result, mayHaveHappened);
          } catch (cause) {
            mayHaveHappened = isWrite;
            const message = `${node} did not send an ayder response; check the address and any proxy`;
            throw giveUp(new AyderError("bad_response", message, { status: response.status, temporary: true, cause }));
          }
        } else {
          const { status, headers } = response;
          problem = errorOf(response, node);
          if (problem.code === call.finalCode) throw giveUp(problem);
          if (!isRetried(response)) {
            if (mayHaveHappened) call.onRefusedRetry?.();
            const mayHaveEndedLease = problem.code === "lease_lost";
            const wasKeyChecked = call.isAdministrative && problem.code.endsWith("_not_found");
            mayHaveHappened &&= (TIME_DEPENDENT_STATUSES.includes(status) && !wasKeyChecked) || mayHaveEndedLease;
            throw giveUp(problem);
          }
          mayHaveHappened ||= isWrite && UNKNOWN_OUTCOME_STATUSES.includes(status);
          if (status === 429 || status === 503) delayMs = Math.max(delayMs, retryAfterMs(headers["retry-after"]));
        }
        if (mayHaveHappened && (!repeatable || problem.code === "result_lost")) throw giveUp(problem);
        if (problem.code === "member_unknown") break; // the other nodes would only ask the same leader
        // A node that refuses only this call is still the best one for the others. The next one may be silent.
        const isOnlyRefused = problem.status === 429 || problem.code === "overloaded";
        if (this.#preferred === node && !isOnlyRefused) {
          this.#preferred = this.#nodes[(this.#nodes.indexOf(node) + 1) % this.#nodes.length];
        }
      }
      delayMs *= 1 + 0.2 * Math.random(); // clients that were rejected together should not retry together
      problem.temporary = isAnyTrusted;
      if (!isAnyTrusted || performance.now() + delayMs >= deadline) throw giveUp(problem);
      await pause(delayMs, retriesUntil);
    }
  }

  /** Return an error if a node is more than one release older. A newer node rejects what it no longer understands. */
  #releaseError(node, { status, headers }) {
    // A proxy may have removed all of the node's headers.
    const release = headers["ayder-release"] ?? ("ayder-node" in headers ? LAST_WITHOUT_HEADER : "");
    if (release === RELEASE) return undefined;
    const distance = minorOf(release) - minorOf(RELEASE);
    const prefix = `${node} runs release ${release}, which`;
    if (distance > 1) this.#warnOnce(`${prefix} does not support this client of ${RELEASE}; upgrade it`);
    const message = `${prefix} is too old for this client of ${RELEASE}; upgrade the nodes`;
    return distance < -1 ? new AyderError("not_supported", message, { status }) : undefined;
  }

  /** Return the nodes in turn from the preferred one. Those that have failed recently come last, the latest at the end. */
  #nodesInOrder() {
    const first = this.#nodes.indexOf(this.#preferred);
    const nodes = this.#nodes.slice(first).concat(this.#nodes.slice(0, first));
    if (this.#failedAt.size === 0) return nodes;
    const failed = nodes.filter((node) => this.#hasFailedRecently(node));
    failed.sort((one, other) => this.#failedAt.get(one) - this.#failedAt.get(other));
    return [...nodes.filter((node) => !failed.includes(node)), ...failed];
  }

  #hasFailedRecently(node) {
    return performance.now() - (this.#failedAt.get(node) ?? -Infinity) < AVOID_MS;
  }

  /** Try `node` first from now on, or the leader to which it forwarded a request, if that is among the given nodes. */
  #prefer(node, leaderUrl) {
    const leader = leaderUrl && addressOf(leaderUrl);
    this.#preferred = this.#nodes.includes(leader) && !this.#hasFailedRecently(leader) ? leader : node;
  }

  #encode(method, path, { query = {}, headers = {}, body = "", idempotencyKey = undefined, lane = undefined }) {
    const bytes = toBytes(body);
    const isJson = typeof body !== "string" && !isBinary(body);
    // On Node.js 20, adding a property to an object that was made with `...` costs several microseconds.
    const allHeaders = Object.assign({}, this.#authorization, isJson && JSON_TYPE, plainHeaders(headers));
    allHeaders["content-length"] = bytes.length;
    if (idempotencyKey !== undefined) {
      // A node ignores an empty key, so a retry would be stored again.
      const isValid = typeof idempotencyKey === "string" && idempotencyKey.trim() !== "";
      if (!isValid) throw new TypeError("idempotencyKey must be a string that is not empty");
      allHeaders["idempotency-key"] = /[^ -~]/.test(idempotencyKey) ? toBytes(idempotencyKey).toString("latin1") : idempotencyKey;
    }
    let target = path;
    for (const [name, value] of Object.entries(Object.assign({}, query, { forward: 1 }))) {
      if (value !== undefined) target = withParameter(target, name, value);
    }
    const isShort = target.length + (idempotencyKey?.length ?? 0) + bytes.length <= MAX_PIPELINED_BYTES;
    return { method, path: target, headers: allHeaders, body: bytes, lane: isShort ? lane : undefined, slot: undefined };
  }

  /** Return the result for a response, and pass on its warning. */
  #convert(response, result, wasRepeated) {
    const fields = response.json();
    if (fields.warning) this.#warnOnce(fields.warning);
    return result ? result(fields, { headers: response.headers, wasRepeated }) : fields;
  }

  /** Warn, but not again for every record of a producer. */
  #warnOnce(warning) {
    if (warning !== this.#lastWarning) this.warn(warning);
    this.#lastWarning = warning;
  }
}

/** Return the second number of a release, or NaN. */
function minorOf(release) {
  return Number(/^0\.(\d{1,4})\./.exec(release)?.[1]);
}

/** Return a node's address in a normal form, or an empty string if the URL is not one. */
export function addressOf(text) {
  const absolute = text.includes("://") ? text : `http://${text.trim()}`;
  if (!URL.canParse(absolute)) return "";
  const { href, origin } = new URL(absolute);
  return href === `${origin}/` && origin.startsWith("http") ? origin : "";
}

/** Return whether another attempt may succeed. A node that redirects cannot forward; a proxy's redirect is a mistake. */
function isRetried({ status, headers }) {
  const isRedirect = status < 400 && "ayder-node" in headers && "location" in headers;
  return isRedirect || status === 429 || status === 503 || UNKNOWN_OUTCOME_STATUSES.includes(status);
}

/** A date, which nodes never send, counts as one second. */
function retryAfterMs(header) {
  return /^\d+$/.test(header) ? 1000 * Math.min(Number(header), 60) : 1000;
}

function errorOf(response, node) {
  const { status } = response;
  let fields;
  try {
    fields = response.json();
  } catch {
    // A proxy sent an error page.
  }
  const { error = "bad_response", message = `${node} responded with status ${status}`, ...details } = fields ?? {};
  delete details.outcome; // that of the last attempt only
  return new AyderError(error, message, { status, details, temporary: status >= 500 || isRetried(response) });
}
