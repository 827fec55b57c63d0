// A consumer that shares: `node sharing_member.mjs KIND LEDGER PAUSE_FILE`. sharing.py describes its work.
import { randomUUID } from "node:crypto";
import { appendFileSync, existsSync, unlinkSync } from "node:fs";
import { connect } from "ayder";

const [ledger, pauseFile] = process.argv.slice(3);
const bus = connect();
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

async function handle(record) {
  const { topic, partition, offset, member } = record;
  appendFileSync(ledger, `${process.pid} ${partition} ${offset}\n`);
  if (record.text() !== "count") return;

  const entry = await bus.kv("counts").get(`${partition}`);
  if (existsSync(pauseFile)) {
    unlinkSync(pauseFile);
    process.kill(process.pid, "SIGSTOP");
  }
  const operations = [
    { put: { namespace: "counts", key: `${partition}`, value: `${entry.json() + 1}` } },
    { commit: { topic, group: "ledger", partition, offset, member } },
  ];
  await bus.request("POST", "/broker/transaction", { body: { operations }, idempotencyKey: randomUUID() });
}

await bus.consume("events", "ledger", handle, { commitIntervalMs: 1000, signal: stop.signal });
