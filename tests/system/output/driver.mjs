// Carries out a plan with the JavaScript client, until standard input ends. plans.py explains plans, and ledger.py the events.
import { AsyncResource } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { existsSync, openSync, readFileSync, writeFileSync, writeSync } from "node:fs";
import process from "node:process";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { AyderError, connect } from "ayder";

const directory = process.env.PLAN_DIRECTORY;
const plan = JSON.parse(readFileSync(`${directory}/plan.json`, "utf8"));
const ledger = openSync(`${directory}/ledger`, "a");
const TOO_LONG_KEY = "k".repeat(5000);

const toMs = (seconds) => (seconds == null ? undefined : seconds * 1000);
const defined = (options) => Object.fromEntries(Object.entries(options).filter(([, value]) => value !== undefined));
const newClient = (urls, timeout) => connect(defined({ urls, token: "dev", timeoutMs: toMs(timeout) }));
const inputs = newClient(plan.urls, plan.timeout);
const direct = newClient(plan.urls, plan.timeout);
const proxied = newClient(plan.proxy, plan.proxied_timeout);
const stop = new AbortController();
const callsOfRecord = new Map();
const outsideCalls = AsyncResource.bind((action) => action());
let lastNumber = 0;

class PlannedError extends Error {}

function note(event, fields) {
  writeSync(ledger, `${JSON.stringify({ event, process: process.pid, ...fields })}\n`);
}

function newId() {
  return `${process.pid}-${++lastNumber}`;
}

function newProducer(name) {
  const traits = plan.producers[name];
  return (traits.proxied ? proxied : direct).producer(plan.output, { holdsCommits: traits.holds_commits });
}

const sharedNames = Object.keys(plan.producers).filter((name) => plan.producers[name].shared);
const shared = new Map(sharedNames.map((name) => [name, { producer: newProducer(name), id: name }]));

/** A call or a visitor. Its methods are the steps. One that need not wait returns no promise, so the next follows at once. */
class Sender {
  id = newId();
  producers = new Map(shared);
  onResume = () => {};

  producer(name) {
    if (!this.producers.has(name)) this.producers.set(name, { producer: newProducer(name), id: newId() });
    return this.producers.get(name);
  }

  async perform(steps) {
    for (const step of steps) {
      try {
        const pending = this[step.do](step);
        if (pending) await pending;
      } catch (error) {
        if (!(error instanceof AyderError && step.catch)) throw error;
      }
    }
  }

  async noteResult(promise) {
    try {
      await promise;
    } catch (error) {
      note("error", { sender: this.id, code: error.code });
      throw error;
    }
    note("ok", { sender: this.id });
  }

  send({ producer: name, rejected, awaited }) {
    const { producer, id } = this.producer(name);
    const record = newId();
    note("send", { sender: this.id, producer: id, name, record, rejected, awaited });
    const stored = producer.send(record, { key: rejected ? TOO_LONG_KEY : "k" });
    return awaited ? this.noteResult(stored) : note("ok", { sender: this.id });
  }

  flush(step) {
    const { producer, id } = this.producer(step.producer);
    note("flush", { sender: this.id, producer: id });
    return this.noteResult(producer.flush());
  }

  in_context({ steps }) {
    return nextTurn().then(() => this.perform(steps));
  }

  visit({ steps }) {
    return new Promise((resolve) => {
      const visitor = new Sender();
      visitor.onResume = resolve;
      outsideCalls(() => visitor.perform(steps).then(resolve));
    });
  }

  resume() {
    this.onResume();
  }

  sleep({ seconds }) {
    return sleep(toMs(seconds));
  }

  async wait({ name }) {
    while (!existsSync(`${directory}/${name}`)) await sleep(100);
  }

  raise() {
    throw new PlannedError();
  }

  outage({ fault }) {
    writeFileSync(`${directory}/outage.${fault}`, "");
  }

  kill({ seconds }) {
    if (existsSync(`${directory}/killed`)) return;
    writeFileSync(`${directory}/killed`, "");
    sleep(toMs(seconds)).then(() => {
      note("kill");
      process.kill(process.pid, "SIGKILL");
    });
  }
}

/** Run the inputs' scripts. `operations` acknowledge or commit them in a transaction. */
async function call(run, valuesAndAttempts, operations) {
  const sender = new Sender();
  note("begin", { sender: sender.id, run, driver: process.pid, inputs: valuesAndAttempts.map(([value]) => value.name) });
  try {
    for (const [value, attempt] of valuesAndAttempts) await sender.perform(value.scripts.slice(0, attempt).at(-1));
  } catch (error) {
    if (error instanceof PlannedError) note("end", { sender: sender.id, outcome: "planned error" });
    else if (error instanceof AyderError) note("end", { sender: sender.id, outcome: "error" });
    else note("crash", { error: error.stack });
    throw error;
  }
  note("end", { sender: sender.id, outcome: "returned" });

  const [[{ transaction }]] = valuesAndAttempts;
  if (!transaction) return;
  note("transaction", { sender: sender.id });
  try {
    await inputs.request("POST", "/broker/transaction", { body: { operations }, idempotencyKey: randomUUID() });
  } catch (error) {
    if (transaction === "uncaught" || error.status === 409) throw error; // a consumer must learn that it has lost the partition
  }
}

function handleJob(run, group, job) {
  return call(run, [[job.json(), job.attempt]], [{ ack: { topic: job.topic, group, receipts: [job.receipt] } }]);
}

function handleRecords(run, group, records) {
  const values = records.map((record) => record.json());
  for (const { name } of values) callsOfRecord.set(name, (callsOfRecord.get(name) ?? 0) + 1);
  const lastRecords = [...new Map(records.map((record) => [record.partition, record])).values()];
  const commitOf = ({ topic, partition, offset, member }) => ({ commit: { topic, group, partition, offset, member } });
  return call(run, values.map((value) => [value, callsOfRecord.get(value.name)]), lastRecords.map(commitOf));
}

function runOnce({ kind, topic, options, retries }, run) {
  const { signal } = stop;
  if (kind === "run") {
    const settings = defined({ concurrency: options.concurrency, leaseMs: toMs(options.lease), signal });
    return inputs.work(topic, topic, (job) => handleJob(run, topic, job), settings);
  }
  const settings = defined({
    commitIntervalMs: toMs(options.commit_interval),
    size: options.size,
    maxWaitMs: toMs(options.max_wait),
    deadLetter: retries ? `${topic}.dead` : undefined,
    maxAttempts: retries?.max_attempts,
    backoffMs: retries?.backoff?.map(toMs),
    signal,
  });
  if (kind === "consume") return inputs.consume(topic, topic, (record) => handleRecords(run, topic, [record]), settings);
  return inputs.consumeBatches(topic, topic, (records) => handleRecords(run, topic, records), settings);
}

async function supervise([name, runner]) {
  while (!stop.signal.aborted) {
    const run = newId();
    const reason = await runOnce(runner, run).then(() => "it returned", String);
    if (!stop.signal.aborted) note("exit", { runner: name, run, reason });
  }
}

/** Note when this process or the node has been paused for so long that a lease may have run out. */
async function watchForStalls() {
  const node = newClient(plan.urls, plan.timeout);
  let last = performance.now();
  while (!stop.signal.aborted) {
    await sleep(500);
    await node.request("GET", "/health");
    const now = performance.now();
    if (now - last > toMs(plan.stall_s)) note("stall");
    last = now;
  }
}

process.stdin.on("end", () => stop.abort()).resume();
await Promise.all([...Object.entries(plan.runners).map(supervise), plan.stall_s && watchForStalls()]);
