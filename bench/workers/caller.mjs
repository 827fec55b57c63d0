// The JavaScript twin of caller.py, with ayder's client or nats.js. BENCH_CLIENT is the path of the release's ayder.js.
import { writeSync } from "node:fs";
import { createRequire } from "node:module";

const VALUE = "x".repeat(100);
const KEYS = 64;
const WARM_UP_SHARE = 1.5; // long enough for the JIT compiler

const [mode, url, name] = process.argv.slice(2);
const [tasks, seconds] = process.argv.slice(5).map(Number);

async function ayderCalls() {
  const { connect } = await import(process.env.BENCH_CLIENT);
  const client = connect({ urls: url, token: "dev" });
  return {
    send: () => client.publish(name, VALUE),
    headers: (key) => client.publish(name, VALUE, { key, headers: { type: "created" } }),
  };
}

async function natsCalls() {
  const require = createRequire(import.meta.url); // unlike `import`, it searches NODE_PATH
  const { connect, headers } = require("@nats-io/transport-node");
  const stream = require("@nats-io/jetstream").jetstream(await connect({ servers: url }));
  function withHeader(key) {
    const own = headers();
    own.set("type", "created");
    return stream.publish(`${name}.${key}`, VALUE, { headers: own });
  }
  return { send: () => stream.publish(`${name}.a`, VALUE), headers: withHeader };
}

/** Returns how many calls were made. */
async function inLoops(call, durationS) {
  const until = performance.now() + 1000 * durationS;
  let count = 0;
  async function loop() {
    while (performance.now() < until) await call(`k${count++ % KEYS}`);
  }
  await Promise.all(Array.from({ length: tasks }, loop));
  return count;
}

const call = (await (url.startsWith("nats:") ? natsCalls() : ayderCalls()))[mode];
const warmUp = await inLoops(call, WARM_UP_SHARE * seconds);
const began = performance.now();
const cpuBegan = process.cpuUsage();
const count = await inLoops(call, seconds);
const { user, system } = process.cpuUsage(cpuBegan);
writeSync(1, `${(1000 * count) / (performance.now() - began)} ${(user + system) / count} ${warmUp + count}\n`);
process.exit(0);
