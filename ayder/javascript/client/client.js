/** The object that `connect` returns. It checks a call's options, and sends a request or starts a consumer or worker. */

import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";

import { deleteKey } from "./kv.js";
import { MAX_RECEIPTS } from "./limits.js";
import { HELD_ASSIGNMENTS, requireOwnGroups } from "./member.js";
import { isSeveral, segment } from "./names.js";
import { hasAny, rejectUnknown, requireGroupAndHandler, requireInteger } from "./options.js";
import { Output, currentOutput } from "./output.js";
import { Producer } from "./producer.js";
import { startQueueAtLatest } from "./queue_start.js";
import { classify } from "./raw_requests.js";
import { startReading } from "./reader.js";
import { MAX_PAGE_SIZE, PAGE_RECORDS, batchLine, positionsOf, receipts } from "./records.js";
import { noteDeletedTopic } from "./rejections.js";
import { Retries, retrySettings } from "./retries.js";
import { SharedConsumer } from "./shared_consumer.js";
import { Content, plainHeaders, toBytes } from "./values.js";
import { MAX_TIMER_MS } from "./waiting.js";
import { Worker, interruptWorkers } from "./worker.js";

/** @import * as api from "../ayder.d.ts" */

const DEFAULT_HANDLER_TIMEOUT_MS = 300_000;
const MAX_URL_KEY_LENGTH = 256;
const MAX_LEASE_MS = 366 * 86_400_000;
const TYPED_BATCH = { "content-type": "application/vnd.ayder.records+ndjson" };

/** @implements {api.Client} */
export class Client {
  #policy;
  /** @type {Set<Worker>} */
  #workers = new Set();
  /** The records that this client's producers get outside handlers. */
  #programOutput = new Output();

  constructor(policy) {
    this.#policy = policy;
  }

  /** @type {api.Client["request"]} */
  async request(method, path, options = {}) {
    const { query = {}, body = "", headers = {}, idempotencyKey, signal, timeoutMs, ...rest } = options;
    if (!path.startsWith("/")) throw new TypeError("the path must start with a slash");
    const kind = classify(method, path, body);
    const { isWrite, isAdministrative, isUrgent, isLongPoll, acknowledged, operations } = kind;
    requireOwnGroups(operations);
    const isSafeToRepeat = !isWrite || idempotencyKey !== undefined;
    const { waitMs = Number(query.wait_ms ?? 0), repeatable = isSafeToRepeat, ...unknown } = rest;
    rejectUnknown(unknown);
    const call = { query, body, headers, idempotencyKey, signal, timeoutMs, waitMs, isWrite, repeatable, isUrgent, isRaw: true };
    if (isAdministrative && repeatable) {
      call.isAdministrative = true;
      const hasKeyHeader = Object.keys(plainHeaders(headers)).some((name) => /^idempotency-key$/i.test(name));
      if (!hasKeyHeader) call.idempotencyKey ??= randomUUID();
    }
    const target = path.replace(/[^!-~]+/g, encodeURI);
    const attempts = [...this.#workers].flatMap((worker) => worker.attemptsOf(acknowledged));
    const outputs = [currentOutput() ?? this.#programOutput, ...attempts.map(({ output }) => output)];
    if (kind.finishesInput && !outputs.every((output) => output.isFlushed)) await this.#flush(outputs);

    // A worker must know of these before the response arrives, because an extension may find the jobs finished first.
    for (const attempt of attempts) attempt.beginTransaction();
    // A member must not retry a record while a transaction that commits it may still arrive.
    const assignments = operations.flatMap((operation) => HELD_ASSIGNMENTS.get(operation?.commit?.member) ?? []);
    for (const assignment of assignments) assignment.unsettledCommits += 1;
    let isSettled = true;
    call.onRefusedRetry = () => (isSettled = false);
    if (kind.stopsDelivery) interruptWorkers();
    try {
      const response = await this.#policy[waitMs > 0 || isLongPoll ? "sendNow" : "send"](method, target, call);
      // Only a transaction is all or nothing. After a plain acknowledgement, the worker's own shows whether that was refused.
      for (const attempt of attempts) attempt.endTransaction(operations.length > 0 ? "applied" : "unknown");
      return response;
    } catch (error) {
      noteDeletedTopic(error, operations);
      if (error.outcome === "unknown") isSettled = false;
      for (const attempt of attempts) attempt.endTransaction(error.outcome ?? "not_applied");
      throw error;
    } finally {
      if (isSettled) for (const assignment of assignments) assignment.unsettledCommits -= 1;
      if (kind.stopsDelivery) interruptWorkers(); // a receive may have overtaken the request
    }
  }

  /** Outside handlers, an error is thrown only once, so that the program can start again. A handler's call still fails. */
  async #flush(outputs) {
    for (const output of outputs) await (output === this.#programOutput ? output.report(output.settled()) : output.flush());
  }

  /** @type {api.Client["publish"]} */
  async publish(topic, value, options = {}) {
    const { idempotencyKey = randomUUID(), signal, timeoutMs, key = "", partition, ...others } = options;
    const path = `/broker/topics/${segment(topic)}/produce`;
    const result = (response) => receipts(response)[0];
    const call = { idempotencyKey, signal, timeoutMs, lane: path, result };
    const fitsInUrl = typeof key === "string" && key.length <= MAX_URL_KEY_LENGTH && Object.keys(others).length === 0;
    if (!fitsInUrl || (value === null && key)) {
      return this.#sendLines(batchPath(topic), [batchLine(Object.assign(others, { key, partition, value }))], call);
    }
    const query = { key: key || undefined, partition }; // a node does not coalesce requests with an empty parameter
    return this.#policy.send("POST", path, Object.assign(call, { query, body: toBytes(value) }));
  }

  /** @type {api.Client["publishBatch"]} */
  async publishBatch(topic, messages, { idempotencyKey = randomUUID(), signal, timeoutMs, ...unknown } = {}) {
    rejectUnknown(unknown);
    if (messages.length === 0) return [];
    return this.#sendLines(batchPath(topic), messages.map(batchLine), { idempotencyKey, signal, timeoutMs });
  }

  /** @type {api.Client["producer"]} */
  producer(topic, { holdsCommits = true, ...unknown } = {}) {
    rejectUnknown(unknown);
    if (typeof holdsCommits !== "boolean") throw new TypeError("holdsCommits must be true or false");
    const path = batchPath(topic);
    const call = { headers: { ...TYPED_BATCH, "ayder-list-partitions": "1" }, result: positionsOf };
    const sendLines = (lines) => this.#sendLines(path, lines, { ...call, idempotencyKey: randomUUID() });
    return new Producer({ topic, sendLines, holdsCommits, programOutput: this.#programOutput, warn: this.#policy.warn });
  }

  #sendLines(path, lines, call) {
    return this.#policy.send("POST", path, Object.assign({ result: receipts, headers: TYPED_BATCH, body: lines.join("\n") }, call));
  }

  /** @type {api.Client["read"]} */
  read(topics, options) {
    return startReading(this.#policy, topics, options);
  }

  /** @type {api.Client["consume"]} */
  async consume(topics, group, handle, options = {}) {
    await this.#consume(topics, group, handle, options);
  }

  /** @type {api.Client["consumeBatches"]} */
  async consumeBatches(topics, group, handle, { size = 500, maxWaitMs = 500, ...options } = {}) {
    requireInteger("size", size, 1, Number.MAX_SAFE_INTEGER);
    requireInteger("maxWaitMs", maxWaitMs, 0, MAX_TIMER_MS);
    await this.#consume(topics, group, handle, options, { size, maxWaitMs });
  }

  async #consume(topics, group, handle, options, batching = undefined) {
    const { start = "earliest", skipErased = true, signal = new AbortController().signal, ...rest } = options;
    const { key, keyPrefix, header, commitIntervalMs = 1000, pageSize = PAGE_RECORDS, share = true, ...sharing } = rest;
    const { handlerTimeoutMs = DEFAULT_HANDLER_TIMEOUT_MS, onRebalance = () => {}, ...retrying } = sharing;
    const { deadLetter, maxAttempts, backoffMs, ...unknown } = retrying;
    rejectUnknown(unknown);
    requireGroupAndHandler(group, handle);
    requireInteger("commitIntervalMs", commitIntervalMs, 0, MAX_TIMER_MS);
    requireInteger("pageSize", pageSize, 1, MAX_PAGE_SIZE);
    requireInteger("handlerTimeoutMs", handlerTimeoutMs, 1, MAX_TIMER_MS);
    if (share !== true) throw new TypeError("a group's consumers always share; to get every record, use a group of your own");
    if (typeof onRebalance !== "function") throw new TypeError("onRebalance must be a function");

    const names = [topics].flat().join(",");
    const retries = hasAny(retrying) ? new Retries(retrySettings(names, deadLetter, maxAttempts, backoffMs)) : undefined;
    const filter = { key, key_prefix: keyPrefix, header };
    const common = { topics: names, group, handle, batching, start, filter, skipErased, commitIntervalMs, pageSize, signal };
    await new SharedConsumer(this.#policy, { ...common, handlerTimeoutMs, onRebalance, retries }).run();
  }

  /** @type {api.Client["work"]} */
  async work(topic, group, handle, options = {}) {
    const { concurrency = 1, leaseMs = 30_000, graceMs = MAX_TIMER_MS, signal = new AbortController().signal, ...rest } = options;
    const { timeoutMs, order, deadLetter, maxAttempts, backoffMs, prefetch = true, start = "earliest", ...unknown } = rest;
    rejectUnknown(unknown);
    requireGroupAndHandler(group, handle);
    requireInteger("concurrency", concurrency, 1, MAX_RECEIPTS);
    requireInteger("leaseMs", leaseMs, 1, MAX_LEASE_MS);
    requireInteger("graceMs", graceMs, 0, MAX_TIMER_MS);
    if (timeoutMs !== undefined) requireInteger("timeoutMs", timeoutMs, 1, MAX_TIMER_MS);
    if (typeof prefetch !== "boolean") throw new TypeError("prefetch must be true or false");
    if (start !== "earliest" && start !== "latest") throw new TypeError('start must be "earliest" or "latest"');
    if (isSeveral(topic)) throw new TypeError("a queue has a single topic, not a list or a pattern");
    const settings = { order, dead_letter: deadLetter, max_attempts: maxAttempts, backoff_ms: backoffMs };
    const limits = { concurrency, prefetch, leaseMs, graceMs, timeoutMs };
    const worker = new Worker(this.#policy, { topic, group, handle, ...limits, settings, signal });
    if (start === "latest") await startQueueAtLatest(this.#policy, topic, group, signal);
    this.#workers.add(worker);
    await worker.run().finally(() => this.#workers.delete(worker));
  }

  /** @type {api.Client["kv"]} */
  kv(namespace) {
    const { timeoutMs: clientTimeoutMs } = this.#policy;
    const send = (method, key, call) => this.#policy.send(method, `/kv/${segment(namespace)}/${segment(key)}`, call);
    return {
      async get(key, { signal, timeoutMs, ...unknown } = {}) {
        rejectUnknown(unknown);
        const result = ({ value, cas }) => Object.assign(new Content(Buffer.from(value, "base64")), { cas: BigInt(cas) });
        try {
          return await send("GET", key, { query: { raw_key: 1 }, isWrite: false, lane: "get", signal, timeoutMs, result });
        } catch (error) {
          if (error.code === "not_found") return null;
          throw error;
        }
      },
      async put(key, value, { cas, ttlMs, idempotencyKey = randomUUID(), signal, timeoutMs, ...unknown } = {}) {
        rejectUnknown(unknown);
        if (!((ttlMs ?? 1) > 0)) throw new RangeError(`ttlMs must be positive, not ${ttlMs}; omit it for a key that never expires`);
        const query = { cas, ttl_ms: ttlMs && Math.ceil(Number(ttlMs)) };
        const isRenewal = Boolean(cas && ttlMs);
        const lane = isRenewal ? undefined : "put";
        const result = (fields) => BigInt(fields.cas);
        const body = toBytes(value);
        return send("PUT", key, { query, body, idempotencyKey, signal, timeoutMs, isUrgent: isRenewal, lane, result });
      },
      async delete(key, { cas, idempotencyKey, signal, timeoutMs, ...unknown } = {}) {
        rejectUnknown(unknown);
        const common = { query: { cas }, signal, timeoutMs, lane: "delete", result: (fields) => fields.deleted };
        const remove = (call) => send("DELETE", key, Object.assign({}, common, call));
        return idempotencyKey === undefined ? deleteKey(remove, cas, timeoutMs ?? clientTimeoutMs) : remove({ idempotencyKey });
      },
    };
  }
}

function batchPath(topic) {
  return `/broker/topics/${segment(topic)}/produce-ndjson`;
}
