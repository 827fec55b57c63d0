// Carries out the calls of clients.py:JavaScript. Each line of input is one call, and each line of output its result.
import { createInterface } from "node:readline";
import { connect } from "ayder";

const bus = connect();

/** Run a consumer or a worker until it has handled `count` records, and return their values. */
async function collect(count, run) {
  const stop = new AbortController();
  const values = [];
  await run((record) => values.push(record.text()) === count && stop.abort(), stop.signal);
  return values;
}

const calls = {
  api: async (method, path, body) => (await bus.request(method, path, { body: body ?? undefined })).text(),
  send: async (topic, value, options) => void (await bus.publish(topic, value, options)),
  sendBatch: async (topic, values) => void (await bus.publishBatch(topic, values.map((value) => ({ value })))),
  async read(topics, options) {
    const values = [];
    for await (const record of bus.read(topics, options)) values.push(record.text());
    return values;
  },
  consume: (topics, group, count, options) =>
    collect(count, (handle, signal) => bus.consume(topics, group, handle, { ...options, signal })),
  work: (topic, group, options) => collect(1, (handle, signal) => bus.work(topic, group, handle, { ...options, signal })),
  put: async (namespace, key, value, options) => void (await bus.kv(namespace).put(key, value, options)),
  get: async (namespace, key) => (await bus.kv(namespace).get(key)).text(),
};

process.on("warning", (warning) => {
  throw warning; // such as that of a timer that overflows
});
for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...args] = JSON.parse(line);
  const outcome = await calls[name](...args).then((result) => ({ result }), (error) => ({ error: error.stack }));
  console.log(JSON.stringify(outcome));
}
