// The services of a shop: `node shop.mjs SERVICE`. Each prints the events that it handles, until SIGINT or SIGTERM.
//
// The file outbox.ndjson stands for a table that the shop writes in the same transaction as its orders. A row looks like
// {"id":1,"topic":"orders.events","order":"A17","type":"placed"}. Each service names the scopes that its token needs.
import { readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "ayder";

const bus = connect({ timeoutMs: 100_000 });
const stop = new AbortController();
const { signal } = stop;
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());

/** @param {import("ayder").StoredRecord} record */
function print(record) {
  console.log(`${record.topic} ${record.key} ${record.json().id}`);
}

/** @type {Record<string, () => Promise<void>>} */
const services = {
  // produce:orders.* kv:shop
  async relay() {
    const state = bus.kv("shop");
    let published = (await state.get("published"))?.json() ?? 0;
    while (!signal.aborted) {
      const lines = (await readFile("outbox.ndjson", "utf8")).split("\n").slice(published, -1);
      for (const line of lines.slice(0, 100)) {
        const { topic, ...event } = JSON.parse(line);
        // After a crash, some rows are published again. Their idempotency keys keep them from being stored twice.
        await bus.publish(topic, event, { key: event.order, idempotencyKey: `outbox-${event.id}` });
        published += 1;
      }
      if (lines.length > 0) await state.put("published", published);
      else await sleep(100);
    }
  },

  // consume:orders.*
  audit: () => bus.consume("orders.*", "audit", print, { signal }),

  // consume:orders.*
  replay: () => bus.consume("orders.*", `replay-${Date.now()}`, print, { start: "earliest", signal }),

  // consume:orders.events produce:dead.billing
  billing() {
    /** @param {import("ayder").Job} job */
    async function charge(job) {
      await sleep(20, null, { signal: job.signal }); // stands for a request to a payment provider
      print(job);
    }
    const leaseMs = Number(process.env.LEASE_MS || 30_000);
    const settings = { deadLetter: "dead.billing", maxAttempts: 20 };
    return bus.work("orders.events", "billing", charge, { concurrency: 4, order: "key", ...settings, leaseMs, signal });
  },
};

const service = process.argv[2];
if (!Object.hasOwn(services, service)) {
  console.error(`usage: node shop.mjs ${Object.keys(services).join("|")}`);
  process.exit(2);
}
await services[service]();
