// Scenarios for `work` with `start: "latest"`. They also run against a node of the previous release.
import assert from "node:assert/strict";
import { api, client, create, fill, signal, stop, throughProxy, topic, until, warnings, wasWarned } from "./scenario_helpers.mjs";

const QUEUE = `/broker/queue/${topic}/g`;

/** Start a worker, and stop it when it first asks for a job. */
async function startAndStop() {
  const done = new AbortController();
  const empty = { status: 200, body: '{"messages":[]}' };
  const via = await throughProxy((url, pass) => (url.includes("/receive") ? (done.abort(), empty) : pass()));
  await via.work(topic, "g", assert.fail, { start: "latest", signal: done.signal });
}

/** Return the values that a new worker gets, up to `last`. */
async function jobsUntil(last) {
  const done = new AbortController();
  const values = [];
  const handle = (job) => values.push(job.json()) && job.json() === last && done.abort();
  await client.work(topic, "g", handle, { start: "latest", signal: done.signal });
  return values;
}

export async function onlyTheFirstStartSkipsRecords() {
  await create(topic, 2);
  await client.publishBatch(topic, [0, 1].map((partition) => ({ value: "old", partition })));
  await startAndStop();
  await fill([1, 2]);
  assert.deepEqual(await jobsUntil(2), [1, 2]);
  await client.publish(topic, 3, { partition: 1 });
  assert.deepEqual(await jobsUntil(3), [3]);
  assert.deepEqual(warnings, []);
}

export async function aQueueThatWasOnlyConfiguredIsNew() {
  await fill(["old"]);
  await api("PATCH", QUEUE, { order: "key" });
  await startAndStop();
  await fill([1]);
  assert.deepEqual(await jobsUntil(1), [1]);
}

export async function aRestartSkipsNothingInATopicThatWasEmpty() {
  await create();
  await startAndStop();
  await fill([1]);
  assert.deepEqual(await jobsUntil(1), [1]);
}

export async function aRestartSkipsNothingInATopicThatWasMissing() {
  const first = startAndStop();
  await until(() => wasWarned("still trying"));
  await fill([1]);
  await first;
  await startAndStop();
  await fill([2]);
  assert.deepEqual(await jobsUntil(2), [1, 2]);
}

export async function anotherWorkerLeavesLeasesAndRetriesAlone() {
  await create();
  await startAndStop();
  await fill([1, 2, 3]);
  const [first, second] = (await api("POST", `${QUEUE}/receive?limit=2&lease_ms=600000`)).messages;
  await startAndStop();
  await api("POST", `${QUEUE}/ack`, { receipts: [first.receipt] });
  await api("POST", `${QUEUE}/nack`, { receipts: [second.receipt], delay_ms: 600_000 });
  assert.deepEqual(await jobsUntil(3), [3]);
  assert.equal((await api("GET", QUEUE)).delayed, 1);
}

export async function aStopEndsTheWaitForTheTopic() {
  const working = client.work(topic, "g", assert.fail, { start: "latest", signal });
  await until(() => wasWarned("still trying"));
  stop.abort();
  await working;
}

export async function badArgumentsCommitNothing() {
  await fill([1]);
  await assert.rejects(client.work(topic, "g", assert.fail, { start: "tail:1" }), /earliest/);
  await assert.rejects(client.work(`${topic}*`, "g", assert.fail, { start: "latest" }), /single topic/);
  assert.equal((await api("POST", `${QUEUE}/receive`)).messages.length, 1);
}
