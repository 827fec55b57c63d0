// Tests of the retries and dead letters of consumers that share. test_client.py runs each function in a process of its own.
import assert from "node:assert/strict";
import { once } from "node:events";
import { AyderError, PermanentError } from "ayder";
import { api, client, create, deferred, fill, range, stopClock, throughProxy } from "./scenario_helpers.mjs";
import { topic, until, warnings, wasWarned } from "./scenario_helpers.mjs";
import { NEVER_MS, Running, commitInTransaction, group, intercepting, members, quick } from "./sharing_helpers.mjs";
import { refusal, unread } from "./sharing_helpers.mjs";

const deadLetter = `dead-${topic}`;
const QUICKLY = { deadLetter, backoffMs: [] };
/** A timer with this delay fires only when the test calls `timeOut`. */
const MANUAL_TIMEOUT_MS = 123_456;

const fillPartition = (partition, values) => client.publishBatch(topic, values.map((value) => ({ value, partition })));
const forever = () => deferred().promise;

async function letters() {
  const found = [];
  for await (const record of client.read(deadLetter)) found.push(record);
  return found;
}

const deadValues = async () => (await letters()).map((letter) => letter.text());

/** Return a function that ends the `MANUAL_TIMEOUT_MS` of the running call, so that no stall can look like a hang. */
function manualTimeouts() {
  const { setTimeout } = globalThis;
  let expire;
  globalThis.setTimeout = (callback, delayMs, ...rest) => {
    if (delayMs !== MANUAL_TIMEOUT_MS) return setTimeout(callback, delayMs, ...rest);
    expire = callback;
  };
  return () => expire();
}

/** Return a handler that notes its calls, and throws the next of the `errors` for a record, as long as there is one. */
function failing(errors) {
  const calls = [];
  function handle(argument) {
    const values = [argument].flat().map((record) => record.text());
    calls.push(values.join(""));
    const error = values.map((value) => errors[value]?.shift()).find(Boolean);
    if (error) throw error;
  }
  return { calls, handle };
}

const errors = (count, type = Error) => range(count).map((number) => new type(`failure ${number + 1}`));

/** Return a client whose reads lose the parameter `paused`, as if it had no room for the partition. */
function withoutPausing() {
  return throughProxy((url, pass) => pass(url.replace(/paused=[^&]*&/, "").replace("=5000", "=100")));
}

// -- Attempts ----------------------------------------------------------------------------------------------------------------

export async function aFailurePausesOnlyItsPartition() {
  await create(topic, 2);
  await fillPartition(0, ["a", "X", "b"]);
  for (const via of [quick, await withoutPausing()]) {
    const { calls, handle } = failing({ X: errors(1) });
    const consumer = new Running({ via, handle, backoffMs: [NEVER_MS] });
    await until(() => calls.includes("X"));
    for (const value of ["1", "2"]) {
      await client.publishBatch(topic, [{ value: "c", partition: 0 }, { value, partition: 1 }]);
      await until(() => consumer.seen.includes(value));
    }
    await consumer.stop();
    assert.deepEqual(calls.slice(calls.indexOf("X")), ["X", "1", "2"]);
    assert.match((await unread()).join(""), /^Xbc+$/);
  }
}

export async function manyPausedPartitionsFitInTheRequestLine() {
  const count = 300;
  await create(topic, count);
  await client.publishBatch(topic, range(count).map((partition) => ({ value: String(partition), partition })));
  const { calls, handle } = failing(Object.fromEntries(range(count).map((partition) => [partition, errors(1)])));
  const lengths = [];
  const via = await throughProxy((url, pass) => {
    if (new Set(calls).size === count && url.includes("paused=")) lengths.push(`GET ${url} HTTP/1.1`.length);
    return pass();
  });
  const topics = [topic, ...range(20).map((number) => `${"unused".repeat(15)}${number}*`)].join(",");
  const consumer = new Running({ via, topics, handle, backoffMs: [NEVER_MS] });
  await until(() => lengths.length > 0);
  await consumer.stop();
  assert.ok(lengths[0] > 3900 && lengths[0] <= 4096, `the request line has ${lengths[0]} bytes`);
}

export async function anAttemptThatAFullDiskHasFailedDoesNotCount() {
  await create();
  await fill(["X", "a"]);
  const cause = new AyderError("storage_full", "no space", { details: { resource: "disk" } });
  const { calls, handle } = failing({ X: [...range(3).map(() => new Error("lost", { cause })), ...errors(9)] });
  const consumer = new Running({ handle, ...QUICKLY, maxAttempts: 2 });
  await until(() => calls.includes("a"));
  await consumer.stop();
  assert.deepEqual([calls.join(""), await deadValues()], ["XXXXXa", ["X"]]);
}

export async function theReasonForAFailureIncludesTheErrorsThatItWraps() {
  await create();
  await fill(["X", "a"]);
  const refusals = [new Error("refused on ::1"), new Error("refused on 127.0.0.1", { cause: { password: "secret" } })];
  const error = new TypeError("fetch failed", { cause: new AggregateError(refusals) });
  const { calls, handle } = failing({ X: [error] });
  const consumer = new Running({ handle, ...QUICKLY, maxAttempts: 1 });
  await until(() => calls.includes("a"));
  await consumer.stop();

  const reason = "TypeError: fetch failed; caused by AggregateError; Error: refused on ::1; Error: refused on 127.0.0.1";
  assert.equal((await letters())[0].headers["ayder-dead-reason"], reason);
  await assert.rejects(client.consume(topic, "unshared", () => Promise.reject(error)), error);
  assert.equal(warnings.filter((warning) => warning.endsWith(reason)).length, 2);
}

export async function aPageWithOnlyPausedRecordsIsNotCommitted() {
  await create();
  await fill(["X", "a"]);
  let pages = 0;
  async function countPages(url, pass) {
    if (url.includes("paused=")) pages += 1;
    return pass(url.replace(/paused=[^&]*&/, "").replace("=5000", "=100"));
  }
  const { handle } = failing({ X: errors(1) });
  const consumer = new Running({ via: await throughProxy(countPages), handle, backoffMs: [NEVER_MS], pageSize: 1 });
  await until(() => pages >= 2);
  await consumer.stop();
  assert.deepEqual(await unread(), ["X", "a"]);
}

export async function aRecordBecomesADeadLetterAfterFiveAttempts() {
  await create();
  await fill(["a", "X", "Y", "b"]);
  const { calls, handle } = failing({ X: errors(9, RangeError), Y: errors(4) });
  await new Running({ handle, ...QUICKLY }).stopAfter(3);
  assert.equal(calls.join(""), "aXXXXXYYYYYb");
  const [letter, ...others] = await letters();
  assert.deepEqual([letter.text(), others], ["X", []]);
  assert.equal(letter.headers["ayder-dead-reason"], "RangeError: failure 5");
  assert.equal(letter.headers["ayder-dead-attempts"], "5");
  assert.deepEqual(await unread(), []);
}

export async function theLastBackoffRepeats() {
  await create();
  await fill(["X"]);
  const times = [];
  const handle = () => times.push(performance.now()) < 4 && Promise.reject(new Error());
  await new Running({ handle, backoffMs: [100, 200] }).stopAfter(1);
  for (const [number, leastMs] of [100, 200, 200].entries()) assert.ok(times[number + 1] - times[number] >= leastMs);
}

export async function withUnlimitedAttemptsOnlyAPermanentErrorMakesADeadLetter() {
  await create();
  await fill(["X", "Y", "a"]);
  const { calls, handle } = failing({ X: errors(7), Y: errors(1, PermanentError) });
  assert.deepEqual(await new Running({ handle, ...QUICKLY, maxAttempts: Infinity }).stopAfter(2), ["X", "a"]);
  assert.equal(calls.join(""), "XXXXXXXXYa");
  assert.deepEqual(await deadValues(), ["Y"]);
}

export async function withoutADeadLetterTopicEverythingIsRetried() {
  await create();
  await fill(["X", "a"]);
  const { handle } = failing({ X: errors(6, PermanentError) });
  assert.deepEqual(await new Running({ handle, backoffMs: [0] }).stopAfter(2), ["X", "a"]);
}

export async function aFailedBatchComesAgainOneRecordAtATimeAndUsesNoAttempt() {
  await create();
  await fill([..."aXbcde"]);
  const { calls, handle } = failing({ X: errors(9) });
  await new Running({ handle, size: 3, ...QUICKLY, maxAttempts: 2 }).stopAfter(5);
  assert.deepEqual(calls, ["aXb", "a", "X", "X", "b", "cde"]);
  assert.deepEqual(await deadValues(), ["X"]);
}

export async function anIncompleteBatchIsHandledBeforeARetry() {
  await create(topic, 2);
  await fillPartition(0, ["X", "a"]);
  const { calls, handle } = failing({ X: errors(1000) });
  const consumer = new Running({ handle, size: 2, maxWaitMs: NEVER_MS, backoffMs: [0] });
  await until(() => calls.includes("X"));
  await fillPartition(1, ["b"]);
  assert.deepEqual(await consumer.stopAfter(1), ["b"]);
}

export async function aRetryAndABacklogBothAdvance() {
  await create(topic, 2);
  await fillPartition(0, ["X"]);
  await fillPartition(1, range(1000));
  const calls = [];
  async function handle(record) {
    calls.push(record.text() === "X" ? "X" : ".");
    await new Promise((resolve) => setTimeout(resolve, 20));
    if (record.text() === "X") throw new Error();
  }
  const consumer = new Running({ handle, backoffMs: [] });
  await until(() => calls.filter((call) => call === "X").length >= 4);
  await consumer.stop();
  assert.ok(consumer.seen.length < 1000);
  assert.doesNotMatch(calls.join(""), /XX/);
}

export async function aRecordThatItsHandlerHasCommittedIsNeitherRetriedNorSetAside() {
  await create();
  await fill(["X", "Y", "a"]);
  const { calls, handle: fail } = failing({ X: errors(1), Y: errors(1, PermanentError) });
  const handle = (record) => commitInTransaction(record).then(() => fail(record));
  await new Running({ handle, ...QUICKLY }).stopAfter(1);
  assert.deepEqual(calls, ["X", "Y", "a"]);
  assert.deepEqual(await deadValues(), []);
}

export async function aSeekEndsAPause() {
  await create();
  await fill(["a", "X"]);
  const { calls, handle } = failing({ X: errors(1) });
  const consumer = new Running({ handle, backoffMs: [NEVER_MS] });
  await until(() => calls.includes("X"));
  await api("POST", `/broker/groups/${group}/reset`, { topic, to: "earliest" });
  assert.deepEqual(await consumer.stopAfter(3), ["a", "a", "X"]);
}

export async function aLostPartitionIsNoAttemptEvenIfTheHandlerWrapsTheError() {
  await create();
  await fill(["a"]);
  const wrappers = [(error) => error, (cause) => new PermanentError("", { cause }), (error) => new AggregateError([error])];
  async function handle(record) {
    const wrap = wrappers.pop();
    if (wrap) await api("POST", `/broker/groups/${group}/reset`, { topic, to: "earliest" });
    await commitInTransaction(record).catch((error) => Promise.reject(wrap(error)));
  }
  assert.deepEqual(await new Running({ handle, ...QUICKLY, maxAttempts: 1 }).stopAfter(1), ["a"]);
  assert.ok(!wasWarned("the handler failed"));
}

// -- Hangs -------------------------------------------------------------------------------------------------------------------

export async function aCallThatHasTimedOutCanNoLongerCommit() {
  const timeOut = manualTimeouts();
  await create();
  await fill(["a", "X"]);
  // The first heartbeat after a lost response is answered without being read.
  let mustLoseResponse = false;
  async function heartbeat(pass) {
    const isLost = mustLoseResponse;
    mustLoseResponse = false;
    const reply = await pass();
    if (!isLost) return reply;
    timeOut();
    await until(() => consumer.changes.length === 2);
    return { ...refusal(503, "no_quorum"), headers: { "retry-after": "60" } };
  }
  const calls = [];
  async function handle(record) {
    if (calls.push(record) === 1) return;
    mustLoseResponse = calls.length === 2;
    if (calls.length === 2) return forever();
    assert.equal(calls[1].signal.reason.name, "TimeoutError");
    await assert.rejects(commitInTransaction(calls[1]), { code: "lease_lost" });
  }
  const via = await intercepting({ heartbeat });
  const consumer = new Running({ via, handle, ...QUICKLY, maxAttempts: 2, handlerTimeoutMs: MANUAL_TIMEOUT_MS });
  await until(async () => calls.length === 3 && (await unread()).length === 0);
  await consumer.stop();
  assert.deepEqual(consumer.seen, ["a", "X"]);
  assert.deepEqual(consumer.changes, ["+0", "-0", "+0", "-0"]);
}

export async function withUnlimitedAttemptsTheThirdHangMakesADeadLetter() {
  const timeOut = manualTimeouts();
  await create();
  await fill(["X", "a"]);
  let calls = 0;
  async function handle(record) {
    if (record.text() !== "X") return;
    if (++calls % 2 === 0) throw new Error();
    setImmediate(timeOut);
    await once(record.signal, "abort"); // returning now must not count as a success
  }
  const consumer = new Running({ handle, ...QUICKLY, maxAttempts: Infinity, handlerTimeoutMs: MANUAL_TIMEOUT_MS });
  await until(() => consumer.seen.includes("a"));
  await consumer.stop();
  assert.equal(calls, 5);
  const [letter] = await letters();
  assert.match(letter.headers["ayder-dead-reason"], /^TimeoutError/);
}

export async function aConsumerEndsIfACallHangsWhileAHundredOthersAreRunning() {
  const timeOut = manualTimeouts();
  await create();
  await fill(range(200));
  let calls = 0;
  const handle = () => ++calls && setImmediate(timeOut) && forever();
  const consumer = new Running({ via: client, handle, deadLetter, maxAttempts: 1, handlerTimeoutMs: MANUAL_TIMEOUT_MS });
  await assert.rejects(consumer.done, { name: "TimeoutError" });
  assert.equal(calls, 101);
  assert.deepEqual(await members(), []);
}

export async function aTransactionWithAnUnknownOutcomeIsFencedBeforeTheRetry() {
  await create();
  await fill(["X"]);
  let sendLate;
  const delaying = await intercepting({ transaction: (pass) => void (sendLate = pass) });
  let lateStatus;
  async function handle(record) {
    if (sendLate) lateStatus = (await sendLate()).status;
    else await commitInTransaction(record, delaying);
  }
  await new Running({ handle, ...QUICKLY }).stopAfter(1);
  assert.equal(lateStatus, 409);
}

// -- Dead letters ------------------------------------------------------------------------------------------------------------

export async function aDeadLetterIsWrittenOnceIfItsResponseIsLost() {
  await create();
  await fill(["X", "a"]);
  let transactions = 0;
  const transaction = (pass) => pass().then((reply) => (++transactions === 1 ? undefined : reply));
  const { calls, handle } = failing({ X: errors(1, PermanentError) });
  await new Running({ via: await intercepting({ transaction }), handle, deadLetter }).stopAfter(1);
  assert.deepEqual([transactions, calls, await deadValues()], [2, ["X", "a"], ["X"]]);
}

export async function aRefusedDeadLetterPausesItsPartitionAndIsWrittenWithoutAnotherCall() {
  await create(topic, 2);
  await fillPartition(0, ["X", "a"]);
  stopClock();
  const olderNode = refusal(400, "invalid_request", { message: "operations[0].commit.dead_letter: unknown field" });
  const transaction = (pass) => (performance.now() === 0 ? olderNode : pass());
  const { calls, handle } = failing({ X: errors(1, PermanentError) });
  const consumer = new Running({ via: await intercepting({ transaction }), handle, deadLetter });
  await until(() => wasWarned("may not have become a dead letter"));
  await fillPartition(1, ["b"]);
  await until(() => consumer.seen.length === 1);
  performance.now = () => 5000;
  await consumer.stopAfter(2);
  assert.deepEqual([calls, await deadValues()], [["X", "b", "a"], ["X"]]);
}

export async function aStoppingConsumerWritesNoDeadLetter() {
  await create();
  await fill(["a", "X"]);
  function handle(record) {
    if (record.text() === "a") return;
    consumer.stop();
    throw new PermanentError("the database has been closed");
  }
  const consumer = new Running({ handle, deadLetter });
  await consumer.done;
  assert.deepEqual([await unread(), await deadValues()], [["X"], []]);
}

export async function wrongRetryOptionsAreRefused() {
  const consume = (options, topics = topic) => client.consume(topics, group, () => {}, options);
  for (const options of [{ maxAttempts: 3 }, { deadLetter: "" }, { deadLetter: null }, { backoffMs: 1000 }]) {
    await assert.rejects(consume(options), TypeError);
  }
  for (const options of [{ maxAttempts: 0 }, { maxAttempts: 1.5 }, { backoffMs: [-1] }, { backoffMs: [Infinity] }]) {
    await assert.rejects(consume({ deadLetter, ...options }), RangeError);
  }
  for (const topics of ["orders*", ["a", "*.dead"], "orders.dead"]) {
    await assert.rejects(consume({ deadLetter: "orders.dead" }, topics), /must not be among/);
  }
  await create();
  await assert.rejects(consume({ deadLetter: "no spaces" }), { status: 400 });
}

// -- Drawn failures ----------------------------------------------------------------------------------------------------------

export async function everyRecordIsHandledInOrderOrBecomesOneDeadLetter() {
  const timeOut = manualTimeouts();
  const clients = [quick, await withoutPausing()];
  await create(topic, 3);
  let state = 1;
  const draw = (choices) => choices[(state = (state * 48_271) % 2_147_483_647) % choices.length];
  const kinds = [...Array(40).fill("good"), "flaky", "flaky", "slow", "poison", "permanent", "hang"];
  const bad = [];

  for (const round of range(8)) {
    const values = range(150).map((number) => ({ id: `${round}.${number}`, kind: draw(kinds), partition: draw(range(3)) }));
    await client.publishBatch(topic, values.map((value) => ({ value, partition: value.partition })));
    const isBad = ({ kind }) => ["poison", "permanent", "hang"].includes(kind);
    bad.push(...values.filter(isBad).map(({ id }) => id));

    const handled = [];
    const hasFailed = new Set();
    function handle(argument) {
      const batch = [argument].flat().map((record) => record.json());
      const culprit = batch.find((value) => isBad(value) || (value.kind !== "good" && !hasFailed.has(value.id)));
      if (!culprit) return handled.push(...batch);
      if (batch.length === 1) hasFailed.add(culprit.id);
      if (["hang", "slow"].includes(culprit.kind)) return setImmediate(timeOut) && once([argument].flat()[0].signal, "abort");
      throw culprit.kind === "permanent" ? new PermanentError() : new Error();
    }
    const options = { via: clients[round % 2], commitIntervalMs: draw([0, 5, NEVER_MS]), handlerTimeoutMs: MANUAL_TIMEOUT_MS };
    const batching = round % 4 < 2 ? {} : { size: draw([1, 7, 200]), maxWaitMs: 10 };
    const consumer = new Running({ handle, ...options, ...batching, ...QUICKLY, maxAttempts: 2 });
    const good = values.filter((value) => !isBad(value));
    await until(async () => handled.length >= good.length && (await letters()).length >= bad.length);
    await consumer.stop();

    const byPartition = (one, other) => one.partition - other.partition;
    assert.deepEqual(handled.sort(byPartition), good.sort(byPartition));
    assert.deepEqual((await letters()).map((letter) => letter.json().id).sort(), bad.sort());
    assert.deepEqual(await unread(), []);
  }
  assert.deepEqual(warnings.filter((warning) => !warning.startsWith("the handler failed")), []);
}
