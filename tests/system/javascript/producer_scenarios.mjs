// Tests of producers, alone and in handlers. test_client.py runs each exported function in a process of its own.
import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { setImmediate } from "node:timers/promises";
import { api, client, create, deferred, fill, range, signal, stop, throughProxy } from "./scenario_helpers.mjs";
import { topic, until, valuesIn, warnings, wasWarned } from "./scenario_helpers.mjs";
import { NEVER_MS, Running, commitInTransaction, intercepting, members, refusal, unread } from "./sharing_helpers.mjs";

const output = `${topic}.out`;
const queue = `/broker/queue/${topic}/g`;
/** The node rejects a record with these fields. */
const BAD = { headers: { "": "x" } };
const work = (handle, options, via = client) => via.work(topic, "g", handle, { leaseMs: NEVER_MS, signal, ...options });
const jobs = async () => (await api("GET", `${queue}/jobs`)).jobs.map((job) => [job.preview, job.state, job.attempt]);
/** Calls a function outside any handler's context, as a shared queue does. */
const loosely = AsyncResource.bind((call) => call());
await create(output);

/** Return a producer whose requests wait until `letStore` is called. */
async function stalledProducer(options) {
  const { promise: mayStore, resolve: letStore } = deferred();
  const stalled = await throughProxy((_url, pass) => mayStore.then(() => pass()));
  return { producer: stalled.producer(output, options), letStore };
}

// -- Outside handlers --------------------------------------------------------------------------------------------------------

export async function recordsAreStoredOnceAndInOrderAlthoughResponsesAreLost() {
  let requests = 0;
  const lossy = await throughProxy((_url, pass) => pass().then((reply) => ++requests % 2 === 0 && reply));
  const producer = lossy.producer(output);
  for (const value of range(12_000)) {
    producer.send(value);
    if (value % 5500 === 0) await setImmediate();
  }
  await producer.flush();
  assert.deepEqual(await valuesIn(output), range(12_000));
  assert.ok(requests <= 10, `${requests} requests`);
}

export async function onlyTheCallsWithBadRecordsFail() {
  const producer = client.producer(output);
  const badFields = { 7: BAD, 8: { partition: 5 }, 100: { misspelt: 1 }, 299: BAD };
  const results = await Promise.allSettled(range(300).map((value) => producer.send(value, badFields[value])));
  const failed = range(300).filter((value) => results[value].status === "rejected");
  assert.deepEqual(failed, [7, 8, 100, 299]);
  assert.equal(results[7].reason.outcome, "not_applied");
  await producer.flush();
  assert.deepEqual(await valuesIn(output), range(300).filter((value) => !failed.includes(value)));
  assert.deepEqual(warnings, []);
  assert.throws(() => client.producer(output, { linger: 1 }), TypeError);
}

export async function aFailureThatNothingAwaitsIsReportedAndThrownByTheNextFlush() {
  const [neglected, producer] = [client.producer(output), client.producer(output)];
  for (let count = 0; count < 200; count++) neglected.send(undefined);
  producer.send(0, BAD);
  await producer.send(1);
  await assert.rejects(producer.flush(), { status: 400 });
  await producer.flush();
  assert.deepEqual(await valuesIn(output), [1]);
  assert.equal(warnings.length, 2);
}

export async function noRecordOvertakesABatchThatHasFailed() {
  let requests = 0;
  let later;
  const failing = await throughProxy(() => {
    requests += 1;
    later ??= producer.send(1);
    return { status: 504, headers: {}, body: '{"error":"result_lost"}' };
  });
  const producer = failing.producer(output);
  await assert.rejects(producer.send(0), { outcome: "unknown", idempotencyKey: undefined });
  await assert.rejects(later, { outcome: "not_applied" });
  await assert.rejects(producer.send(2), /create a new one/);
  await assert.rejects(producer.flush(), /create a new one/);
  assert.equal(requests, 1);
}

export async function theBufferIsBounded() {
  const accepting = await throughProxy(() => ({ status: 200, body: '{"results":[]}' }));
  // In base64, a value of 3 MiB takes 4.
  for (const [value, capacity] of [["", 100_000], [Buffer.alloc(3 << 20), 16]]) {
    const producer = accepting.producer(output);
    for (let count = 1; count < capacity; count++) producer.send(value);
    const last = producer.send(value);
    await assert.rejects(producer.send(""), { code: "buffer_full", outcome: "not_applied", temporary: true });
    await last;
    await producer.send("");
  }
  assert.deepEqual(warnings, []);
}

export async function anAcknowledgementByHandWaitsForTheClientsProducers() {
  await fill(["a"]);
  const [{ receipt }] = (await api("POST", `${queue}/receive`)).messages;
  const producer = client.producer(output);
  producer.send(0, BAD);
  await assert.rejects(api("POST", `${queue}/receive`, { ack: [receipt] }), { status: 400 });
  assert.deepEqual(await jobs(), [["a", "leased", 1]]);
  let isStored = false;
  producer.send(1).then(() => (isStored = true));
  await api("POST", `${queue}/ack`, { receipts: [receipt] });
  assert.ok(isStored);
}

// -- Workers -----------------------------------------------------------------------------------------------------------------

export async function aJobKeepsItsLeaseUntilItsOutputIsStored() {
  await fill(["a"]);
  const { producer, letStore } = await stalledProducer();
  let extend;
  globalThis.setInterval = (callback) => void (extend = callback);
  const urls = [];
  const watched = await throughProxy((url, pass) => urls.push(url) && pass());
  const working = work(() => stop.abort(producer.send(1)), {}, watched);
  await until(() => signal.aborted);
  await extend();
  assert.match(urls.at(-1), /extend/);
  assert.deepEqual(await jobs(), [["a", "leased", 1]]);
  letStore();
  await working;
  assert.deepEqual([await valuesIn(output), await jobs()], [[1], []]);
}

export async function aProducerThatHoldsNoCommitsDelaysAndFailsNoJob() {
  await fill(["a"]);
  const { producer, letStore } = await stalledProducer({ holdsCommits: false });
  await work(() => stop.abort(producer.send(1, BAD)));
  assert.deepEqual(await jobs(), []);
  letStore();
  await assert.rejects(producer.flush(), { status: 400 });
}

export async function aRejectedRecordFailsOnlyItsJobUnlessTheHandlerHasHadTheError() {
  const producer = client.producer(output);
  const sendAll = (...records) => records.map(([value, fields]) => producer.send(value, fields));
  const handlers = {
    good: () => void sendAll([1]),
    ignores: () => void sendAll([2], [-1, BAD], [-2]),
    unencodable: () => void sendAll([undefined], [-3]),
    "catches too late": () => void producer.send(-4, BAD).catch(() => {}),
    catches: () => Promise.allSettled(sendAll([-5, BAD], [3])),
    flushes: () => sendAll([-6, BAD]) && producer.flush().catch(() => {}),
    "also good": async () => void (await setImmediate(), sendAll([4])),
  };
  await fill(Object.keys(handlers));
  await work((job) => stop.abort() ?? handlers[job.text()](), { concurrency: 7, backoffMs: [NEVER_MS] });
  assert.deepEqual((await jobs()).map(([name]) => name), ["ignores", "unencodable", "catches too late"]);
  await producer.send(5);
  assert.deepEqual(await valuesIn(output), [1, 2, 3, 4, 5]);
}

export async function aLooseRecordCountsForTheJobThatIsRunning() {
  const producer = client.producer(output);
  const send = (...record) => loosely(() => producer.send(...record));
  const handlers = {
    good: () => void send(1),
    ignores: () => void send(-1, BAD),
    catches: () => send(-2, BAD).catch(() => {}),
    last: () => stop.abort(send(2)),
  };
  await fill(Object.keys(handlers));
  await work((job) => handlers[job.text()](), { backoffMs: [NEVER_MS] });
  assert.deepEqual([(await jobs()).map(([name]) => name), await valuesIn(output)], [["ignores"], [1, 2]]);
  await assert.rejects(producer.flush(), { status: 400 });
}

export async function aProducerThatOnlyJobsUseGoesOnAfterAnOutage() {
  await fill(["a"]);
  let requests = 0;
  const producer = (await throughProxy((_url, pass) => (++requests === 1 ? refusal(403, "forbidden") : pass()))).producer(output);
  function handle({ attempt }) {
    producer.send(attempt);
    if (attempt === 2) stop.abort();
  }
  await work(handle, { backoffMs: [] });
  assert.deepEqual([await valuesIn(output), await jobs()], [[2], []]);
}

export async function aTransactionCannotAcknowledgeAJobWhoseOutputIsRejected() {
  await fill(["a"]);
  async function handle({ receipt }) {
    stop.abort();
    client.producer(output).send(0, BAD);
    const operations = [{ ack: { topic, group: "g", receipts: [receipt] } }];
    await api("POST", "/broker/transaction", { operations }).catch(() => {});
  }
  await work(handle, { backoffMs: [NEVER_MS] });
  assert.equal((await jobs()).length, 1);
}

// -- Consumers ---------------------------------------------------------------------------------------------------------------

export async function aConsumerGoesOnButCommitsNothingBeyondOutputThatIsOnItsWay() {
  await fill(range(3));
  const { producer, letStore } = await stalledProducer();
  let beats = 0;
  const via = await intercepting({ heartbeat: (pass) => ++beats && pass() });
  const consumer = new Running({ via, handle: (record) => void (record.json() === 1 && producer.send(1)), commitIntervalMs: 1 });
  await until(() => consumer.seen.length === 3);
  const stopping = consumer.stop();
  beats = 0;
  await Promise.race([stopping, until(() => beats >= 3)]);
  assert.deepEqual((await unread()).slice(-2), ["1", "2"]);
  assert.equal((await members()).length, 1);
  letStore();
  await stopping;
  assert.deepEqual([await valuesIn(output), await unread()], [[1], []]);
}

export async function aRejectedRecordEndsAConsumerAfterItHasCommittedTheEarlierOnes() {
  await fill(range(4));
  const producer = client.producer(output);
  const handle = (record) => void producer.send(record.value, record.json() === 2 ? BAD : {});
  for (const commitIntervalMs of [0, NEVER_MS]) {
    await assert.rejects(new Running({ handle, commitIntervalMs }).done, { status: 400 });
    assert.deepEqual(await unread(), ["2", "3"]);
  }
  assert.ok(wasWarned("offset 2 of partition 0"));
}

export async function aLooseRecordCountsForTheConsumersRunningCall() {
  await fill(range(4));
  const producer = client.producer(output);
  const handle = (record) => void loosely(() => producer.send(record.value, record.json() === 2 ? BAD : {}));
  const consumer = new Running({ handle });
  await assert.rejects(Promise.race([consumer.done, consumer.stopAfter(4)]), { status: 400 });
  assert.deepEqual(await unread(), ["2", "3"]);
}

export async function aTransactionCannotCommitPastAnEarlierRecordsRejectedOutput() {
  await fill(range(2));
  const producer = client.producer(output);
  const handle = (record) => (record.json() === 0 ? void producer.send(0, BAD) : commitInTransaction(record));
  await assert.rejects(new Running({ handle }).done, { status: 400 });
  assert.deepEqual(await unread(), ["0", "1"]);
}

export async function withRetriesARejectedRecordIsAFailedAttempt() {
  await fill(range(3));
  const producer = client.producer(output);
  const handle = (record) => void producer.send(record.value, record.json() === 1 ? BAD : {});
  const deadLetter = `dead-${topic}`;
  const consumer = new Running({ handle, deadLetter, maxAttempts: 2, backoffMs: [] });
  assert.deepEqual(await consumer.stopAfter(4), [..."0112"]);
  assert.deepEqual([await valuesIn(output), await valuesIn(deadLetter), await unread()], [[0, 2], [1], []]);
}

export async function handlersWaitBeforeTheyFillTheBuffer() {
  await fill(range(30));
  const accepting = await throughProxy(() => ({ status: 200, body: '{"results":[]}' }));
  const producer = accepting.producer(output);
  const value = Buffer.alloc(3 << 20);
  await new Running({ handle: () => void producer.send(value) }).stopAfter(30);
  assert.deepEqual([await unread(), warnings], [[], []]);
}
