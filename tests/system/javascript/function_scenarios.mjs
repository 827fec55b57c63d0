// Tests of the client in short-lived functions. test_client.py runs each exported function in a process of its own.
import assert from "node:assert/strict";
import crypto from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { syncBuiltinESMExports } from "node:module";
import { setImmediate } from "node:timers/promises";

/** Start a server. Its `freeze` has the effects of a long pause of this process: no timer runs, and the connections are closed. */
async function listen(respond) {
  const sockets = [];
  const server = http.createServer(respond).on("connection", (socket) => sockets.push(socket.unref()));
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  let now = 0;
  Date.now = () => now;
  const freeze = () => {
    now += 36_000;
    for (const socket of sockets) socket.destroy();
  };
  const { connect } = await import("ayder");
  const client = connect({ urls: `127.0.0.1:${server.address().port}` });
  return { sockets, freeze, acknowledge: () => client.request("POST", "/broker/queue/t/g/ack", { body: { receipts: ["r"] } }) };
}

export async function aThawedFunctionUsesNoConnectionFromBefore() {
  const { sockets, freeze, acknowledge } = await listen((_request, response) => response.end("{}"));
  for (let round = 0; round < 2; round++) {
    await Promise.all([acknowledge(), acknowledge(), acknowledge()]);
    await setImmediate();
  }
  assert.equal(sockets.length, 3);
  freeze();
  await Promise.all([acknowledge(), acknowledge()]);
  assert.equal(sockets.length, 5);
}

export async function aResponseThatArrivedDuringAFreezeDoesNotMakeItsConnectionFresh() {
  let isFirst = true;
  const { sockets, acknowledge } = await listen((_request, response) => {
    if (isFirst) Date.now = () => 36_000;
    isFirst = false;
    response.end("{}");
  });
  await acknowledge();
  await setImmediate();
  await acknowledge();
  assert.equal(sockets.length, 2);
}

export async function theClientKeepsToTheLimitsOfWorkerd() {
  Object.defineProperty(globalThis, "navigator", { value: { userAgent: "Cloudflare-Workers" } });
  const { randomUUID } = crypto;
  crypto.randomUUID = () => assert.fail("a random value was made while the module loaded");
  syncBuiltinESMExports();
  const { acknowledge } = await listen((request) => request.socket.destroy());
  crypto.randomUUID = randomUUID;
  syncBuiltinESMExports();

  const send = http.request;
  http.request = (node, options) => {
    assert.ok(!("maxHeaderSize" in options));
    const request = send(node, options);
    request.on = (event, listener) => (event === "socket" ? request : request.addListener(event, listener));
    return request;
  };
  await assert.rejects(acknowledge(), { outcome: "unknown" });
}
