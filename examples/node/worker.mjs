// Processes the jobs of a queue one at a time, until SIGINT or SIGTERM.
import { setTimeout as sleep } from "node:timers/promises";
import { AyderError, pause, post } from "./ayder.mjs";

if (process.argv.length !== 4) {
  console.error("usage: node worker.mjs TOPIC GROUP");
  process.exit(2);
}
const queue = `/broker/queue/${process.argv.slice(2).map(encodeURIComponent).join("/")}`;
const leaseMs = Number(process.env.LEASE_MS || 30_000);

/**
 * Replace this with your own work. It must not block the event loop, or the lease cannot be extended.
 * @param {Buffer} value
 * @param {AbortSignal} signal aborted if the lease is lost
 */
async function handle(value, signal) {
  if (!value.length) throw new Error("the job is empty");
  await sleep(Number(process.env.WORK_MS || 0), null, { signal });
  process.stdout.write(Buffer.concat([value, Buffer.from("\n")]));
}

/**
 * Extends a lease until `job` is aborted, and aborts it if the lease cannot be extended.
 * @param {string} receipt
 * @param {AbortController} job
 */
async function keepLease(receipt, job) {
  try {
    while (await pause(leaseMs / 3, job.signal)) {
      await post(`${queue}/extend`, {}, JSON.stringify({ receipts: [receipt], lease_ms: leaseMs }), job.signal);
    }
  } catch (error) {
    job.abort(error);
  }
}

/**
 * Ends a delivery. A failure is only logged: either an earlier attempt succeeded, or the job will be redelivered.
 * @param {"ack" | "nack" | "release"} action
 * @param {string} receipt
 * @param {string} [reason]
 */
async function settle(action, receipt, reason) {
  const body = JSON.stringify({ receipts: [receipt], reason });
  await post(`${queue}/${action}`, {}, body).catch((error) => console.error(`${action}: ${error.message}`));
}

/** @param {{receipt: string, value_b64: string}} message */
async function run({ receipt, value_b64 }) {
  console.error("job started");
  const job = new AbortController();
  const extending = keepLease(receipt, job);
  try {
    await handle(Buffer.from(value_b64, "base64"), job.signal);
    await settle("ack", receipt);
  } catch (error) {
    const reason = String(job.signal.reason ?? error);
    console.error(`job failed: ${reason}`);
    await settle("nack", receipt, [...reason].slice(0, 1024).join(""));
  }
  job.abort();
  await extending;
}

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.on(name, () => (stop.signal.aborted ? process.exit(1) : stop.abort()));

// The poll is short and is never interrupted, because its response may already hold a leased job.
const query = { limit: "1", wait_ms: "1000", lease_ms: String(leaseMs), encoding: "b64" };
while (!stop.signal.aborted) {
  try {
    const { messages } = await post(`${queue}/receive`, query, "", stop.signal);
    for (const message of messages) await (stop.signal.aborted ? settle("release", message.receipt) : run(message));
  } catch (error) {
    if (!(error instanceof AyderError)) throw error;
    console.error(`receive: ${error.message}`);
    if (!error.temporary) process.exit(1);
    await pause(error.retryAfterMs, stop.signal);
  }
}
