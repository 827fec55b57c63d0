// Tests of pipelined calls against a scripted node. test_client.py runs each exported function in a process of its own.
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { setImmediate } from "node:timers/promises";
import { connect } from "ayder";
import { range, stopClock, until } from "./scenario_helpers.mjs";

const OFFER = "keep-alive, pipeline-16";

/** A node on loopback. A request's value is a number, which its response gives as the offset or version. */
class ScriptedNode {
  /** For each read of the node, its requests. */
  batches = [];
  sockets = [];
  connection = OFFER;
  /** Called with each batch. */
  handle = (batch) => batch.forEach((request) => request.respond());

  static async start(options = {}) {
    stopClock();
    Date.now = () => 0; // however long the machine stalls, no idle connection expires
    const node = new ScriptedNode();
    const server = net.createServer((socket) => node.#serve(socket));
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    node.client = connect({ ...options, urls: `127.0.0.1:${server.address().port}` });
    node.publish = (value, more) => node.client.publish("t", String(value), more).then(({ offset }) => Number(offset));
    return node;
  }

  /** Start a node whose client has `count` idle connections. */
  static async warm(count, options = {}) {
    const node = await ScriptedNode.start(options);
    await Promise.all(range(count).map((value) => node.publish(value)));
    node.batches = [];
    return node;
  }

  get sizes() {
    return this.batches.map((batch) => batch.length).sort((one, other) => other - one);
  }

  /** Respond to nothing until the test does. */
  hold() {
    const { handle } = this;
    this.handle = () => {};
    return () => (this.handle = handle);
  }

  #serve(socket) {
    this.sockets.push(socket.unref().setNoDelay().on("error", () => {}));
    let text = "";
    socket.on("data", (chunk) => {
      text += chunk.toString("latin1");
      const batch = [];
      for (let found; (found = /^(.*?content-length: (\d+).*?)\r\n\r\n/s.exec(text)); ) {
        const end = found[0].length + Number(found[2]);
        if (end > text.length) break;
        batch.push(this.#request(socket, found[1], text.slice(found[0].length, end)));
        text = text.slice(end);
      }
      if (batch.length === 0) return;
      this.batches.push(batch);
      this.handle(batch);
    });
  }

  #request(socket, head, body) {
    const value = parseInt(body) || 0;
    const encode = (status = 200, fields = { partition: 0, offset: value, cas: value, value: "" }) => {
      const json = JSON.stringify(fields);
      return `HTTP/1.1 ${status} X\r\nConnection: ${this.connection}\r\nContent-Length: ${json.length}\r\n\r\n${json}`;
    };
    const key = /idempotency-key: (.*)/.exec(head)?.[1];
    return { socket, head, value, key, encode, respond: (...parts) => socket.write(encode(...parts)) };
  }
}

const outcomeOf = (promise) => promise.catch((error) => `${error.code} ${error.outcome}`);
const publishAll = (node, count) => Promise.all(range(count).map((value) => outcomeOf(node.publish(value))));

export async function callsOfOneTurnShareAWriteUpToTheOfferedNumber() {
  const node = await ScriptedNode.warm(4);
  assert.deepEqual(await publishAll(node, 50), range(50));
  assert.deepEqual(node.sizes, [16, 16, 16, 2]);
  assert.equal(new Set(node.batches.flat().map(({ key }) => key)).size, 50);
  assert.equal(node.sockets.length, 4);

  node.connection = "keep-alive, pipeline-3";
  await publishAll(node, 64);
  node.batches = [];
  await publishAll(node, 7);
  assert.deepEqual(node.sizes, [3, 3, 1]);
}

export async function nothingIsPipelinedWithoutTheWholeOffer() {
  for (const connection of ["keep-alive", "pipeline-16", "keep-alive, pipeline-16, other"]) {
    const node = await ScriptedNode.start();
    node.connection = connection;
    for (let round = 0; round < 2; round++) await publishAll(node, 4);
    assert.deepEqual(node.sizes, Array(8).fill(1));
    assert.equal(node.sockets.length, 4);
  }
}

export async function anOfferCountsOnlyForItsConnectionAndUntilTheNextResponse() {
  const node = await ScriptedNode.warm(1);
  node.connection = "keep-alive";
  assert.deepEqual(await publishAll(node, 18), range(18));
  assert.deepEqual(node.sizes, [16, 1, 1]);
  node.batches = [];
  await publishAll(node, 3);
  assert.deepEqual(node.sizes, [1, 1, 1]);
}

export async function onlyCallsThatWaitForTheSameThingShareAConnection() {
  const node = await ScriptedNode.warm(14);
  const { client } = node;
  const kv = client.kv("n");
  const shared = [
    () => client.publish("t", "1"),
    () => client.publish("slow", "1", { headers: { Type: "a" } }),
    () => kv.put("k", "1"),
    () => kv.get("k"),
    () => kv.delete("k"),
  ];
  const alone = [
    () => kv.put("lock", "1", { cas: 1n, ttlMs: 1000 }),
    () => client.publish("t", "1".padEnd(9000)),
    () => kv.get("k".repeat(9000)),
    () => client.request("POST", "/broker/topics/t/produce", { body: "1" }),
  ];
  await Promise.all([...shared, ...alone, ...shared, ...alone].map((call) => call()));
  assert.deepEqual(node.sizes, [...Array(5).fill(2), ...Array(8).fill(1)]);
  for (const [first, second] of node.batches) if (second) assert.equal(first.head.split("\r")[0], second.head.split("\r")[0]);
}

export async function aCallDoesNotWaitBehindThoseOfAnEarlierTurn() {
  const node = await ScriptedNode.warm(2);
  const resume = node.hold();
  const slow = publishAll(node, 2);
  await until(() => node.batches.length === 1);
  resume();
  assert.equal(await node.publish(7), 7);
  node.batches[0].forEach((request) => request.respond());
  assert.deepEqual(await slow, [0, 1]);
}

export async function eachCallGetsItsOwnResponseHoweverTheBytesAreDivided() {
  const node = await ScriptedNode.warm(1);
  const responseTo = (request) => (request.value === 1 ? request.encode(422, { error: "bad" }) : request.encode());
  for (const step of [1, 2, 3, 5, 7, 71, 72, 73, 74, 75, 76, 113, 114, 115, 116, 117, 118, 119, 120, 121, 200]) {
    node.handle = async (batch) => {
      const text = batch.map(responseTo).join("");
      for (let start = 0; start < text.length; start += step) {
        batch[0].socket.write(text.slice(start, start + step));
        await setImmediate();
        await setImmediate();
      }
    };
    assert.deepEqual(await publishAll(node, 4), [0, "bad not_applied", 2, 3]);
  }
  assert.equal(node.sockets.length, 1);
}

export async function anAbortedCallLeavesTheOthersAndTheirConnection() {
  const node = await ScriptedNode.warm(1);
  node.hold();
  const early = new AbortController();
  const late = new AbortController();
  const signals = [early.signal, late.signal, undefined, undefined];
  const calls = signals.map((signal, value) => outcomeOf(node.publish(value, { signal })));
  early.abort();
  await until(() => node.batches.length === 1);
  assert.deepEqual(node.batches[0].map(({ value }) => value), [1, 2, 3]);
  late.abort();
  assert.deepEqual(await Promise.all(calls.slice(0, 2)), ["aborted not_applied", "aborted unknown"]);
  node.batches[0].forEach((request) => request.respond());
  assert.deepEqual(await Promise.all(calls.slice(2)), [2, 3]);
  assert.equal(node.batches.length, 1);
}

export async function aConnectionIsClosedOnceNoCallWantsItsResponses() {
  const node = await ScriptedNode.warm(1);
  const resume = node.hold();
  const stop = new AbortController();
  const calls = range(2).map((value) => outcomeOf(node.publish(value, { signal: stop.signal })));
  await until(() => node.batches.length === 1);
  stop.abort();
  await Promise.all([...calls, once(node.sockets[0].ref(), "close")]);
  resume();
  assert.equal(await node.publish(7), 7);
}

export async function eachCallHasItsOwnTimeoutWhichOtherResponsesDoNotExtend() {
  const node = await ScriptedNode.warm(1);
  const resume = node.hold();
  let now = 0;
  let timer;
  performance.now = () => now;
  net.Socket.prototype.setTimeout = function (delayMs) {
    timer = { socket: this, at: now + delayMs };
    return this;
  };
  const fire = () => {
    now = timer.at;
    timer.socket.emit("timeout");
  };
  const calls = [30_000, 30_000, 100, 30_000].map((timeoutMs, value) => outcomeOf(node.publish(value, { timeoutMs })));
  await until(() => node.batches.length === 1);
  now = 60;
  node.batches[0][0].respond();
  assert.equal(await calls[0], 0);
  fire();
  assert.equal(await calls[2], "no_response unknown");
  assert.equal(now, 100);
  assert.equal(node.batches.length, 1);

  resume();
  fire();
  assert.equal(now, 7060); // the node has been silent for seven seconds
  assert.deepEqual([await calls[1], await calls[3]], [1, 3]);
}

export async function unansweredCallsAreRepeatedWithTheirKeys() {
  const faults = [
    ({ socket }) => socket.end(),
    ({ socket, encode }) => socket.end(encode().slice(0, -3)),
    ({ socket }) => socket.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"),
    ({ socket }) => socket.write("x".repeat(200_000)),
  ];
  for (const fault of faults) {
    const node = await ScriptedNode.warm(1);
    const resume = node.hold();
    const results = publishAll(node, 4);
    await until(() => node.batches.length === 1);
    resume();
    const [first, ...others] = node.batches.pop();
    first.respond();
    fault(others[0]);
    assert.deepEqual(await results, range(4));
    assert.deepEqual(node.batches.flat().map(({ key }) => key).sort(), others.map(({ key }) => key).sort());
  }
}

export async function aWriteWhoseConnectionBrokeMayHaveHappened() {
  const node = await ScriptedNode.warm(1);
  node.handle = (batch) => (batch.length > 1 ? batch[0].socket.resetAndDestroy() : batch[0].respond(401, { error: "no" }));
  assert.deepEqual(await publishAll(node, 2), ["no unknown", "no unknown"]);
}

export async function aResponseThatNoCallAskedForIsNotGivenToTheNext() {
  for (const length of [-3, Infinity]) {
    const node = await ScriptedNode.warm(1);
    const resume = node.hold();
    node.handle = ([{ socket, encode }]) => socket.write(encode() + encode().slice(0, length));
    assert.equal(await node.publish(1), 1);
    resume();
    assert.equal(await node.publish(2), 2);
    assert.equal(node.sockets.length, 2);
  }
}

export async function theRetriesOfABurstOpenFewConnections() {
  const node = await ScriptedNode.warm(10);
  const resume = node.hold();
  const results = publishAll(node, 160);
  await until(() => node.batches.length === 10);
  node.connection = "keep-alive";
  resume();
  for (const socket of node.sockets.splice(0)) socket.destroy();
  assert.deepEqual(await results, range(160));
  assert.ok(node.sockets.length <= 32, `${node.sockets.length} connections`);
}

export async function maxInFlightCountsPipelinedCalls() {
  const node = await ScriptedNode.warm(5, { maxInFlight: 5 });
  assert.deepEqual(await publishAll(node, 20), range(20));
  assert.equal(node.sizes[0], 5);
}

export async function aThawedFunctionUsesNoPipelineFromBefore() {
  const node = await ScriptedNode.warm(1);
  await node.publish(0);
  assert.equal(node.sockets.length, 1);
  Date.now = () => 36_000;
  await node.publish(0);
  assert.equal(node.sockets.length, 2);
}

export async function anInvalidHeaderFailsOnlyItsCall() {
  const node = await ScriptedNode.warm(1);
  const others = publishAll(node, 2);
  await assert.rejects(node.publish(9, { idempotencyKey: "a\r\nb: c" }), TypeError);
  assert.deepEqual(await others, [0, 1]);
}

export async function aTracerThatWrapsRequestSeesEveryCall() {
  const { request } = http;
  let seen = 0;
  http.request = (...parameters) => ++seen && request(...parameters);
  await publishAll(await ScriptedNode.warm(1), 3);
  assert.equal(seen, 4);
}

export async function aTracerThatAddsAHeaderSeesEveryCall() {
  const { end } = http.ClientRequest.prototype;
  http.ClientRequest.prototype.end = function (body) {
    return end.call(this.setHeader("traceparent", "x"), body);
  };
  const node = await ScriptedNode.warm(1);
  await publishAll(node, 3);
  assert.deepEqual(node.batches.flat().map(({ head }) => head.includes("traceparent")), [true, true, true]);
}
