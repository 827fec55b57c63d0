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
const outside = AsyncResource.bind((call) => call());
await create(output);

/** Return a producer whose requests wait until `letStore` is called. */
async function stalledProducer(options) {
  const { promise: mayStore, resolve: letStore } = deferred();
  const stalled = await throughProxy((_url, pass) => mayStore.then(() => pass()));
  return { producer: stalled.producer(output, options), letStore };
}

/** Return a producer whose first request fails as a whole. */
async function producerWithOutage(options) {
  let requests = 0;
  const failing = await throughProxy((_url, pass) => (++requests === 1 ? refusal(507, "storage_full") : pass()));
  return failing.producer(output, options);
}

/** Run one job for each of the `handlers`, all at once, and return the names of those that are not acknowledged. */
async function failedAmong(handlers, options) {
  const names = Object.keys(handlers);
  await fill(names);
  const { promise: haveStarted, resolve } = deferred();
  let started = 0;
  async function handle(job) {
    if (++started === names.length) resolve(stop.abort());
    await haveStarted;
    await handlers[job.text()](job);
  }
  await work(handle, { concurrency: names.length, backoffMs: [NEVER_MS], ...options });
  return (await jobs()).map(([name]) => name);
}

const ignore = () => {};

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

export async function everyFlushThatWaitsForALostRecordThrows() {
  const producer = client.producer(output);
  const visit = (value) => producer.send(value, BAD) && producer.flush();
  const results = await Promise.allSettled([visit(0), producer.flush(), producer.send(1) && producer.flush()]);
  assert.deepEqual(results.map(({ reason }) => reason?.status), [400, 400, 400]);
  await producer.flush();
}

export async function answeringForManyLossesHidesNoOther() {
  const producer = client.producer(output);
  const sendMany = () => range(300).map(() => producer.send(undefined));
  await Promise.allSettled(sendMany());
  await producer.flush();
  const sent = sendMany();
  await setImmediate();
  await Promise.allSettled(sent.slice(0, -1));
  await assert.rejects(producer.flush(), TypeError);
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

export async function aStrayRecordCountsForTheJobThatIsRunning() {
  const producer = client.producer(output);
  const send = (...record) => outside(() => producer.send(...record));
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

export async function aVisitorAnswersOnlyForItsOwnRecord() {
  const producer = await producerWithOutage();
  const visit = deferred();
  const failed = await failedAmong({
    sends: () => producer.send(1) && visit.promise,
    "sends nothing": () => void visit.resolve(outside(() => producer.send(2).catch(ignore))),
  });
  assert.deepEqual(failed, ["sends"]);
  await producer.send(3);
  assert.deepEqual(await valuesIn(output), [3]);
}

export async function onlyTheCallThatSentARecordCanAnswerForIt() {
  const producer = client.producer(output);
  const { promise: isCaught, resolve } = deferred();
  let sent;
  const failed = await failedAmong({
    sends: () => (sent = producer.send(1, BAD)) && isCaught,
    listens: () => sent.catch(resolve),
  });
  assert.deepEqual(failed, ["sends"]);
}

export async function aStrayRecordIsDroppedAloneAndAFlushExcusesOnlyItsCall() {
  const producer = client.producer(output);
  const failed = await failedAmong({
    flushes: () => outside(() => void producer.send(-1, BAD)) ?? assert.rejects(producer.flush(), { status: 400 }),
    "goes on": async () => void (await producer.send(1), producer.send(2)),
    "lets a visitor flush": () => outside(() => assert.rejects(producer.flush(), { status: 400 })),
  });
  assert.deepEqual([failed, await valuesIn(output)], [["goes on", "lets a visitor flush"], [1, 2]]);
}

export async function aCallKeepsItsEarlierRecordsAndGoesOnOnceItHasHadTheError() {
  const producer = client.producer(output);
  async function handle() {
    for (const value of [1, undefined, -1]) producer.send(value);
    await assert.rejects(producer.send(-2), TypeError);
    producer.send(2);
  }
  assert.deepEqual([await failedAmong({ handle }), await valuesIn(output)], [[], [1, 2]]);
}

export async function aHandlerThatOutlastsItsTimeoutFailsNoOtherJob() {
  await fill(["late", "next"]);
  const producer = client.producer(output);
  const [nextHasStarted, hasSent] = [deferred(), deferred()];
  const handlers = {
    late: () => nextHasStarted.promise.then(() => hasSent.resolve(void producer.send(1, BAD))),
    next: () => nextHasStarted.resolve(stop.abort()) ?? hasSent.promise,
  };
  await work((job) => handlers[job.text()](), { timeoutMs: 1, backoffMs: [NEVER_MS] });
  assert.deepEqual((await jobs()).map(([name]) => name), ["late"]);
}

export async function withoutHoldingCommitsOnlyTheSendersFlushThrowsAndTheProducerGoesOn() {
  const producer = await producerWithOutage({ holdsCommits: false });
  const failed = await failedAmong({
    "flushes late": async () => {
      producer.send(-1);
      await until(() => wasWarned("not known to be stored"));
      await producer.send(1);
      await assert.rejects(producer.flush(), { status: 507 });
    },
    "sends nothing": () => producer.flush(),
  });
  await producer.flush();
  assert.deepEqual([failed, await valuesIn(output)], [[], [1]]);
}

export async function aScriptsStoppedProducerWorksAgainOnceACallUsesIt() {
  const producer = await producerWithOutage();
  await assert.rejects(producer.send(-1), { status: 507 });
  await assert.rejects(producer.send(-2), /create a new one/);
  assert.deepEqual(await failedAmong({ sends: () => void producer.send(1) }), []);
  await producer.send(2);
  assert.deepEqual(await valuesIn(output), [1, 2]);
}

export async function anAcknowledgementOutsideTheHandlersContextWaitsForItsOutput() {
  function handle({ receipt }) {
    client.producer(output).send(0, BAD);
    return outside(() => api("POST", `${queue}/ack`, { receipts: [receipt] }).catch(ignore));
  }
  assert.deepEqual(await failedAmong({ handle }), ["handle"]);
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
  assert.deepEqual(await valuesIn(output), [0, 1]);
}

export async function aVoidCallThatThrowsDoesNotHideTheLoss() {
  await fill(range(2));
  const producer = client.producer(output);
  const handle = (record) => (record.json() === 0 ? void producer.send(0, BAD) : Promise.reject(new Error("void")));
  await assert.rejects(new Running({ handle }).done, { status: 400 });
  assert.deepEqual([await unread(), warnings.length], [["0", "1"], 1]);
}

export async function aConsumerIsNotExcusedByAnotherThatSharesItsProducer() {
  await fill(range(1));
  const producer = await producerWithOutage();
  const [isReady, hasSent, isCaught] = [deferred(), deferred(), deferred()];
  const catches = () => stop.abort(isReady.resolve()) ?? hasSent.promise.then(() => producer.send(1).catch(isCaught.resolve));
  const other = client.consume(topic, "other", catches, { signal });
  await isReady.promise;
  const consumer = new Running({ handle: () => hasSent.resolve(void producer.send(0)) ?? isCaught.promise });
  await assert.rejects(consumer.done, { status: 507 });
  await other;
  assert.deepEqual(await unread(), ["0"]);
}

export async function aVisitorsCaughtRejectionDoesNotStopAConsumer() {
  await fill(range(2));
  const producer = client.producer(output);
  const visit = (value) => outside(() => void Promise.allSettled([producer.send(value, BAD)]));
  const consumer = new Running({ handle: (record) => visit(record.json() === 0 ? 0 : undefined) });
  await Promise.race([consumer.done, consumer.stopAfter(2)]);
  assert.deepEqual([await unread(), warnings], [[], []]);
}

export async function lostOutputOfOnRebalanceEndsAConsumer() {
  await fill(range(1));
  const producer = client.producer(output);
  const consumer = new Running({ onRebalance: () => void producer.send(0, BAD), handle: () => assert.fail() });
  await assert.rejects(consumer.done, { status: 400 });
  assert.deepEqual(await unread(), ["0"]);
}

export async function aStrayRecordCountsForTheConsumersRunningCall() {
  await fill(range(4));
  const producer = client.producer(output);
  const handle = (record) => void outside(() => producer.send(record.value, record.json() === 2 ? BAD : {}));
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
  await until(async () => (await valuesIn(output)).length === 2);
  await consumer.stop();
  assert.match(consumer.seen.join(""), /^012?12$/);
  assert.deepEqual([await valuesIn(output), await valuesIn(deadLetter), await unread()], [[0, 2], [1], []]);
}

export async function withRetriesCallsShareRequests() {
  await fill(range(3));
  const { producer, letStore } = await stalledProducer();
  const consumer = new Running({ handle: (record) => void producer.send(record.value), backoffMs: [] });
  await until(() => consumer.seen.length === 3);
  letStore();
  await consumer.stop();
  assert.deepEqual([await valuesIn(output), await unread()], [[0, 1, 2], []]);
}

/** With one attempt, a void call that counted would make a dead letter. */
export async function withRetriesEachRecordHasItsOutputOnceAndInOrderOrIsADeadLetter() {
  await create(topic, 3);
  const deadLetter = `dead-${topic}`;
  await create(deadLetter);
  const producer = client.producer(output);
  let state = 1;
  const draw = (choices) => choices[(state = (state * 48_271) % 2_147_483_647) % choices.length];
  const handlers = {
    sends: (value) => void producer.send(value),
    awaits: (value) => producer.send(value),
    flushes: (value) => producer.send(value) && producer.flush(),
    "is rejected": (value) => void producer.send(value, BAD),
    "is unencodable": () => void producer.send(undefined),
    throws: () => Promise.reject(new Error()),
  };
  const kinds = [...Array(12).fill("sends"), ...Object.keys(handlers)];
  const values = range(120).map((id) => ({ id, kind: draw(kinds), partition: draw(range(3)) }));
  const isGood = ({ kind }) => ["sends", "awaits", "flushes"].includes(kind);
  const byPartition = (all) => all.toSorted((one, other) => one.partition - other.partition);
  await client.publishBatch(topic, values.map((value) => ({ value, partition: value.partition })));

  const handle = (record) => handlers[record.json().kind](record.json());
  const consumer = new Running({ handle, deadLetter, maxAttempts: 1, commitIntervalMs: 5, pageSize: 25 });
  await Promise.race([consumer.done, until(async () => (await unread()).length === 0)]);
  await consumer.stop();
  assert.deepEqual(byPartition(await valuesIn(output)), byPartition(values.filter(isGood)));
  assert.deepEqual(byPartition(await valuesIn(deadLetter)), byPartition(values.filter((value) => !isGood(value))));
}

export async function handlersWaitBeforeTheyFillTheBuffer() {
  await fill(range(30));
  const accepting = await throughProxy(() => ({ status: 200, body: '{"results":[]}' }));
  const producer = accepting.producer(output);
  const value = Buffer.alloc(3 << 20);
  await new Running({ handle: () => void producer.send(value) }).stopAfter(30);
  assert.deepEqual([await unread(), warnings], [[], []]);
}

export async function sendResolvesWithThePositionOfItsRecord() {
  const placements = [() => ({}), (value) => ({ key: `k${value % 17}` }), (value) => ({ partition: value % 2 })];
  const cases = [
    { settings: { partitions: 1 }, count: 5, placements: placements.slice(0, 2) },
    { settings: { partitions: 5 }, count: 5100, placements }, // two batches, of which the node encodes one in a thread
    { settings: { partitions: 5, storage: "rocket" }, count: 50, placements },
    { settings: { priorities: 3 }, count: 50, placements: [placements[1], (value) => ({ priority: value % 3 })] },
  ];
  for (const [number, { settings, count, placements }] of cases.entries()) {
    const name = `${topic}.${number}`;
    await api("POST", "/broker/topics", { name, ...settings });
    const producer = client.producer(name);
    const sent = await Promise.all(range(count).map((value) => producer.send(value, placements[value % placements.length](value))));
    assert.deepEqual(sent, await positionsIn(name));
  }
}

export async function positionsSurviveALostResponseNewPartitionsAndABadRecord() {
  await create(topic, 2);
  let hasLost = false;
  async function loseFirstSuccess(_url, pass) {
    const reply = await pass();
    if (hasLost || reply.status !== 200) return reply;
    hasLost = true;
    await api("PUT", `/broker/topics/${topic}`, { partitions: 7 });
  }
  const producer = (await throughProxy(loseFirstSuccess)).producer(topic);
  const sending = range(40).map((value) => producer.send(value, { key: `k${value}` }));
  await assert.rejects(producer.send(40, BAD), { status: 400 });
  assert.deepEqual(await Promise.all(sending), await positionsIn(topic));
}

/** Return the positions of a topic's records, whose values are their indexes in the result. */
async function positionsIn(name) {
  const positions = [];
  for await (const record of client.read(name)) positions[record.json()] = { partition: record.partition, offset: record.offset };
  return positions;
}
