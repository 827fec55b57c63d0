/**
 * Pipelines short calls, on the connections on which a node has offered that.
 *
 * node:http opens every connection, and sends its first request. If the response has the *offer*, the connection reaches a node
 * without a proxy, and becomes a `Pipeline`. So this module reads only a node's responses, which have a `Content-Length`.
 * A follower offers one request at a time. ADR 0051 has the reasons.
 *
 * A request's *lane* says what it waits for, such as the commit of a write to one topic. The calls of one turn of the event loop
 * that have the same lane form a *batch*, which takes an idle pipeline and is sent in one write. A node responds in order, but a
 * call thus waits only for calls that began with it and need the same thing.
 *
 * A pipeline is in one of four states:
 *
 * - idle: it is in its pool, until it is taken or has been idle for too long.
 * - filling: it has been taken, and calls join its batch until the turn ends.
 * - waiting: the batch is written. A call that is aborted or times out keeps its place, so that its response is skipped.
 * - closed: it broke, the offer has ended, or no call wants the remaining responses. The retry policy repeats the others.
 */

import { Buffer } from "node:buffer";
import { setImmediate } from "node:timers/promises";

import { IDLE_CONNECTION_MS, MAX_HEAD_BYTES } from "./limits.js";
import { HttpResponse } from "./values.js";
import { onAbort } from "./waiting.js";

/** A batch would wait for the upload of a longer request, and a node closes the connection after a head that is too long. */
export const MAX_PIPELINED_BYTES = 8192;
const OFFER = /^keep-alive, pipeline-([1-9]\d*)$/;
const INVALID_IN_HEADER = /[^\t -~\x80-\xff]/;

/** Return how many requests a response's connection may carry at a time, or 0 if it must not be pipelined. */
export function offeredDepth(headers) {
  return Number(OFFER.exec(headers.connection)?.[1] ?? 0);
}

/** The pipelines to one node. */
export class PipelinePool {
  #host;
  /** @type {Pipeline[]} The most recently used comes last. */
  #idle = [];
  /** @type {Map<string, Pipeline>} By lane. */
  #filling = new Map();

  constructor(node) {
    this.#host = new URL(node).host;
  }

  add(socket, depth, idleSince) {
    this.#idle.push(new Pipeline(socket, depth, idleSince, this.#idle));
  }

  /** Like `Connections.send`, but return undefined if the request must be left to node:http. */
  send(request, limits) {
    const text = encodeRequest(request, this.#host);
    if (text === undefined) return undefined;
    let pipeline = this.#filling.get(request.lane);
    if (pipeline?.hasRoom) request.slot?.share();
    else pipeline = this.#startBatch(request.lane);
    return pipeline?.add(text, limits);
  }

  #startBatch(lane) {
    let pipeline;
    while ((pipeline = this.#idle.pop())?.isStale) pipeline.close();
    if (!pipeline) return undefined;
    this.#filling.set(lane, pipeline);
    setImmediate().then(() => {
      this.#filling.delete(lane);
      pipeline.write();
    });
    return pipeline;
  }
}

/** Return a request with a character for each byte, or undefined if it has an invalid header, which node:http will report. */
function encodeRequest({ method, path, headers, body }, host) {
  let head = `${method} ${path} HTTP/1.1\r\nhost: ${host}\r\n`;
  for (const name in headers) {
    if (INVALID_IN_HEADER.test(headers[name])) return undefined;
    head += `${name}: ${headers[name]}\r\n`;
  }
  return `${head}\r\n${body.toString("latin1")}`;
}

/** One attempt of a call in a batch. */
class PipelinedCall {
  isWanted = true;
  #resolve;
  #stopListening;

  constructor(text, { silenceMs, remainingMs, signal }, resolve, abort) {
    this.text = text;
    this.silenceMs = silenceMs;
    this.remainingMs = remainingMs;
    this.#resolve = resolve;
    this.#stopListening = onAbort(signal, abort);
  }

  /** Only the first outcome counts. */
  end(outcome) {
    this.isWanted = false;
    this.#stopListening();
    this.#resolve(outcome);
  }
}

class Pipeline {
  #socket;
  #depth;
  #pool;
  #parser = new ResponseParser();
  /** @type {PipelinedCall[]} The batch, without the calls whose responses have arrived. */
  #calls = [];
  #isWaiting = false;
  /** The time of day from which the node may be counting the connection as idle. */
  #idleSince;
  #writtenAt = 0;
  #activeAt = 0;

  constructor(socket, depth, idleSince, pool) {
    this.#socket = socket;
    this.#depth = depth;
    this.#idleSince = idleSince;
    this.#pool = pool;
    socket.on("data", (chunk) => this.#receive(chunk));
    socket.on("timeout", () => (this.#isWaiting ? this.#expire() : this.close()));
    socket.on("end", () => this.close());
    socket.on("error", (error) => this.close(error));
    socket.setTimeout(IDLE_CONNECTION_MS).unref();
  }

  get hasRoom() {
    return this.#calls.length < this.#depth;
  }

  /** A process that was frozen resumes before its timers run. See `Connections`. */
  get isStale() {
    return Date.now() - this.#idleSince > IDLE_CONNECTION_MS;
  }

  /** Add a call to the batch. Resolves to its outcome. */
  add(text, limits) {
    return new Promise((resolve) => {
      const abort = () => {
        call.end({ error: new Error("aborted"), wasSent: this.#isWaiting });
        if (this.#isWaiting) this.#expire();
      };
      const call = new PipelinedCall(text, limits, resolve, abort);
      this.#calls.push(call);
    });
  }

  write() {
    this.#calls = this.#calls.filter((call) => call.isWanted);
    if (this.#calls.length === 0) return this.#finishBatch();
    this.#isWaiting = true;
    this.#idleSince = Date.now();
    this.#writtenAt = this.#activeAt = performance.now();
    this.#socket.ref().write(this.#calls.map((call) => call.text).join(""), "latin1");
    this.#expire(this.#writtenAt);
  }

  close(error = new Error("the connection was closed")) {
    this.#depth = 0;
    this.#socket.destroy();
    const index = this.#pool.indexOf(this);
    if (index >= 0) this.#pool.splice(index, 1);
    for (const call of this.#calls.splice(0)) call.end({ error, wasSent: this.#isWaiting });
  }

  #receive(chunk) {
    if (!this.#isWaiting) return this.close();
    try {
      for (const response of this.#parser.feed(chunk)) {
        if (this.#calls.length === 0) throw new Error("the node sent more responses than it got requests");
        this.#depth = offeredDepth(response.headers);
        this.#calls.shift().end({ response });
      }
    } catch (error) {
      return this.close(error);
    }
    this.#activeAt = performance.now();
    if (this.#calls.length > 0) this.#expire(this.#activeAt);
    else this.#finishBatch();
  }

  #finishBatch() {
    this.#isWaiting = false;
    if (this.#depth === 0 || this.#parser.hasPart) return this.close();
    this.#socket.setTimeout(IDLE_CONNECTION_MS).unref();
    this.#pool.push(this);
  }

  /** End the calls whose time is over, and set the timer for the next. Any data ends the silence, but extends no timeout. */
  #expire(now = performance.now()) {
    let nextMs = Infinity;
    for (const call of this.#calls) {
      if (!call.isWanted) continue;
      const leftMs = Math.min(this.#activeAt + call.silenceMs, this.#writtenAt + call.remainingMs) - now;
      if (leftMs > 0) nextMs = Math.min(nextMs, leftMs);
      else call.end({ error: new Error("timed out"), wasSent: true });
    }
    if (nextMs === Infinity) this.close();
    else this.#socket.setTimeout(Math.ceil(nextMs));
  }
}

/** Splits the bytes of a connection into responses. */
class ResponseParser {
  /** The start of the next response. */
  #chunks = [];
  /** How much of its body is missing, if its head is complete. A long body is then copied only once. */
  #missingBytes = 0;
  /** The responses to a batch mostly have the same head. */
  #lastHead;

  get hasPart() {
    return this.#chunks.length > 0;
  }

  /** Yield the responses that `chunk` completes. Throws if the data is not a node's. */
  *feed(chunk) {
    this.#chunks.push(chunk);
    this.#missingBytes -= chunk.length;
    if (this.#missingBytes > 0) return;
    const data = this.#chunks.length > 1 ? Buffer.concat(this.#chunks) : chunk;
    let start = 0;
    for (let headEnd; (headEnd = data.indexOf("\r\n\r\n", start, "latin1")) >= 0; ) {
      const text = data.toString("latin1", start, headEnd);
      if (text !== this.#lastHead?.text) this.#lastHead = parseHead(text);
      const { status, headers, bodyBytes } = this.#lastHead;
      const end = headEnd + 4 + bodyBytes;
      this.#missingBytes = end - data.length;
      if (this.#missingBytes > 0) break;
      yield new HttpResponse(status, headers, data.subarray(headEnd + 4, end));
      start = end;
    }
    if (this.#missingBytes <= 0 && data.length - start > MAX_HEAD_BYTES) throw new Error("the response's head is too long");
    this.#chunks = start < data.length ? [data.subarray(start)] : [];
  }
}

function parseHead(text) {
  const [statusLine, ...lines] = text.split("\r\n");
  const headers = Object.create(null);
  for (const line of lines) {
    const colon = line.indexOf(":");
    headers[line.slice(0, colon).toLowerCase()] = line.slice(colon + 1).trim();
  }
  const status = /^HTTP\/1\.1 ([2-5]\d\d)\b/.exec(statusLine)?.[1];
  const hasLength = /^\d+$/.test(headers["content-length"]) && !("transfer-encoding" in headers);
  if (!status || !hasLength) throw new Error("the response is not a node's");
  return { text, status: Number(status), headers, bodyBytes: Number(headers["content-length"]) };
}
