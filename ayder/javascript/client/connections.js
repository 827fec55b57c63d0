/**
 * Sends a request once, and keeps its connection for the next.
 *
 * It uses node:http, because fetch does not say whether a failed request was sent, and so whether a write may have happened.
 */

import { Buffer } from "node:buffer";
import http from "node:http";
import https from "node:https";

import { Content } from "./values.js";
import { onAbort } from "./waiting.js";

const CONNECT_MS = 3000;
/** Shorter than the idle timeouts of nodes and proxies, so that no write is sent on a connection that is being closed. */
const IDLE_CONNECTION_MS = 4000;
/** A page in NDJSON has its cursor and gaps in headers, which for many topics exceed the default of Node.js. */
const MAX_HEAD_BYTES = 128 * 1024;
/** workerd builds node:http on fetch. It has no sockets, so any request may have been sent, and it rejects `maxHeaderSize`. */
const HAS_SOCKETS = globalThis.navigator?.userAgent !== "Cloudflare-Workers";

export class Connections {
  #agents;
  /** For each socket, the time of day from which its node may have been counting it as idle. */
  #idleSince = new WeakMap();

  constructor(ca) {
    const options = { keepAlive: true, timeout: IDLE_CONNECTION_MS };
    this.#agents = { http: new http.Agent(options), https: new https.Agent({ ...options, ca }) };
  }

  /**
   * Resolves to the `response`, or to the `error` and what is known about it.
   *
   * The attempt fails after `silenceMs` without data. `waitMs` is the time for which the request asks the node to wait.
   */
  send(node, { method, path, headers, body }, { silenceMs, waitMs, signal }) {
    return new Promise((resolve) => {
      const isTls = node.startsWith("https:");
      const agent = isTls ? this.#agents.https : this.#agents.http;
      this.#closeStaleSockets(agent);
      const options = { method, path, headers, agent, timeout: silenceMs };
      if (HAS_SOCKETS) Object.assign(options, { timeout: Math.min(CONNECT_MS, silenceMs), maxHeaderSize: MAX_HEAD_BYTES });
      const request = (isTls ? https : http).request(node, options);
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
        const chunks = [];
        const { statusCode: status, headers } = incoming;
        incoming.on("data", (chunk) => chunks.push(chunk));
        incoming.on("error", fail);
        incoming.on("end", () => end({ response: Object.assign(new Content(Buffer.concat(chunks)), { status, headers }) }));
      });
      request.end(body);
    });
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
