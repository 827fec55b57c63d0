// Makes concurrent calls until its input ends, and then checks each outcome against what the nodes have stored.
// For each line of input, it prints a line once enough further calls have been pipelined and have succeeded.
// With CUT_SEED, the calls go through a relay for each node, which cuts connections at random bytes, in either direction.
import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import net from "node:net";
import { createInterface } from "node:readline";
import { setImmediate } from "node:timers/promises";
import { connect } from "ayder";
import { PATIENT, client as checker, create, range, topic, until } from "./scenario_helpers.mjs";

const CALLS_PER_STEP = 200;
const HANG_MS = 120_000;
const { AYDER_URL, CUT_SEED } = process.env;
const counts = { pipelined: 0, succeeded: 0, cuts: 0 };
let isStopping = false;

// A proxy on loopback has the name of its certificate.
const { lookup } = dns;
dns.lookup = (_name, ...more) => lookup("127.0.0.1", ...more);

const { write } = net.Socket.prototype;
net.Socket.prototype.write = function (data, ...more) {
  const requests = typeof data === "string" ? data.split(" HTTP/1.1\r\n").length - 1 : 0;
  if (requests > 1) counts.pipelined += requests;
  return write.call(this, data, ...more);
};

/** Return the port of a new relay to a node. */
async function startRelay(url) {
  let seed = Number(CUT_SEED);
  const random = () => (seed = (seed * 48_271) % 0x7fff_ffff) / 0x7fff_ffff;
  const pass = (from, to) => {
    from.unref().setNoDelay().on("error", () => {}).on("close", () => to.end());
    from.on("data", (chunk) => {
      if (isStopping || random() > 0.1 || chunk.length < 250) return to.write(chunk);
      counts.cuts += 1;
      to.end(chunk.subarray(0, Math.floor(random() * chunk.length)));
      from.destroy();
    });
  };
  const server = net.createServer((near) => {
    const far = net.connect(Number(url.port), url.hostname);
    pass(near, far);
    pass(far, near);
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return server.address().port;
}

// The client keeps the nodes' own addresses, so that it finds a new leader. A follower would pipeline nothing.
const relayPorts = new Map();
if (CUT_SEED) {
  for (const url of AYDER_URL.split(",").map((text) => new URL(text))) relayPorts.set(Number(url.port), await startRelay(url));
  for (const { prototype } of [http.Agent, https.Agent]) {
    const { createConnection } = prototype;
    prototype.createConnection = function (options, ...more) {
      return createConnection.call(this, { ...options, port: relayPorts.get(Number(options.port)) }, ...more);
    };
  }
}

const client = connect(PATIENT);
const kv = client.kv(topic);
/** For each record, its receipt or error. */
const ledger = new Map();

const headersOf = (number) => (number % 3 ? undefined : { type: `t${number}` });

async function publish(number) {
  const options = { key: `k${number % 5}`, headers: headersOf(number) };
  const stop = new AbortController();
  const isImpatient = number % 23 === 0;
  const call = client.publish(topic, number, { ...options, signal: stop.signal });
  const outcome = call.catch((error) => (isImpatient && error.code === "aborted" ? error : Promise.reject(error)));
  if (isImpatient && number % 2) await setImmediate(); // it is then aborted after its batch was written
  if (isImpatient) stop.abort();
  ledger.set(number, await outcome);
}

/** If a retry were applied again, its condition would fail. */
async function putAndGet(number) {
  const cas = await kv.put(`k${number}`, number, { cas: 0n });
  const entry = await kv.get(`k${number}`);
  assert.deepEqual([entry.json(), entry.cas], [number, cas]);
}

let next = 0;
async function repeat(call) {
  while (!isStopping) {
    await call(next++);
    counts.succeeded += 1;
  }
}

await create(topic, 3);
const callers = Promise.all(range(48).map((index) => repeat(index % 4 ? publish : putAndGet)));
for await (const line of createInterface({ input: process.stdin })) {
  const before = { ...counts };
  const hasRisen = (name) => counts[name] >= before[name] + (name === "cuts" ? 10 : CALLS_PER_STEP);
  const haveAllRisen = () => line.split(" ").every(hasRisen);
  const hangsAt = performance.now() + HANG_MS;
  await until(() => haveAllRisen() || performance.now() > hangsAt);
  assert.ok(haveAllRisen(), `the counts went only from ${JSON.stringify(before)} to ${JSON.stringify(counts)}`);
  console.log(line);
}
isStopping = true;
await callers;

const stored = new Map();
for await (const record of checker.read(topic)) {
  const number = record.json();
  assert.ok(!stored.has(number), `${number} was stored twice`);
  assert.deepEqual([record.key, record.headers], [`k${number % 5}`, headersOf(number) ?? {}]);
  stored.set(number, [record.partition, record.offset]);
}
for (const [number, { outcome, partition, offset }] of ledger) {
  if (outcome !== "unknown") assert.deepEqual(stored.get(number), outcome ? undefined : [partition, offset], `record ${number}`);
}
console.log(JSON.stringify(counts));
