// Reads the cases of test_failures.py, sends each through the client to a scripted server, and prints the results.
// The sockets are real, but time is virtual: it passes only in the client's pauses, and when the script says "silent".
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { json } from "node:stream/consumers";
import { connect } from "ayder";

let now = 0;
performance.now = () => now;
globalThis.setTimeout = (callback, delayMs) => {
  now += delayMs;
  setImmediate(callback);
};
net.Socket.prototype.setTimeout = function (timeoutMs) {
  this.timeoutMs = timeoutMs;
  return this;
};

/** The script's remaining steps, of which the last repeats, and the current attempt. */
let script, step, request, attempts;

const server = http.createServer(async (incoming, response) => {
  const body = Buffer.concat(await incoming.toArray());
  attempts.at(-1).request = [incoming.method, incoming.url, incoming.headers["idempotency-key"], body.toString()].join(" ");
  if (step === "reset") {
    incoming.socket.destroy();
  } else if (step === "cut") {
    response.writeHead(200, { "content-length": 100 }).write("{", () => incoming.socket.destroy());
  } else if (step === "silent") {
    now += request.socket.timeoutMs;
    request.socket.emit("timeout");
  } else {
    response.writeHead(step.status, step.headers).end(step.body);
  }
});
await once(server.listen(0, "127.0.0.1"), "listening");

const send = http.request;
http.request = (node, options) => {
  step = script.length > 1 ? script.shift() : script[0];
  attempts.push({ node });
  const refuse = (_name, _options, callback) => setImmediate(callback, new Error("refused"));
  const target = step === "refused" ? { hostname: "refusing", lookup: refuse } : { hostname: "127.0.0.1" };
  request = send(node, { ...options, ...target, port: server.address().port });
  return request;
};

const CALLS = {
  read: (client) => client.kv("n").get("k"),
  write: (client) => client.publish("t", "value"),
  delete: (client) => client.kv("n").delete("k"),
  "delete if": (client) => client.kv("n").delete("k", { cas: 7n }),
  "delete with key": (client) => client.kv("n").delete("k", { idempotencyKey: "mine" }),
  once: (client) => client.request("POST", "/x", { body: "value" }),
};

const results = [];
for (const { kind, steps, urls, timeoutMs } of await json(process.stdin)) {
  script = steps;
  attempts = [];
  now = 0;
  const failed = ({ outcome, status, temporary }) => ({ outcome, status, temporary });
  const result = await CALLS[kind](connect({ urls, timeoutMs })).then(() => ({ outcome: "done" }), failed);
  results.push({ ...result, attempts, elapsedMs: now });
}
console.log(JSON.stringify(results));
server.closeAllConnections();
server.close();
