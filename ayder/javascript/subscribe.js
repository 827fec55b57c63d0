/**
 * Follows an ayder topic, partition or KV watch with a ticket, through reconnections, expired tickets and failed nodes.
 *
 * Every node serves this module at /subscribe.js. It has no dependencies, and runs in browsers and in Node.js 20 or later.
 *
 * It uses fetch, because EventSource reveals neither a response's status nor its heartbeats. However a connection ends, the next
 * one sends the last event's id as Last-Event-ID, which every kind of stream accepts. Two decisions lie in between:
 *
 * - The cursor is dropped only if the node says that it can never be used again. The page is told once the next stream has
 *   opened, so that it can reload its data without missing a change.
 * - A URL is used for a few connections, however they end, and not at all after it was rejected or has timed out.
 *
 * @module
 */

const CONNECTIONS_PER_URL = 3;
/** The maximum wait for a URL, a response or more data. An idle stream has a heartbeat about every ten seconds. */
const TIMEOUT_MS = 25_000;
const MIN_RETRY_MS = 1000;
const MAX_RETRY_MS = 30_000;
/** The maximum random delay, which keeps all open pages from reconnecting at once. */
const JITTER_MS = 2000;
const START_PARAMETER = /^(cursor|from|offset|since)=/;
const CURSOR_ERRORS = [
  "epoch_changed",
  "offset_out_of_range",
  "partition_not_found",
  "revision_compacted",
  "topic_deleted",
  "topic_not_found",
];

/**
 * Why a connection failed or ended.
 *
 * @typedef {object} Failure
 * @property {string} error The node's error code or reason, or `no_url`, `timeout`, `connection_lost` or `bad_response`.
 * @property {string} [message]
 * @property {number} [status] The HTTP status, if the response was not an event stream.
 * @property {string} [parameter] The parameter or header that the node rejected.
 */

/** @typedef {() => string | URL | Promise<string | URL>} GetTicketUrl */
/** @typedef {{ event?: string, data?: string, id?: string, retry?: string }} ServerEvent */

/**
 * Call `show` with each record or KV change of a stream, once and in order, until the subscription is closed.
 *
 * @param {GetTicketUrl} getTicketUrl Returns a node's address followed by a new ticket's `url`, always for the same stream.
 * @param {(item: any) => void} show
 * @param {string} [cursor] The event id after which to start. By default, the stream starts where the ticket says.
 * @returns {Subscription}
 */
export function subscribe(getTicketUrl, show, cursor = "") {
  if (typeof getTicketUrl !== "function" || typeof show !== "function") {
    throw new TypeError("subscribe(getTicketUrl, show) needs two functions");
  }
  return new Subscription(getTicketUrl, show, String(cursor ?? ""));
}

/**
 * A running subscription. It dispatches three types of CustomEvent:
 *
 * - `status`: `connected` or `failure` has changed.
 * - `reset`: the cursor or start position was unusable, and the stream has started with a new ticket. `detail` is the Failure.
 * - `skipped`: retention deleted unread records. `detail` says which.
 */
class Subscription extends EventTarget {
  #getTicketUrl;
  #show;
  #cursor;
  /** The URL of the first stream since the last reset. Its start position applies until an event gives a cursor. */
  #firstUrl = "";
  /** The topic that the cursor belongs to. A partition's event ids do not say that. */
  #topicId = "";
  /** @type {Failure | null} */
  #unreportedReset = null;

  #url = "";
  #connectionsLeft = 0;
  #retryMs = MIN_RETRY_MS;
  #attempt = new AbortController();
  /** @type {ReturnType<typeof setTimeout> | undefined} The current attempt's timeout, or the delay before the next one. */
  #timer;

  #isConnected = false;
  #isClosed = false;
  /** @type {Failure | null} */
  #failure = null;

  /**
   * @param {GetTicketUrl} getTicketUrl
   * @param {(item: any) => void} show
   * @param {string} cursor
   */
  constructor(getTicketUrl, show, cursor) {
    super();
    this.#getTicketUrl = getTicketUrl;
    this.#show = show;
    this.#cursor = cursor;
    this.#setTimer(() => this.#connect(), 0);
  }

  /** Whether a node is serving the stream. */
  get connected() {
    return this.#isConnected;
  }

  /** Why the last connection failed or ended, or null while the subscription is connected. */
  get failure() {
    return this.#failure;
  }

  /** The id of the last event, from which another subscription can continue. */
  get cursor() {
    return this.#cursor;
  }

  /** Disconnect for good. No callback or listener is called afterwards. */
  close() {
    this.#isClosed = true;
    this.#isConnected = false;
    clearTimeout(this.#timer);
    this.#attempt.abort();
  }

  /** Make one attempt, and schedule the next when it has ended. */
  async #connect() {
    const startedAt = performance.now();
    this.#attempt = new AbortController();
    this.#retryMs = MIN_RETRY_MS;

    /** @type {Failure} */
    let failure;
    try {
      failure = (await this.#ensureUrl()) ?? (await this.#follow());
    } catch (error) {
      failure = { error: this.#attempt.signal.aborted ? "timeout" : "connection_lost", message: String(error) };
    }
    this.#attempt.abort();
    if (this.#isClosed) return;

    if (invalidatesCursor(failure)) this.#dropCursor(failure);
    if (invalidatesUrl(failure)) this.#connectionsLeft = 0;
    const remainingMs = Math.max(0, startedAt + this.#retryMs - performance.now());
    this.#setTimer(() => this.#connect(), remainingMs + JITTER_MS * Math.random());
    this.#setStatus(failure);
  }

  /**
   * Ask the page for a new URL if the last one is used up.
   *
   * @returns {Promise<Failure | null>}
   */
  async #ensureUrl() {
    if (this.#connectionsLeft > 0) return null;
    this.#restartTimeout();
    try {
      const url = await Promise.race([this.#getTicketUrl(), rejectOnAbort(this.#attempt.signal)]);
      if (!url) throw new TypeError("getTicketUrl returned no URL");
      this.#url = new URL(url, globalThis.location?.href).href;
    } catch (error) {
      return { error: "no_url", message: String(error) };
    }
    this.#connectionsLeft = CONNECTIONS_PER_URL;
    return null;
  }

  /**
   * Open the stream, handle its events, and return why it ended.
   *
   * @returns {Promise<Failure>}
   */
  async #follow() {
    const signal = this.#attempt.signal;
    const headers = new Headers({ Accept: "text/event-stream" });
    if (this.#cursor) headers.set("Last-Event-ID", this.#cursor);
    this.#connectionsLeft -= 1;
    this.#restartTimeout();
    const url = this.#firstUrl && !this.#cursor ? withStartOf(this.#firstUrl, this.#url) : this.#url;
    const response = await fetch(url, { headers, signal, cache: "no-store" }).catch((error) => {
      throw signal.aborted ? error : withOriginHint(error, this.#url);
    });

    const isStream = response.status === 200 && response.headers.get("Content-Type")?.startsWith("text/event-stream");
    if (!isStream || !response.body) {
      return { ...parseFailure(await response.text()), status: response.status };
    }
    const topicId = response.headers.get("Ayder-Topic-Id") ?? this.#topicId;
    if (this.#topicId && topicId !== this.#topicId) {
      return { error: "topic_deleted", message: "the topic was deleted and created again" };
    }
    this.#topicId = topicId;

    // A proxy that reaches no node sends an empty stream, which differs from the start of a real one only in having a length.
    const isLive = !response.headers.has("Content-Length");
    for await (const event of readEvents(response.body, () => this.#restartTimeout())) {
      signal.throwIfAborted();
      const failure = this.#handle(event, isLive);
      if (failure) return failure;
    }
    return { error: "connection_lost", message: "the stream ended without a reason" };
  }

  /**
   * Handle one event, and return a failure if it ends the stream. Unknown types of event only move the cursor.
   *
   * @param {ServerEvent} event
   * @param {boolean} isLive
   * @returns {Failure | null}
   */
  #handle({ event: type = "message", data, id, retry }, isLive) {
    if (Number(retry) > MIN_RETRY_MS) this.#retryMs = Math.min(Number(retry), MAX_RETRY_MS);
    if (type === "end" || type === "error" || type === "retry") return parseFailure(data ?? "");

    const isForPage = data !== undefined && (type === "message" || type === "skipped");
    const item = isForPage ? parseJson(data) : undefined;
    if (isForPage && item === undefined) return { error: "bad_response", message: "an event's data is not JSON" };

    if (!this.#isConnected && (isLive || isForPage)) this.#opened();
    if (this.#isClosed) return null; // by a listener
    this.#cursor = id ?? this.#cursor;
    if (type === "skipped") this.#dispatch("skipped", item);
    else if (isForPage) callAndReportErrors(this.#show, item);
    return null;
  }

  #opened() {
    const reset = this.#unreportedReset;
    this.#unreportedReset = null;
    this.#firstUrl ||= this.#url;
    this.#setStatus(null);
    if (reset) this.#dispatch("reset", reset);
  }

  /** @param {Failure} failure */
  #dropCursor(failure) {
    // Even without a cursor the page must be told, because the next ticket may start after events that it expects.
    this.#unreportedReset ??= failure;
    this.#cursor = "";
    this.#firstUrl = "";
    this.#topicId = "";
  }

  /** @param {Failure | null} failure */
  #setStatus(failure) {
    const isRepeated = failure !== null && JSON.stringify(failure) === JSON.stringify(this.#failure);
    if (isRepeated) return;
    this.#failure = failure;
    this.#isConnected = failure === null;
    this.#dispatch("status");
  }

  /**
   * @param {string} type
   * @param {unknown} [detail]
   */
  #dispatch(type, detail) {
    if (!this.#isClosed) this.dispatchEvent(new CustomEvent(type, { detail }));
  }

  #restartTimeout() {
    this.#setTimer(() => this.#attempt.abort(new Error(`nothing arrived for ${TIMEOUT_MS / 1000} seconds`)), TIMEOUT_MS);
  }

  /**
   * @param {() => void} callback
   * @param {number} delayMs
   */
  #setTimer(callback, delayMs) {
    clearTimeout(this.#timer);
    if (!this.#isClosed) this.#timer = setTimeout(callback, delayMs);
  }
}

/**
 * Give a URL the start position of an earlier one, because a new ticket may start later. A ticket does not sign that position.
 *
 * @param {string} earlier
 * @param {string} latest
 */
function withStartOf(earlier, latest) {
  // URLSearchParams would change a key that is not UTF-8.
  const parametersOf = (/** @type {string} */ url) => new URL(url).search.slice(1).split("&");
  const start = parametersOf(earlier).filter((parameter) => START_PARAMETER.test(parameter));
  const others = parametersOf(latest).filter((parameter) => !START_PARAMETER.test(parameter));
  const url = new URL(latest);
  url.search = [...others, ...start].join("&");
  return url.href;
}

/** @param {Failure} failure */
function invalidatesCursor({ error, parameter }) {
  // A watch reports a future revision under the name `since`, even if it came in the header.
  const isRejected = error === "invalid_request" && (parameter === "Last-Event-ID" || parameter === "since");
  return isRejected || CURSOR_ERRORS.includes(error);
}

/**
 * Return whether another connection to the same URL would be wasted. Its start position can be as outdated as the cursor.
 *
 * @param {Failure} failure
 */
function invalidatesUrl(failure) {
  const { error, status = 0 } = failure;
  const isRejected = status >= 400 && status < 500 && status !== 429;
  return isRejected || error === "unauthorized" || error === "timeout" || invalidatesCursor(failure);
}

/**
 * Add the likely causes to the error of a cross-origin request. A browser does not tell a script that it blocked the response.
 *
 * @param {Error} error
 * @param {string} url
 */
function withOriginHint(error, url) {
  const origin = globalThis.location?.origin;
  if (!origin || origin === new URL(url).origin) return error;
  return new TypeError(`${error.message} (the node is unreachable, or its http.cors_origins lacks ${origin})`);
}

/**
 * Parse an error body, or the data of an `end` event.
 *
 * @param {string} text
 * @returns {Failure}
 */
function parseFailure(text) {
  const body = parseJson(text);
  const error = body?.error ?? body?.reason;
  return typeof error === "string" ? { ...body, error } : { error: "bad_response", message: text.slice(0, 200) };
}

/** @param {string} text */
function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/**
 * Yield the complete events of a stream, including those without data (HTML Living Standard 9.2.6).
 *
 * @param {ReadableStream<Uint8Array>} body
 * @param {() => void} onData Called for every chunk, because a large event can take long to arrive.
 * @returns {AsyncGenerator<ServerEvent>}
 */
async function* readEvents(body, onData) {
  const reader = body.getReader();
  const decoder = new TextDecoder();
  /** @type {Record<string, string>} */
  let fields = {};
  let partialLine = "";
  while (true) {
    const { done, value: chunk } = await reader.read();
    if (done) return;
    onData();
    const lines = decoder.decode(chunk, { stream: true }).split("\n");
    lines[0] = partialLine + lines[0];
    partialLine = lines.pop() ?? "";
    for (const line of lines) {
      if (line === "" || line === "\r") {
        yield fields;
        fields = {};
        continue;
      }
      const [, name, value] = /^(event|data|id|retry): ?([^\r]*)/.exec(line) ?? [];
      if (name === "data" && "data" in fields) fields.data += "\n" + value;
      else if (name) fields[name] = value;
    }
  }
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<never>}
 */
function rejectOnAbort(signal) {
  return new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
}

/**
 * Call one of the page's functions. Its exception must not end the stream, or one bad record would block all later ones.
 *
 * @param {(item: any) => void} callback
 * @param {unknown} item
 */
function callAndReportErrors(callback, item) {
  try {
    callback(item);
  } catch (error) {
    (globalThis.reportError ?? console.error)(error);
  }
}
