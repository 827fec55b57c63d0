// A consumer that shares and retries: `node retrying_member.mjs KIND LEDGER`. test_failing_records.py has its rules.
import { randomUUID } from "node:crypto";
import { appendFileSync, existsSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { PermanentError, connect } from "ayder";

const [kind, ledger] = process.argv.slice(2);
const directory = dirname(ledger);
const database = connect({ timeoutMs: 1000 });
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

function note(name, records) {
  const lines = records.map(({ partition, offset }) => `${process.pid} ${partition} ${offset}\n`);
  appendFileSync(`${directory}/${name}`, lines.join(""));
}

async function misbehave(records) {
  const find = (value) => records.find((record) => record.text() === value);
  if (existsSync(`${directory}/outage`)) {
    note("failures", records);
    throw new Error("the database is down");
  }
  if (find("poison")) throw new PermanentError("this record is poison");
  if (find("hang")) {
    note("hangs", records);
    await new Promise(() => {});
  }
  const late = find("late");
  if (late) {
    const [firstCall, secondCall] = ["first", "second"].map((name) => `${directory}/${name}-${late.partition}-${late.offset}`);
    writeFileSync(existsSync(firstCall) ? secondCall : firstCall, "");
    if (existsSync(secondCall)) await sleep(500);
    while (!existsSync(secondCall)) await sleep(50);
  }
}

async function handle(records) {
  await misbehave(records);
  note("ledger", records);
  for (const partition of new Set(records.map((record) => record.partition))) {
    const own = records.filter((record) => record.partition === partition);
    const count = own.filter((record) => record.text() !== "note").length;
    if (count === 0) continue;
    const entry = await database.kv("counts").get(`${partition}`);
    const { topic, offset, member } = own.at(-1);
    const operations = [
      { put: { namespace: "counts", key: `${partition}`, value: `${entry.json() + count}` } },
      { commit: { topic, group: "ledger", partition, offset, member } },
    ];
    await database.request("POST", "/broker/transaction", { body: { operations }, idempotencyKey: randomUUID() });
  }
}

const retries = { deadLetter: "dead", maxAttempts: Infinity, backoffMs: [100], handlerTimeoutMs: 3000 };
const options = { ...retries, commitIntervalMs: 1000, signal: stop.signal };
if (kind === "javascript-batches") {
  await connect().consumeBatches("events", "ledger", handle, { size: 20, maxWaitMs: 300, ...options });
} else {
  await connect().consume("events", "ledger", (record) => handle([record]), options);
}
