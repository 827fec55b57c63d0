// What the scenarios share. Each runs in a process of its own, so each has its own topic, warnings and signal.
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "ayder";

export const PATIENT = { timeoutMs: 300_000 };
export const warnings = [];
export const onWarning = (message) => warnings.push(message);
export const client = connect({ ...PATIENT, onWarning });
export const topic = randomUUID();
export const stop = new AbortController();
export const { signal } = stop;

export const api = async (method, path, body) => (await client.request(method, path, { body, repeatable: true })).json();
export const create = (name = topic, partitions = 1) => api("POST", "/broker/topics", { name, partitions });
export const fill = (values, name = topic) => client.publishBatch(name, values.map((value) => ({ value, partition: 0 })));
export const range = (count) => [...Array(count).keys()];
export const wasWarned = (text) => warnings.some((message) => message.includes(text));

export async function until(condition) {
  while (!(await condition())) await sleep(20);
}

export async function valuesIn(name) {
  const values = [];
  for await (const record of client.read(name)) values.push(record.json());
  return values;
}

/** Return the first `count` records that a new consumer gets. */
export async function take(count, topics, options = {}) {
  const records = [];
  const done = new AbortController();
  const handle = (record) => records.push(record) === count && done.abort();
  await client.consume(topics, "g", handle, { ...options, signal: done.signal });
  return records;
}

/** Return a client behind a proxy. `intercept(url, pass, request)` returns the response to send, or nothing to hang up. */
export async function throughProxy(intercept, options = PATIENT) {
  return connect({ ...options, onWarning, urls: await startProxy(intercept) });
}

export async function startProxy(intercept) {
  const server = http.createServer(async (request, response) => {
    const body = Buffer.concat(await request.toArray());
    const pass = async (url = request.url) => {
      const outgoing = http.request(process.env.AYDER_URL + url, { method: request.method, headers: request.headers });
      const [incoming] = await once(outgoing.end(body), "response");
      return { status: incoming.statusCode, headers: incoming.headers, body: Buffer.concat(await incoming.toArray()) };
    };
    const { url, method, headers, socket } = request;
    const reply = await intercept(url, pass, { method, headers, body, socket });
    if (reply) response.writeHead(reply.status, { ...reply.headers, connection: "close" }).end(reply.body);
    else socket.destroy();
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${server.address().port}`;
}

/** Keep the client's time limits from running out, however long the machine stalls. Its pauses and timers still end. */
export function stopClock() {
  performance.now = () => 0;
  net.Socket.prototype.setTimeout = function () {
    return this;
  };
}

/** Return a promise, and the function that resolves it. */
export function deferred() {
  let resolve;
  const promise = new Promise((given) => (resolve = given));
  return { promise, resolve };
}
