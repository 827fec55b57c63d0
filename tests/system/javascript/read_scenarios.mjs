// Scenarios for `read` with `follow`, `latest` and several topics. They also run against a node of the previous release.
import assert from "node:assert/strict";
import { connect } from "ayder";
import { api, client, create, deferred, fill, range, signal, stop, throughProxy, topic, wasWarned } from "./scenario_helpers.mjs";

const FROM_NOW = { start: "latest", follow: true, signal };
/** A topic, a pattern, a list, a partition and a key's partition. All of them select what `publish` writes. */
const SELECTIONS = [[topic], [`${topic}*`], [[topic]], [topic, { partition: 0 }], [topic, { key: "k", ownPartition: true }]];

const publish = (value) => client.publish(topic, value, { key: "k" });
const nextValue = async (records) => (await records.next()).value.json();
const readEach = (options, via = client) => SELECTIONS.map(([topics, own]) => via.read(topics, { ...options, ...own }));

async function valuesOf(records, count = Infinity) {
  const values = [];
  for await (const record of records) if (values.push(record.json()) === count) break;
  return values;
}

export async function latestGetsWhatIsWrittenBeforeTheFirstIteration() {
  await create();
  await publish("old");
  const following = await Promise.all(readEach(FROM_NOW));
  const finite = await Promise.all(readEach({ start: "latest" }));
  await publish(1);
  for (const records of finite) assert.deepEqual(await valuesOf(records), [1]);
  for (const records of following) assert.equal(await nextValue(records), 1);
  const waiting = following.map(nextValue);
  await publish(2);
  assert.deepEqual(await Promise.all(waiting), [2, 2, 2, 2, 2]);
}

export async function thePositionIsTakenWithoutAnAwait() {
  await create();
  const answered = deferred();
  const via = await throughProxy((_url, pass) => pass().finally(answered.resolve));
  const records = via.read(topic, FROM_NOW);
  await answered.promise;
  await publish(1);
  assert.deepEqual(await valuesOf(records, 1), [1]);
}

export async function aReadOfStoredRecordsBeginsWhenItIsIterated() {
  await fill([1]);
  const records = await client.read(topic);
  await fill([2]);
  assert.deepEqual(await valuesOf(records), [1, 2]);
  assert.equal(await nextValue(client.read(topic)), 1);
}

export async function aTopicThatIsCreatedLaterIsReadFromItsStart() {
  const reads = await Promise.all(readEach(FROM_NOW));
  await create();
  await publish(1);
  await publish(2);
  for (const records of reads) assert.deepEqual(await valuesOf(records, 2), [1, 2]);
}

export async function aPatternFollowsTopicsAsTheyComeAndGo() {
  await fill(["old"], `${topic}.a`);
  const records = await client.read([`${topic}.*`, `${topic}-b`], FROM_NOW);
  assert.ok(wasWarned(`matches ${topic}-b`));
  async function arrives(name, value) {
    const waiting = records.next();
    await fill([value], name);
    const { value: record } = await waiting;
    assert.deepEqual([record.topic, record.json()], [name, value]);
  }
  await fill([0], `${topic}-other`);
  await arrives(`${topic}.new`, 1);
  await arrives(`${topic}-b`, 2);
  await api("DELETE", `/broker/topics/${topic}.a`);
  await arrives(`${topic}.a`, 3);
  assert.ok(wasWarned("deleted"));
}

export async function severalTopicsAreReadToTheirEndWithFilters() {
  await client.publishBatch(`${topic}.a`, range(6).map((value) => ({ value, key: value % 2 ? "odd" : "even" })));
  await client.publish(`${topic}.b`, 7, { key: "odd" });
  const options = { key: "odd", since: new Date("2020-01-01"), pageSize: 2 };
  assert.deepEqual((await valuesOf(client.read(`${topic}.a,${topic}.b`, options))).sort(), [1, 3, 5, 7]);
}

export async function aSingleTopicThatIsRecreatedEndsItsRead() {
  await create();
  await publish("old");
  const reads = await Promise.all([{}, { partition: 0 }].map((own) => client.read(topic, { ...FROM_NOW, ...own })));
  await api("DELETE", `/broker/topics/${topic}`);
  await create();
  await fill([1, 2]);
  for (const records of reads) await assert.rejects(records.next(), { name: "AyderError", temporary: false });
}

export async function followsARocketTopic() {
  await api("POST", "/broker/topics", { name: topic, partitions: 1, storage: "rocket" });
  const reads = await Promise.all([{}, { partition: 0 }].map((own) => client.read(topic, { ...FROM_NOW, ...own })));
  await fill([1]);
  for (const records of reads) assert.equal(await nextValue(records), 1);
}

export async function lostResponsesCauseNoGapOrRepeat() {
  await create();
  const answered = new Set();
  async function loseEachFirstResponse(url, pass, { headers }) {
    const reply = await pass();
    const request = `${url} ${headers["last-event-id"]}`;
    if (answered.has(request)) return reply;
    answered.add(request);
  }
  const reads = await Promise.all(readEach({ ...FROM_NOW, pageSize: 2 }, await throughProxy(loseEachFirstResponse)));
  const results = Promise.all(reads.map((records) => valuesOf(records, 7)));
  for (const value of range(7)) await publish(value);
  for (const values of await results) assert.deepEqual(values, range(7));
}

export async function outlastsAnOutageThatIsLongerThanItsTimeout() {
  await fill([1]);
  const unavailable = { status: 503, headers: { "retry-after": "60" }, body: '{"error":"no_leader","message":"no leader"}' };
  let requests = 0;
  const via = await throughProxy((_url, pass) => (requests++ % 2 ? pass() : unavailable), { timeoutMs: 59_000 });
  const records = await via.read(topic, FROM_NOW);
  await fill([2]);
  assert.equal(await nextValue(records), 2);
  assert.ok(wasWarned("no leader"));
}

export async function theSignalEndsAReadThatFollows() {
  await fill([1, 2]);
  const withinPage = client.read(topic, { follow: true, signal });
  await withinPage.next();
  const polling = deferred();
  const silent = await throughProxy((url, pass) => (url.includes("wait_ms") ? new Promise(polling.resolve) : pass()));
  const waiting = [silent.read(topic, FROM_NOW), client.read(`${topic}-missing`, FROM_NOW)].map((records) => valuesOf(records));
  await polling.promise;
  stop.abort();
  assert.deepEqual(await Promise.all(waiting), [[], []]);
  assert.deepEqual(await valuesOf(withinPage), []);
  assert.deepEqual(await valuesOf(await client.read(topic, FROM_NOW)), []);
  await assert.rejects(valuesOf(client.read(topic, { signal })), { code: "aborted" });
}

export async function skipsErasedRecordsIfAsked() {
  await client.publishBatch(topic, ["ann", "bob"].map((key, value) => ({ value, key, partition: 0 })));
  await api("POST", "/broker/erase", { keys: ["ann"], topics: [topic] });
  assert.deepEqual(await valuesOf(client.read(topic, { skipErased: true })), [1]);
  await assert.rejects(valuesOf(client.read(topic)), /erased/);
}

export async function anErrorReachesTheAwaitOrTheLoop() {
  const stranger = connect({ token: "wrong" });
  const unawaited = stranger.read(topic, FROM_NOW);
  await assert.rejects(stranger.read(topic, FROM_NOW), { status: 401 });
  await assert.rejects(client.read(topic, { start: "latest" }), { code: "topic_not_found" });
  await assert.rejects(valuesOf(unawaited), { status: 401 });
  await assert.rejects(client.read([], FROM_NOW), { code: "invalid_request" });

  await assert.rejects(client.read("a.*", { partition: 0 }), TypeError);
  await assert.rejects(client.read(["a"], { key: "k", ownPartition: true }), TypeError);
  await assert.rejects(client.read("a", { follow: true, partition: 0, endOffset: 1 }), TypeError);
  await assert.rejects(client.read("a", { follow: "yes" }), TypeError);
}
