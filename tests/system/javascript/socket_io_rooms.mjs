// Chats through two processes of examples/socket-io/server.mjs. test_socket_io.py copies this file beside that one.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { io } from "socket.io-client";
import { api, range, startProxy, until } from "./scenario_helpers.mjs";

async function startServer(url) {
  const env = { ...process.env, AYDER_URL: url };
  const child = spawn(process.execPath, ["server.mjs", "0"], { env, stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill("SIGKILL"));
  const [line] = await once(child.stdout, "data");
  return { child, url: String(line).trim() };
}

function join(server, room) {
  const socket = io(server.url, { query: { room }, forceNew: true, transports: ["websocket"] });
  const heard = [];
  socket.on("said", (message) => heard.push(message));
  return { socket, heard };
}

const count = async ({ socket }) => (await once(socket.emit("count"), "counted"))[0];

const diskFull = { status: 507, body: '{"error":"storage_full","message":"the disk is full"}' };
let isFull = false;
const proxy = await startProxy((url, pass) => (isFull && url.includes("/produce") ? diskFull : pass()));
const [one, two] = await Promise.all([proxy, process.env.AYDER_URL].map(startServer));
const members = [join(one, "tea"), join(two, "tea"), join(one, "coffee"), join(two, "coffee")];
const [ann, bob, cat, dan] = members;
for (const member of members) await until(async () => (await count(member)) === 2);

// A room's members get its messages once and in order, and nobody else gets them.
const messages = [...range(200), { picture: Buffer.from([0, 255]) }];
for (const message of messages) ann.socket.emit("say", message);
await until(() => ann.heard.length >= messages.length && bob.heard.length >= messages.length);
dan.socket.emit("say", "hello");
await until(() => cat.heard.length > 0 && dan.heard.length > 0);
assert.deepEqual(members.map(({ heard }) => heard.splice(0)), [messages, messages, ["hello"], ["hello"]]);

// A server that could not write goes on afterwards.
isFull = true;
ann.socket.emit("say", "only here");
await until(() => ann.heard.length > 0);
isFull = false;
ann.socket.emit("say", "everywhere");
await until(() => bob.heard.length > 0);
assert.deepEqual(bob.heard, ["everywhere"]);

assert.deepEqual((await api("GET", "/broker/groups")).groups, []);
for (const { socket } of members) socket.close();
for (const { child } of [one, two]) {
  child.kill();
  assert.deepEqual(await once(child, "exit"), [0, null]);
}
console.log("passed");
