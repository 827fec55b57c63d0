/**
 * Sends a request once, and keeps its connection for the next.
 *
 * It uses node:http, because fetch does not say whether a failed request was sent, and so whether a write may have happened.
 * Requests with a `lane` leave it for pipelines.js once a node has offered that.
 */

import { Buffer } from "node:buffer";
import http from "node:http";
import https from "node:https";
import process from "node:process";

import { IDLE_CONNECTION_MS, MAX_HEAD_BYTES } from "./limits.js";
import { PipelinePool, offeredDepth } from "./pipelines.js";
import { HttpResponse } from "./values.js";
import { onAbort } from "./waiting.js";

const CONNECT_MS = 3000;
/** workerd builds node:http on fetch. It has no sockets, so any request may have been sent, and it rejects `maxHeaderSize`. */
const HAS_SOCKETS = globalThis.navigator?.userAgent !== "Cloudflare-Workers";
/** Other runtimes imitate node:http, and cannot hand over its sockets. */
const IS_NODE_JS = HAS_SOCKETS && !process.versions.bun && !process.versions.deno;

export class Connections {
  #agents;
  /** For each socket, the time of day from which its node may have been counting it as idle. */
  #idleSince = new WeakMap();
  /** @type {Map<string, PipelinePool>} By node. */
  #pipelines = new Map();
  #mayPipeline = IS_NODE_JS;

  constructor(ca) {
    const options = { keepAlive: true, timeout: IDLE_CONNECTION_MS };
    this.#agents = { http: new http.Agent(options), https: new https.Agent({ ...options, ca }) };
  }

  /**
   * Resolves to the `response`, or to the `error` and what is known about it.
   *
   * The attempt fails after `silenceMs` without data. `waitMs` is the time for which the request asks the node to wait.
   */
  send(node, request, limits) {
    const pool = request.lane && this.#mayPipeline ? this.#pipelines.get(node) : undefined;
    return pool?.send(request, limits) ?? this.#sendAlone(node, request, limits);
  }

  #sendAlone(node, { method, path, headers, body, lane }, { silenceMs, waitMs, signal }) {
    return new Promise((resolve) => {
      const isTls = node.startsWith("https:");
      const agent = isTls ? this.#agents.https : this.#agents.http;
      this.#closeStaleSockets(agent);
      const options = { method, path, headers, agent, timeout: silenceMs };
      if (HAS_SOCKETS) Object.assign(options, { timeout: Math.min(CONNECT_MS, silenceMs), maxHeaderSize: MAX_HEAD_BYTES });
      const library = isTls ? https : http;
      const request = library.request(node, options);
      const dueAt = Date.now() + waitMs;
      let wasSent = !HAS_SOCKETS;
      const stopListening = onAbort(signal, () => cancel("aborted"));
      const end = (outcome) => {
        stopListening();
        resolve(outcome);
      };
      const fail = (error) => {
        const isUntrusted = Boolean(/** @type {any} */ (request.socket)?.authorizationError) && !wasSent;
        end({ error, wasSent, isUntrusted });
      };
      const cancel = (reason) => {
        const error = new Error(reason);
        fail(error); // Bun and Deno emit no error for a destroyed request, or emit it late
        request.destroy(error);
      };
      request.on("socket", (socket) => {
        const connected = () => {
          wasSent = true;
          socket.setTimeout(silenceMs);
        };
        // Bun never reports a connection, so any of its requests may have been sent.
        if (request.reusedSocket || socket.connecting === false) connected();
        else socket.once(isTls ? "secureConnect" : "connect", connected);
      });
      request.on("timeout", () => cancel("timed out"));
      request.on("error", fail);
      request.on("response", (incoming) => {
        // The response may have arrived while the process was frozen.
        if (request.socket) this.#idleSince.set(request.socket, Math.min(Date.now(), dueAt));
        if (lane && this.#mayPipeline) {
          if (isInstrumented(library, request, headers)) this.#mayPipeline = false;
          else this.#acceptOffer(node, request.socket, offeredDepth(incoming.headers));
        }
        const chunks = [];
        incoming.on("data", (chunk) => chunks.push(chunk));
        incoming.on("error", fail);
        incoming.on("end", () => end({ response: new HttpResponse(incoming.statusCode, incoming.headers, Buffer.concat(chunks)) }));
      });
      request.end(body);
    });
  }

  /** Take a socket from its agent, and make it a pipeline once node:http has read the response. */
  #acceptOffer(node, socket, depth) {
    if (depth === 0) return;
    if (!this.#pipelines.has(node)) this.#pipelines.set(node, new PipelinePool(node));
    socket.emit("agentRemove");
    socket.once("free", () => this.#pipelines.get(node).add(socket, depth, this.#idleSince.get(socket)));
  }

  /**
   * The agent closes an idle socket with a timer, but a function that its host has frozen resumes before its timers run.
   *
   * This uses the time of day, because the monotonic clock stands still while a virtual machine is suspended.
   */
  #closeStaleSockets(agent) {
    const oldest = Date.now() - IDLE_CONNECTION_MS;
    for (const sockets of Object.values(agent.freeSockets ?? {})) {
      for (const socket of sockets) if (this.#idleSince.get(socket) < oldest) socket.destroy();
    }
  }
}

/**
 * Return whether something has replaced `request`, or has added a header to those given and `Host`.
 *
 * That is how tracers work. They must go on seeing every call, because a node stores a request's `traceparent` in its record.
 */
function isInstrumented(library, request, givenHeaders) {
  return library.request.name !== "request" || request.getHeaderNames().length > Object.keys(givenHeaders).length + 1;
}
