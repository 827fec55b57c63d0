// Tests of the client against the node at AYDER_URL. test_client.py runs each exported function in a process of its own.
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { PermanentError, connect } from "ayder";
import { PATIENT, api, client, create, deferred, fill, range, signal, stop } from "./scenario_helpers.mjs";
import { stopClock, take, throughProxy, topic, until, warnings, wasWarned } from "./scenario_helpers.mjs";

const LONG_LEASE_MS = 600_000;
const queue = `/broker/queue/${topic}/g`;
const work = (handle, options, via = client) => via.work(topic, "g", handle, { leaseMs: LONG_LEASE_MS, signal, ...options });
const jobs = async () => (await api("GET", `${queue}/jobs`)).jobs.map((job) => [job.preview, job.state, job.attempt]);

async function stored(name = topic) {
  return (await api("GET", `/broker/topics/${name}/records?encoding=b64&limit=1000`)).messages;
}

async function listen(respond) {
  const server = http.createServer(respond);
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `127.0.0.1:${server.address().port}`;
}

function acknowledgeInTransaction(job, via = client, ...operations) {
  const ack = { topic, group: "g", receipts: [job.receipt] };
  return via.request("POST", "/broker/transaction", { body: { operations: [...operations, { ack }] } });
}

// -- Publishing, KV and other requests ---------------------------------------------------------------------------------------

export async function everyKindOfValueIsStoredAsItWasMeant() {
  const bytes = Buffer.from([9, 0, 255, 10, 13, 9]);
  const cases = [
    [{ id: 2n ** 64n - 1n, note: "12345678901234567890" }, '{"id":18446744073709551615,"note":"12345678901234567890"}'],
    [[1, null], "[1,null]"],
    [null, "null"],
    ["", ""],
    ['"é"\n\u2028', '"é"\n\u2028'],
    [bytes, bytes],
    [new DataView(bytes.buffer, bytes.byteOffset + 1, 2), [0, 255]],
    [new Uint16Array([0x4141]), "AA"],
    [new Uint8Array([1, 2]).buffer, [1, 2]],
  ];
  await create();
  for (const options of [{}, { headers: { Type: " é\n" } }]) {
    for (const [value] of cases) await client.publish(topic, value, options);
  }
  await fill(cases.map(([value]) => value));
  const records = await stored();
  const expected = cases.map(([, value]) => Buffer.from(value).toString("base64"));
  assert.deepEqual(records.map((record) => record.value_b64), [...expected, ...expected, ...expected]);
  assert.deepEqual(records[cases.length].headers, { Type: " é\n" });
}

export async function everyKindOfKeyArrivesAndChoosesThePartition() {
  await create(topic, 8);
  for (const key of ["a b+c&d=%2F#é", "€".repeat(256), "k".repeat(4096), Buffer.from([255, 0])]) {
    const single = await client.publish(topic, "v", { key });
    const [batched] = await client.publishBatch(topic, [{ value: "v", key }]);
    assert.deepEqual(batched, { ...single, offset: single.offset + 1n });
    assert.equal((await stored()).filter((record) => record.key_b64 === Buffer.from(key).toString("base64")).length, 2);
  }
}

export async function mistakesAreRefusedBeforeAnythingIsSent() {
  const watched = await throughProxy(() => assert.fail("a request was sent"));
  const kv = watched.kv(topic);
  const handle = () => {};
  const opaque = [new Map(), Promise.resolve(), new Blob(), new ReadableStream()];
  const values = [undefined, handle, NaN, { a: [Infinity] }, "\ud800", ...opaque];
  const calls = [
    ...values.map((value) => () => watched.publish(topic, value)),
    ...["", " ", null, 7].map((idempotencyKey) => () => watched.publish(topic, "v", { idempotencyKey })),
    ...[null, NaN, 2 ** 53, 1.5].map((cas) => () => kv.put("k", "v", { cas })),
    () => watched.publish(undefined, "v"),
    () => watched.publish(topic, "v", { key: { id: 1 } }),
    () => watched.publish(topic, "v", { idempotency_key: "k" }),
    () => watched.publishBatch(topic, [{ order: 17 }]),
    () => watched.publishBatch(topic, ["v"]),
    () => kv.put("k", "v", { ttl: 5 }),
    () => kv.delete(""),
    () => watched.request("GET", "ready"),
    () => watched.request("GET", "/ready", { headers: { name: "a\nb" } }),
    () => watched.consume(topic, handle),
    () => watched.work(topic, "g", handle, { lease: 5 }),
    async () => connect({ url: "http://127.0.0.1:1" }),
    async () => connect({ urls: "http://127.0.0.1:1/path" }),
  ];
  for (const call of calls) await assert.rejects(call, TypeError, String(call));
  await assert.rejects(watched.work(topic, "g", handle, { concurrency: 0 }), RangeError);
}

export async function lostResponsesCauseNoDuplicates() {
  let requests = 0;
  const lossy = await throughProxy(async (_url, pass) => {
    const reply = await pass();
    return ++requests % 2 === 0 && reply;
  });
  await create();
  const buffer = Buffer.from("first");
  const publishing = lossy.publish(topic, buffer);
  buffer.fill(0);
  assert.deepEqual(await publishing, { partition: 0, offset: 0n, count: 1, duplicate: true });
  await lossy.publishBatch(topic, [{ value: "b" }, { value: "c" }]);
  assert.deepEqual((await stored()).map((record) => atob(record.value_b64)), ["first", "b", "c"]);
  const cas = await lossy.kv(topic).put("k", "v", { cas: 0 });
  assert.equal(await lossy.kv(topic).delete("k", { cas }), true);
}

export async function anAbortSaysWhetherTheWriteMayHaveHappened() {
  await create();
  const unsent = client.publish(topic, "v", { signal: AbortSignal.abort("why") });
  await assert.rejects(unsent, { outcome: "not_applied", cause: "why" });
  const aborting = await throughProxy(async (_url, pass) => {
    await pass();
    stop.abort();
  });
  const error = await aborting.publish(topic, "v", { signal }).catch((error) => error);
  assert.deepEqual([error.code, error.outcome], ["aborted", "unknown"]);
  assert.equal((await client.publish(topic, "v", { idempotencyKey: error.idempotencyKey })).duplicate, true);

  const query = { from: "latest", wait_ms: 60_000 };
  const polling = client.request("GET", `/broker/topics/${topic}/records`, { query, signal: AbortSignal.timeout(50) });
  await assert.rejects(polling, { code: "aborted", outcome: "not_applied" });
}

export async function aValueThatIsTooLargeIsRejected() {
  await assert.rejects(client.publish(topic, Buffer.alloc(70 << 20)), { status: 413, outcome: "not_applied", temporary: false });
}

export async function keysHaveVersionsAndExpire() {
  const kv = client.kv(topic);
  const keys = ["a", "a/", "a//b", "a/meta", "..", "a?b#c%41 é", Buffer.from([255])];
  for (const [index, key] of keys.entries()) await kv.put(key, { index }, { cas: 0 });
  for (const [index, key] of keys.entries()) assert.deepEqual((await kv.get(key)).json(), { index });
  const { cas } = await kv.get("a");
  await assert.rejects(kv.put("a", "v", { cas: cas + 1n }), { code: "cas_mismatch", outcome: "not_applied" });
  await assert.rejects(kv.delete("a", { cas: cas + 1n }), { code: "cas_mismatch" });
  for (const ttlMs of [0, -1, NaN]) await assert.rejects(kv.put("a", "v", { ttlMs }), RangeError);
  assert.ok((await kv.put("a", "v", { cas, ttlMs: 0.4 })) > cas);
  await until(async () => (await kv.get("a")) === null);
  assert.equal(await kv.delete("a"), false);
}

export async function largeIntegersKeepTheirDigits() {
  const big = 2n ** 63n - 1n;
  const urls = [];
  const message = `{"topic":"${topic}","partition":0,"offset":${big},"timestamp_ms":1,"value_b64":""}`;
  const body = `{"cas":${big},"value":"","offset":${big},"messages":[${message}],"topic_ids":{},"next_cursor":"c"}`;
  const faked = await throughProxy((url, pass) => (url.includes("/groups/") ? pass() : urls.push(url) && { status: 200, body }));
  assert.equal((await faked.publish(topic, "v")).offset, big);
  assert.equal((await faked.kv("n").get("k")).cas, big);
  assert.equal(await faked.kv("n").put("k", "v", { cas: big }), big);
  assert.match(urls.at(-1), RegExp(`cas=${big}&`));
  await create();
  await faked.consume(topic, "g", (record) => stop.abort(record.offset), { signal });
  assert.equal(signal.reason, big);

  const text = String.raw`[9007199254740991, -9007199254740993,0.10000000000000001,1e21,"\":9007199254740993\\",${big}]`;
  await client.kv(topic).put("k", text);
  const parsed = JSON.parse(text).with(1, -9007199254740993n).with(5, big);
  assert.deepEqual((await client.kv(topic).get("k")).json(), parsed);

  await client.kv(topic).put("k", "[123456789012345678.91,12.500000000000000000,1234567890123456789.0]");
  const [fraction, short, whole] = (await client.kv(topic).get("k")).json();
  assert.deepEqual([String(fraction), short, whole], ["123456789012345678.91", 12.5, 1234567890123456789n]);
  assert.throws(() => fraction + 1, TypeError);
  await client.kv(topic).put("k", { fraction });
  assert.equal((await client.kv(topic).get("k")).text(), '{"fraction":123456789012345678.91}');
}

export async function aNodeThatIsMoreThanOneReleaseAwayIsNoticed() {
  await create();
  const own = (await client.request("GET", "/ready")).headers["ayder-release"];
  const at = (distance) =>
    throughProxy(async (url, pass) => {
      const reply = await pass();
      return { ...reply, headers: { ...reply.headers, "ayder-release": `0.${Number(own.split(".")[1]) + distance}.0` } };
    });
  for (const distance of [-1, 1]) await (await at(distance)).request("GET", "/ready");
  assert.deepEqual(warnings, []);

  const old = await at(-2);
  await assert.rejects(old.request("GET", "/ready"), { code: "not_supported", outcome: "not_applied" });
  await assert.rejects(old.publish(topic, "a"), { code: "not_supported", outcome: "unknown" });
  const unnamed = await throughProxy(() => ({ status: 200, headers: { "ayder-node": "n" }, body: "{}" }));
  await assert.rejects(unnamed.request("GET", "/ready"), { code: "not_supported" });
  await (await at(2)).request("GET", "/ready");
  assert.ok(wasWarned("does not support this client"));
}

export async function aWarningOfTheNodeIsPassedOnOnce() {
  const warned = await throughProxy(() => ({ status: 200, body: '{"offset":0,"warning":"look"}' }));
  for (const value of "ab") await warned.publish(topic, value);
  assert.deepEqual(warnings, ["look"]);
}

export async function aValueThatJsonWouldEmptyIsRefused() {
  const writes = [
    (via, value) => via.publish(topic, value),
    (via, value) => via.publishBatch(topic, [{ value }]),
    (via, value) => via.kv(topic).put("k", value),
    (via, body) => via.request("PUT", `/kv/${topic}/k`, { body }),
  ];
  class Account {
    #name = "ann";
    get name() {
      return this.#name;
    }
  }
  const emptied = [new RangeError("a"), new DOMException("a"), new Headers({ a: "b" }), new FormData(), new URLSearchParams("a=b")];
  emptied.push(/a/, new WeakMap(), new Response("a"), [1].values(), new Account(), new Date(NaN));
  const complete = [{}, [], Object.create(null), new (class {})(), Object(1), new Date(0), null];
  complete.push(Object.assign(new Error(), { toJSON: () => "described" }));
  for (const write of writes) {
    await write(client, complete);
    for (const value of emptied) {
      await assert.rejects(write(client, { nested: [value] }), TypeError);
      await assert.rejects(write(client, value), TypeError);
    }
  }
  assert.equal((await client.kv(topic).get("k")).text(), JSON.stringify(complete));
}

export async function nullWithAKeyIsATombstone() {
  const writes = [
    (value, fields) => client.publish(topic, value, fields),
    (value, fields) => client.publishBatch(topic, [{ value, ...fields }]),
  ];
  const expected = [];
  await create();
  for (const write of writes) {
    for (const key of ["k", new Uint8Array([255])]) {
      await write(null, {});
      await write("null", { key });
      await write(null, { key, headers: { "Ayder-Tombstone": "" } });
      await write(null, { key });
      await write("last", { key, tombstone: true });
      await write(undefined, { key, tombstone: true });
      expected.push(["null", false], ["null", false], ["null", true], ["null", true], ["last", true], ["", true]);
    }
    await assert.rejects(write("", { tombstone: true }), /needs the key/);
    await assert.rejects(write("", { key: "k", tombstone: "false" }), TypeError);
  }
  const records = await take(expected.length, topic);
  assert.deepEqual(records.map((record) => [record.text(), record.isTombstone]), expected);
}

export async function aContinuousQueryTakesItsOptionsForWrongClocks() {
  await create();
  await fill([10_000, 4_000_000_000_000, 20_000, 1].map((at) => ({ at })));
  const late = `${topic}.late`;
  const window = { type: "tumbling", size_ms: 100, time_field: "at" };
  const query = { source: { topic }, aggregate: {}, window, into: { kv: topic, late } };
  await api("PUT", `/streams/${topic}`, query);
  assert.deepEqual((await take(1, late)).map((record) => record.json()), [{ at: 1 }]);
}

export async function aHeadersObjectWorksAsHeaders() {
  await create();
  const headers = new Headers({ type: "sale" });
  await client.publish(topic, "v", { headers });
  await client.publishBatch(topic, [{ value: "v", headers, delayMs: 1 }]);
  const raw = { body: "v", headers: new Headers({ "ayder-header-type": "sale" }) };
  await client.request("POST", `/broker/topics/${topic}/produce`, raw);
  assert.deepEqual((await stored()).map((record) => record.headers?.type), ["sale", "sale", "sale"]);
  assert.deepEqual(warnings, []);
}

// -- Bursts ------------------------------------------------------------------------------------------------------------------

export async function aWriteThatHasWaitedInABurstIsNotRepeated() {
  const arrived = [];
  const server = http.createServer((request, response) => {
    if (arrived.push(request.url) % 3 === 0) request.socket.destroy();
    else response.end("{}");
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const cut = connect({ ...PATIENT, urls: `127.0.0.1:${server.address().port}` });
  const results = await Promise.allSettled(range(150).map((number) => cut.request("POST", `/${number}`)));
  server.closeAllConnections();
  assert.equal(arrived.length, 150);
  assert.equal(results.filter(({ reason }) => reason?.outcome === "unknown").length, 50);
}

export async function aCallThatWaitsInABurstCanTimeOutOrBeAborted() {
  await create();
  const released = deferred();
  const narrow = await throughProxy((_url, pass) => released.promise.then(() => pass()), { ...PATIENT, maxInFlight: 1 });
  const first = narrow.publish(topic, "first");
  const aborted = narrow.publish(topic, "aborted", { signal });
  const body = ["last"];
  const last = narrow.request("POST", `/broker/topics/${topic}/produce`, { body });
  body.pop();
  const late = narrow.publish(topic, "late", { timeoutMs: 20, idempotencyKey: "i" });
  await assert.rejects(late, { outcome: "not_applied", temporary: true, idempotencyKey: "i" });
  stop.abort();
  await assert.rejects(aborted, { code: "aborted", outcome: "not_applied" });
  released.resolve();
  await Promise.all([first, last]);
  await assert.rejects(narrow.request("GET", "/nothing"), { status: 404 });
  await narrow.publish(topic, "later");
  assert.deepEqual((await stored()).map((record) => atob(record.value_b64)), ["first", '["last"]', "later"]);
}

export async function aBurstOutlastsTheDefaultTimeoutOnlyWhileItMakesProgress() {
  let now = 0;
  performance.now = () => now;
  /** Return the number of calls that are sent, out of five, if each takes 20 seconds. */
  async function countSent(status, options) {
    const sent = new Set();
    const respond = (url) => {
      now += 20_000;
      sent.add(url);
      return { status, body: "{}" };
    };
    const slow = await throughProxy(respond, { maxInFlight: 1, ...options });
    await Promise.allSettled(range(5).map((number) => slow.request("POST", `/${number}`)));
    return sent.size;
  }
  assert.equal(await countSent(200), 5);
  assert.equal(await countSent(504), 2);
  assert.equal(await countSent(200, { timeoutMs: 30_000 }), 2);
}

export async function aBurstWithATimeoutIsSentNinetyAtATime() {
  const cases = [[PATIENT, {}, 90], [{}, PATIENT, 90], [{}, {}, 32], [{ maxInFlight: 5 }, PATIENT, 5]];
  const { request } = http;
  for (const [options, callOptions, expected] of cases) {
    const proxied = await throughProxy(() => ({ status: 200 }), options);
    let sent = 0;
    http.request = (...parameters) => ++sent && request(...parameters);
    const burst = Promise.all(range(95).map(() => proxied.request("GET", "/", callOptions)));
    await new Promise((resolve) => process.nextTick(resolve)); // after the calls have started, but before any I/O
    assert.equal(sent, expected);
    await burst;
  }
}

const RATE_LIMITED = { status: 429, headers: { "retry-after": "60" }, body: '{"error":"rate_limited"}' };

export async function aRateLimitDelaysNoAcknowledgement() {
  await fill(["a"]);
  let receives = 0;
  const limited = await throughProxy((url, pass) => {
    const isRefused = url.includes("/commit") || (url.includes("/receive") && ++receives > 1);
    return isRefused ? RATE_LIMITED : pass();
  });
  const commits = Promise.allSettled(range(20).map(() => limited.request("POST", "/broker/commit", { signal })));
  const working = work(() => {}, {}, limited);
  await until(async () => receives > 1 && (await jobs()).length === 0);
  stop.abort();
  await Promise.all([working, commits]);
  assert.deepEqual(warnings, []);
}

export async function aRefusedLongPollSendsNoOtherCallToASilentNode() {
  const full = await listen(({ url }, response) => {
    response.writeHead(url.includes("wait_ms") ? 503 : 200, { connection: "close" }).end('{"error":"overloaded"}');
  });
  let unanswered = 0;
  const both = connect({ ...PATIENT, urls: [full, await listen(() => (unanswered += 1))] });
  const polling = assert.rejects(both.request("GET", "/", { query: { wait_ms: LONG_LEASE_MS }, signal }), { code: "aborted" });
  await until(() => unanswered === 1);
  await both.request("GET", "/");
  assert.equal(unanswered, 1);
  stop.abort();
  await polling;
}

export async function refusalsSendNoOtherCallToANodeThatWasSilent() {
  stopClock();
  for (const [status, error] of [[503, "member_unknown"], [503, "no_quorum"], [504, "timeout"], [500, "internal"]]) {
    const atSilentNode = [];
    let refusals = 0;
    let isSilent = false;
    const silent = await listen(({ url, socket }) => (isSilent ? atSilentNode.push(url) : socket.destroy()));
    const refuse = ({ url }, response) => {
      const isRefused = url.startsWith("/commit");
      if (isRefused) refusals += 1;
      response.writeHead(isRefused ? status : 200, { connection: "close", "retry-after": "0" }).end(JSON.stringify({ error }));
    };
    const all = connect({ ...PATIENT, urls: [silent, await listen(refuse), await listen(refuse)] });
    await all.request("GET", "/heartbeat");
    isSilent = true;

    const end = new AbortController();
    const committing = assert.rejects(all.request("GET", "/commit", { signal: end.signal }), { code: "aborted" });
    await until(() => atSilentNode.length > 0 || refusals > 2);
    const beating = all.request("GET", "/heartbeat", { signal: end.signal });
    await Promise.race([beating, until(() => end.signal.aborted || atSilentNode.length > 1)]);
    end.abort();
    assert.deepEqual(atSilentNode, error === "member_unknown" ? [] : ["/commit?forward=1"]);
    await committing;
  }
}

export async function leasesAndLongPollsDoNotWaitBehindABurst() {
  await fill(["a", "b"]);
  const cas = await client.kv(topic).put("lock", "");
  const released = deferred();
  const extended = deferred();
  const busy = await throughProxy(async (url, pass) => {
    if (url.includes("/produce")) await released.promise;
    if (url.includes("/extend")) extended.resolve();
    return pass();
  });
  const burst = Promise.all(range(100).map((value) => busy.publish(`${topic}.burst`, value)));

  await busy.kv(topic).put("lock", "", { cas, ttlMs: LONG_LEASE_MS });
  await busy.request("GET", `/broker/topics/${topic}/records`, { query: { wait_ms: 1 } });
  await busy.request("GET", `/broker/topics/${topic}/records?wait_ms=1`);
  const consumed = new AbortController();
  await busy.consume(topic, "readers", () => consumed.abort(), { signal: consumed.signal });
  const [job] = (await busy.request("POST", `${queue}/receive?limit=1`)).json().messages;
  await acknowledgeInTransaction(job, busy);
  const handle = ({ attempt }) => (attempt === 1 ? Promise.reject(new Error()) : extended.promise);
  const working = work(handle, { leaseMs: 900, backoffMs: [] }, busy);
  await until(async () => (await jobs()).length === 0);
  stop.abort();
  await working;

  released.resolve();
  await burst;
}

export async function aFailingHandlerIsReportedWithItsRecord() {
  await create(topic, 3);
  await client.publishBatch(topic, range(2).map((value) => ({ value, partition: 2 })));
  const failure = { reason: "not even an Error" };
  const consuming = client.consume(topic, "g", (record) => record.json() === 1 && Promise.reject(failure));
  await assert.rejects(consuming, (error) => error === failure);
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], new RegExp(`offset 1 of partition 2 of topic ${topic}: .*not even an Error`));
}

// -- Batches -----------------------------------------------------------------------------------------------------------------

export async function batchesSpanPagesAndAreCommittedOnlyAfterTheHandler() {
  await fill(range(7));
  const calls = [];
  async function handle(records) {
    calls.push(`${records.splice(0).map((record) => record.text())} of ${await unread()}`); // the array is the handler's own
    if (calls.length === 2) stop.abort();
  }
  await client.consumeBatches(topic, "g", handle, { size: 3, maxWaitMs: LONG_LEASE_MS, pageSize: 2, commitIntervalMs: 0, signal });
  assert.deepEqual(calls, ["0,1,2 of 0,1,2,3,4,5,6", "3,4,5 of 3,4,5,6"]);
  assert.equal(await unread(), "6");
}

export async function anIncompleteBatchIsHandledAfterItsWait() {
  await fill(range(2));
  const waits = [];
  const watched = await throughProxy((url, pass) => {
    waits.push(Number(/wait_ms=(\d+)/.exec(url)?.[1] ?? 0));
    return pass();
  });
  const sizes = [];
  const handle = (records) => sizes.push(records.length) && stop.abort();
  await watched.consumeBatches(topic, "g", handle, { maxWaitMs: 200, signal });
  assert.deepEqual(sizes, [2]);
  assert.ok(Math.max(...waits) <= 200, "a long poll outlasted the batch's wait");
  assert.equal(await unread(), "");
}

export async function aStopLeavesAnIncompleteBatchUncommitted() {
  await fill(range(2));
  const stopping = await throughProxy((url, pass) => (url.includes("wait_ms=5000") ? stop.abort() : pass()));
  const options = { maxWaitMs: LONG_LEASE_MS, commitIntervalMs: 1, signal };
  await stopping.consumeBatches(topic, "g", () => assert.fail(), options);
  assert.equal(await unread(), "0,1");
}

export async function aFailedBatchComesAgainWhole() {
  await fill(range(5));
  const failure = new Error("down");
  const handle = ([first]) => first.json() === 2 && Promise.reject(failure);
  await assert.rejects(client.consumeBatches(topic, "g", handle, { size: 2 }), (error) => error === failure);
  assert.equal(await unread(), "2,3,4");
  assert.ok(wasWarned("a batch of 2 that begins at offset 2 of partition 0"));
}

export async function aBatchHasNoErasedOrFilteredRecords() {
  await create();
  await client.publishBatch(topic, ["a1", "a2", "b1", "a3", "b2"].map((key) => ({ key, value: key })));
  await api("POST", "/broker/erase", { keys: ["a2"], topics: [topic] });
  let batch;
  const handle = (records) => (batch = records.map((record) => record.text())) && stop.abort();
  const options = { size: 2, maxWaitMs: LONG_LEASE_MS, keyPrefix: "a", skipErased: true, signal };
  await client.consumeBatches(topic, "g", handle, options);
  assert.deepEqual(batch, ["a1", "a3"]);
  assert.equal(await unread(), "");
}

// -- Workers -----------------------------------------------------------------------------------------------------------------

export async function aWorkerWaitsForItsTopicAndFillsItsSlotsWithFewRequests() {
  let requests = 0;
  const counted = await throughProxy((_url, pass) => ++requests && pass());
  const done = [];
  const waiting = [];
  async function handle(job) {
    // Each job waits for all slots to be busy, so the worker would hang with fewer.
    await new Promise((resolve) => waiting.push(resolve) === 8 && setImmediate(() => waiting.splice(0).forEach((end) => end())));
    if (done.push(job.json()) === 160) stop.abort();
  }
  const working = work(handle, { concurrency: 8 }, counted);
  await until(() => wasWarned("no topic"));
  await fill(range(160));
  requests = 0;
  await working;
  assert.deepEqual(done, range(160));
  assert.deepEqual(await jobs(), []);
  assert.ok(requests < 30, `${requests} requests`);
}

/** Two workers get jobs that sometimes fail, and lose some responses. Each key must be processed by one at a time, in order. */
async function keepsOrder(order) {
  await create(topic, 4);
  const messages = range(60).map((value) => ({ value, key: `k${value % 6}` }));
  await client.publishBatch(topic, messages);
  let pages = 0;
  const lossy = await throughProxy(async (url, pass) => {
    // The jobs of a lost response come back soon, whereas those that arrive are never redelivered.
    const isLost = url.includes("/receive") && ++pages % 5 === 2;
    const reply = await pass(isLost ? url.replace(/lease_ms=\d+/, "lease_ms=300").replace(/wait_ms=\d+/, "wait_ms=0") : url);
    return !isLost && reply;
  });
  const done = [];
  const failed = new Set();
  const busy = new Set();
  let overlaps = 0;
  let mostBusy = 0;
  async function handle(job) {
    const unit = order === "key" ? job.key : job.partition;
    overlaps += busy.has(unit);
    mostBusy = Math.max(mostBusy, busy.add(unit).size);
    await sleep(job.json() % 3);
    busy.delete(unit);
    if (job.json() % 7 === 0 && !failed.has(job.json())) throw new Error(`${failed.add(job.json()).size} failures`);
    if (done.push({ value: job.json(), key: job.key }) === messages.length) stop.abort();
  }
  await Promise.all([lossy, client].map((worker) => work(handle, { concurrency: 4, order, backoffMs: [5] }, worker)));
  assert.deepEqual(done.toSorted((a, b) => a.key.localeCompare(b.key)), messages.toSorted((a, b) => a.key.localeCompare(b.key)));
  assert.equal(overlaps, 0);
  assert.ok(mostBusy > 1);
  assert.deepEqual(await jobs(), []);
}

export async function keysStayInOrder() {
  await keepsOrder("key");
}

export async function partitionsStayInOrderAndAreGivenUp() {
  await keepsOrder("partition");
  assert.deepEqual((await api("GET", queue)).workers, [null, null, null, null]);
}

export async function failedJobsBecomeDeadLetters() {
  const failures = { error: new Error("\ud800" + "x".repeat(2000)), nothing: undefined, permanent: new PermanentError("never") };
  await fill(Object.keys(failures));
  const deadLetter = `dead.${topic}`;
  await create(deadLetter);
  const working = work((job) => Promise.reject(failures[job.text()]), { deadLetter, maxAttempts: 2, backoffMs: [] });
  await until(async () => (await stored(deadLetter)).length === 3);
  stop.abort();
  await working;
  const describe = ({ headers }) => [headers["ayder-dead-attempts"], headers["ayder-dead-reason"].slice(0, 9)];
  const letters = (await stored(deadLetter)).map(describe);
  assert.deepEqual(letters.sort(), [["1", "Permanent"], ["2", "Error: \ufffdx"], ["2", "undefined"]]);
}

export async function aPermanentErrorWithoutADeadLetterTopicIsRetried() {
  await fill(["a"]);
  await work((job) => (job.attempt === 1 ? Promise.reject(new PermanentError()) : stop.abort()), { backoffMs: [] });
  assert.deepEqual(await jobs(), []);
}

export async function aJobOutlastsItsLeaseUntilThatIsLost() {
  await fill(["a"]);
  let extensions = 0;
  const counted = await throughProxy(async (url, pass) => {
    const reply = await pass();
    if (url.includes("/extend") && reply.status === 200) extensions += 1;
    return reply;
  });
  const working = work((job) => once(job.signal, "abort"), { leaseMs: 600 }, counted);
  await until(() => extensions >= 4);
  stop.abort();
  await api("POST", `${queue}/purge`);
  await working;
  assert.ok(wasWarned("was aborted"));
}

export async function aJobWhoseLeaseCannotBeExtendedIsAbortedAndNotAcknowledged() {
  await fill(["a"]);
  const cutOff = await throughProxy((url, pass) => !url.includes("/extend") && pass());
  await work((job) => once(job.signal, "abort").then(() => stop.abort()), { leaseMs: 300 }, cutOff);
  assert.deepEqual(await jobs(), [["a", "waiting", 0]]);
}

export async function aSilentExtensionIsRetriedBeforeTheLeaseExpires() {
  await fill(["a"]);
  // The test starts the only extension, so the second request must be its retry.
  let extend;
  globalThis.setInterval = (callback) => void (extend = callback);
  let extensions = 0;
  const silent = await throughProxy((url, pass) => (url.includes("/extend") && ++extensions === 1 ? deferred().promise : pass()));
  await work(() => extend().then(() => stop.abort()), { leaseMs: 10_000 }, silent);
  assert.equal(extensions, 2);
}

export async function aLeaseIsExtendedWhileItsAcknowledgementIsDelayed() {
  await fill(["a"]);
  const extended = deferred();
  const slow = await throughProxy(async (url, pass) => {
    if (url.includes("/extend")) extended.resolve();
    if (url.includes("/ack")) await extended.promise;
    return pass();
  });
  await work(() => stop.abort(), { leaseMs: 300 }, slow);
  assert.deepEqual(await jobs(), []);
}

export async function aJobThatArrivesAfterItsPartitionHasMovedOnIsNotStarted() {
  await fill(["a", "b"]);
  const started = [];
  let receives = 0;
  const slow = await throughProxy(async (url, pass) => {
    const reply = await pass();
    if (!url.includes("/receive")) return reply;
    const done = new AbortController();
    if (++receives === 1) await work((job) => started.push(job.text()) === 2 && done.abort(), { signal: done.signal });
    else stop.abort();
    return reply;
  });
  await work((job) => started.push(job.text()), { order: "partition", leaseMs: 300 }, slow);
  assert.deepEqual(started, ["a", "b"]);
}

export async function aFirstAcknowledgementOfAFinishedJobIsALostLease() {
  await fill(["acknowledged with a receive", "acknowledged alone"]);
  const other = connect(PATIENT);
  await work(async (job) => {
    await acknowledgeInTransaction(job, other);
    await assert.rejects(acknowledgeInTransaction(job), { code: "lease_lost" });
    if (job.offset === 1n) stop.abort();
  });
  assert.deepEqual(warnings.map((message) => message.includes("leases were lost")), [true, true]);
}

export async function aJobThatItsTransactionAcknowledgedIsNotLost() {
  await fill(["a"]);
  let extend;
  globalThis.setInterval = (callback) => void (extend = callback);
  await work(async (job) => {
    stop.abort();
    await acknowledgeInTransaction(job, client, { put: { namespace: topic, key: "k", value: job.text() } });
    await extend();
  });
  assert.deepEqual(warnings, []);
  assert.deepEqual(await jobs(), []);
  assert.equal((await client.kv(topic).get("k")).text(), "a");
}

export async function aWorkerAcknowledgesAJobUnlessItsTransactionIsKnownToHaveDoneSo() {
  await fill(["applied", "refused", "unknown and applied", "unknown and not applied"]);
  const acknowledged = [];
  let current;
  const lossy = await throughProxy(async (url, pass, { body }) => {
    if (!url.includes("/transaction")) return /"(ack|receipts)"/.test(body) ? acknowledged.push(current) && pass() : pass();
    const reply = current !== "unknown and not applied" && (await pass());
    return !current.startsWith("unknown") && reply;
  });
  async function handle(job) {
    current = job.text();
    if (job.offset === 3n) stop.abort();
    const body = { operations: [{ ack: { topic, group: "g", receipts: [job.receipt] } }] };
    // The second transaction reuses the key of the first.
    if (job.offset < 2n) body.idempotency_key = topic;
    await lossy.request("POST", "/broker/transaction", { body }).catch(() => {});
  }
  await work(handle, { prefetch: false }, lossy);
  assert.deepEqual(acknowledged, ["refused", "unknown and applied", "unknown and not applied"]);
  assert.deepEqual([await jobs(), warnings], [[], []]);
}

export async function aHandlerThatTimesOutFailsItsAttempt() {
  const handlers = {
    returns: (job) => once(job.signal, "abort"),
    throws: (job) => sleep(LONG_LEASE_MS, null, { signal: job.signal }),
    hangs: () => deferred().promise,
    succeeds: () => stop.abort(),
  };
  await fill(Object.keys(handlers));
  const deadLetter = `dead.${topic}`;
  await create(deadLetter);
  await work((job) => handlers[job.text()](job), { timeoutMs: 20, deadLetter, maxAttempts: 1 });
  const reasons = (await stored(deadLetter)).map(({ headers }) => headers["ayder-dead-reason"]);
  assert.deepEqual(reasons, Array(3).fill("TimeoutError: the handler did not return within 20 ms"));
}

export async function aStopFinishesJobsUntilTheGracePeriodEnds() {
  await fill(["quick", "slow", "later"]);
  async function handle(job) {
    if (job.text() === "quick") return once(signal, "abort");
    stop.abort();
    await once(job.signal, "abort");
  }
  await work(handle, { concurrency: 2, graceMs: 50 });
  assert.deepEqual(await jobs(), [["slow", "waiting", 0], ["later", "waiting", 0]]);
}

export async function aStopDoesNotWaitForeverForAHandlerThatIgnoresItsSignal() {
  await fill(["a"]);
  await work(() => new Promise(() => stop.abort()), { graceMs: 0, timeoutMs: LONG_LEASE_MS });
  assert.deepEqual(await jobs(), [["a", "leased", 1]]);
}

export async function aJobThatArrivesAfterTheStopIsReleased() {
  await fill(["a"]);
  const stopping = await throughProxy((_url, pass) => pass().finally(() => stop.abort()));
  await work(() => assert.fail(), {}, stopping);
  assert.deepEqual(await jobs(), [["a", "waiting", 0]]);
}

export async function aWorkerEndsIfItsTopicIsDeletedOrItsTokenIsWrong() {
  await fill(["a"]);
  await assert.rejects(work(() => {}, {}, connect({ token: "wrong" })), { code: "unauthorized" });
  await assert.rejects(work(() => api("DELETE", `/broker/topics/${topic}`)), { code: "topic_not_found" });
}

export async function aDelayedRecordWaits() {
  await client.publish(topic, "a", { delayMs: LONG_LEASE_MS, partition: 0 });
  await client.publish(topic, "b", { partition: 0 });
  await work(() => stop.abort());
  assert.deepEqual(await jobs(), [["a", "delayed", 0]]);
}

// -- Consumers ---------------------------------------------------------------------------------------------------------------

export async function aConsumerFollowsNewAndRecreatedTopics() {
  const seen = [];
  const handle = (record) => seen.push(`${record.topic} ${record.text()}`);
  const consuming = client.consume([`${topic}.*`], "g", handle, { signal });
  const expected = [];
  for (const [name, value] of [["a", "1"], ["b", "2"], ["a", "3"]]) {
    if (value === "3") await api("DELETE", `/broker/topics/${topic}.a`);
    await client.publish(`${topic}.${name}`, value);
    expected.push(`${topic}.${name} ${value}`);
    await until(() => seen.length >= expected.length);
  }
  stop.abort();
  await consuming;
  assert.deepEqual(seen, expected);
  assert.ok(wasWarned("deleted"));
}

export async function aConsumerResumesAfterAStopOrAnExceptionWithinAPage() {
  await fill(range(6));
  assert.deepEqual((await take(2, topic)).map((record) => record.offset), [0n, 1n]);
  const failure = new Error("the handler failed");
  await assert.rejects(client.consume(topic, "g", (record) => record.json() === 4 && Promise.reject(failure)), failure);
  assert.deepEqual((await take(2, topic)).map((record) => record.offset), [4n, 5n]);
  assert.equal((await api("GET", `/broker/groups?topic=${topic}`)).groups[0].lag, 0);
}

async function unread() {
  return (await api("GET", `/broker/topics/${topic}/records?group=g`)).messages.map(({ value }) => value).join();
}

export async function anIntervalCommitsDuringASlowHandlerAndWhileNothingArrives() {
  await fill(range(4));
  const handle = (record) => record.json() === 2 && until(async () => (await unread()) === "2,3");
  const consuming = client.consume(topic, "g", handle, { commitIntervalMs: 10, signal });
  await until(async () => (await unread()) === "");
  await fill([4]);
  await until(async () => (await unread()) === "");
  stop.abort();
  await consuming;
}

export async function anIntervalLeavesPagesUncommittedUntilTheHandlerFails() {
  await fill([0]);
  async function handle(record) {
    if (record.json() === 0) await fill([1]);
    if (record.json() === 1) await fill([2, 3]);
    if (record.json() === 3) throw new Error(await unread());
  }
  await assert.rejects(client.consume(topic, "g", handle, { commitIntervalMs: LONG_LEASE_MS }), { message: "1,2,3" });
  assert.equal(await unread(), "3");
}

export async function aRefusedCommitEndsAConsumerWithAnInterval() {
  await fill([0]);
  let commits = 0;
  const forbidden = { status: 403, body: '{"error":"forbidden"}' };
  const refusing = await throughProxy((url, pass) => {
    return url.includes("/commit") && ++commits > 1 ? forbidden : pass(url.replace("wait_ms=5000", "wait_ms=10"));
  });
  const handle = (record) => record.json() === 0 && fill([1]);
  await assert.rejects(refusing.consume(topic, "g", handle, { commitIntervalMs: 10 }), { code: "forbidden" });
}

export async function aSlowLastCommitGoesOnBesideItsRetry() {
  stopClock();
  await fill([0]);
  const { promise: isRetried, resolve: noteRetry } = deferred();
  let commits = 0;
  let isFirstOpen;
  async function respondOnlyToTheFirst(url, pass, { socket }) {
    if (!url.includes("/commit")) return pass();
    if (++commits > 1) {
      noteRetry();
      return deferred().promise;
    }
    await isRetried;
    isFirstOpen = !socket.destroyed;
    return pass();
  }
  const slow = await throughProxy(respondOnlyToTheFirst);
  const consuming = slow.consume(topic, "g", () => stop.abort(), { signal });
  await until(() => isFirstOpen !== undefined);
  assert.ok(isFirstOpen);
  await consuming;
  assert.deepEqual(warnings, []);
  assert.equal(await unread(), "");
}

export async function aDeletedTopicDoesNotPreventTheLastCommit() {
  await fill(range(2));
  await fill(range(2), `${topic}.other`);
  const topics = new Set();
  async function handle(record) {
    if (topics.add(record.topic).size < 2) return;
    await api("DELETE", `/broker/topics/${topic}.other`);
    stop.abort();
  }
  await client.consume(`${topic}*`, "g", handle, { signal });
  assert.doesNotMatch(await unread(), /0/);
}

export async function aConsumerStartsAtTheLatestRecordOnlyOnce() {
  await fill(["old"], `${topic}.a`);
  const stopping = await throughProxy((url, pass) => pass().finally(() => url.includes("/commit") && stop.abort()));
  await stopping.consume(`${topic}.*`, "g", () => assert.fail(), { start: "latest", signal });
  await fill(["new"], `${topic}.b`);
  await fill(["new"], `${topic}.a`);
  assert.deepEqual((await take(2, `${topic}.*`, { start: "latest" })).map((record) => record.text()), ["new", "new"]);
}

export async function aConsumerFromTheLatestRecordGetsAnUnhandledOneAgain() {
  const { promise: hasStarted, resolve } = deferred();
  const watched = await throughProxy((url, pass) => pass().finally(() => url.includes("/start") && resolve()));
  const consuming = watched.consume(`${topic}.*`, "g", () => Promise.reject(new Error("down")), { start: "latest" });
  const failing = assert.rejects(consuming, /down/);
  await hasStarted;
  await client.publish(`${topic}.a`, "first", { partition: 1 });
  await failing;
  const { messages } = await api("GET", `/broker/records?topics=${topic}.*&group=g&default_from=latest`);
  assert.deepEqual(messages.map((record) => record.value), ["first"]);
}

export async function aConsumerWarnsOnceOfANameThatMatchesNothing() {
  await fill([0]);
  const handle = (record) => (record.json() === 2 ? stop.abort() : fill([record.json() + 1]));
  await client.consume([topic, "misspelt.*"], "g", handle, { signal });
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /matches misspelt\.\*;/);
}

export async function aConsumerSkipsErasedRecordsUnlessItAsksForThem() {
  await create();
  await client.publish(topic, 1, { key: "ann" });
  await fill(["", 2]);
  await api("POST", "/broker/erase", { keys: ["ann"], topics: [topic] });
  const consuming = client.consume(topic, "g", (record) => record.json(), { skipErased: false });
  await assert.rejects(consuming, { name: "SyntaxError", message: /offset 0 .* erased.*skipErased/ });
  assert.deepEqual((await take(2, topic)).map((record) => record.text()), ["", "2"]);
}

export async function aConsumerFiltersAndGetsWholeRecords() {
  const headers = { type: "order.paid" };
  const value = Buffer.from([255]);
  await client.publish(topic, "other", { partition: 3, headers: { type: "refund" } });
  await client.publish(topic, value, { partition: 3, key: "é", headers });
  const [record] = await take(1, topic, { header: "type:order.*" });
  const expected = { topic, partition: 3, offset: 1n, key: "é", keyBytes: Buffer.from("é"), headers, value };
  assert.deepEqual({ ...record }, { ...expected, timestampMs: (await stored())[1].timestamp_ms, member: record.member });
  assert.throws(() => record.text(), TypeError);
}

export async function consumersAndWorkersOutlastTheTimeoutOfACall() {
  await fill(["a"]);
  const unavailable = { status: 503, headers: { "retry-after": "60" }, body: '{"error":"no_quorum","message":"no leader"}' };
  let failures = 2;
  const impatient = await throughProxy((_url, pass) => (failures-- > 0 ? unavailable : pass()), { timeoutMs: 59_000 });
  const seen = [];
  const handle = (record) => seen.push(record.text()) === 2 && stop.abort();
  await Promise.all([impatient.consume(topic, "readers", handle, { signal }), work(handle, {}, impatient)]);
  assert.deepEqual(seen, ["a", "a"]);
  assert.ok(wasWarned("no leader"));
}

async function readAll(options, via = client) {
  const values = [];
  for await (const record of via.read(topic, options)) values.push(record.json());
  return values;
}

export async function readsTheLastRecordsOfAKey() {
  await client.publishBatch(topic, range(4200).map((value) => ({ value, key: value % 2 ? "ann" : "bob" })));
  assert.deepEqual(await readAll({ key: "bob", start: "last:2" }), [4196, 4198]);
  assert.deepEqual(await readAll({ key: "ann", start: "last:2050" }), range(2050).map((number) => 101 + 2 * number));
  assert.equal((await readAll()).length, 4200);
  await assert.rejects(readAll({ start: "last:2" }), { code: "invalid_request" });
}

export async function readsOnlyTheKeysOwnPartitionOrANamedOne() {
  await create(topic, 2);
  const [{ partition }] = await client.publishBatch(topic, range(2100).map((value) => ({ value, key: "k" })));
  await client.publish(topic, -1, { key: "k", partition: 1 - partition });
  assert.equal((await readAll({ key: "k" })).length, 2101);
  assert.deepEqual(await readAll({ key: "k", ownPartition: true }), range(2100));
  assert.deepEqual(await readAll({ partition }), range(2100));
  assert.deepEqual(await readAll({ partition: 1 - partition }), [-1]);

  for (const place of [{ ownPartition: true }, { partition }]) {
    assert.deepEqual(await readAll({ ...place, key: "k", start: "last:2", endOffset: 60n }), [58, 59]);
    assert.deepEqual(await readAll({ ...place, key: "k", endOffset: 2050 }), range(2050));
    assert.deepEqual(await readAll({ ...place, key: "k", endOffset: 0 }), []);
    assert.deepEqual(await readAll({ ...place, key: "k", start: "last:1", endOffset: null, since: null, until: null }), [2099]);
  }
  for (const options of [{ ownPartition: true }, { ownPartition: true, key: "k", partition }, { key: "k", endOffset: 1 }]) {
    await assert.rejects(readAll(options), TypeError);
  }
}

export async function aPageHasAtMostPageSizeRecords() {
  await fill(range(5));
  const counts = [];
  async function countRecords(url, pass) {
    const reply = await pass();
    if (url.includes("/records")) counts.push(JSON.parse(reply.body).count);
    return reply;
  }
  const counting = await throughProxy(countRecords);
  await readAll({ pageSize: 2 }, counting);
  await counting.consume(topic, "g", (record) => record.json() === 4 && stop.abort(), { pageSize: 3, signal });
  assert.deepEqual(counts.filter(Boolean), [2, 2, 1, 3, 2]);
}

export async function readsBetweenTwoTimes() {
  const timeOf = (value) => 1_700_000_000_000 + 1000 * value;
  const body = range(4).map((value) => JSON.stringify({ value: `${value}`, key: "k", timestamp_ms: timeOf(value) })).join("\n");
  await client.request("POST", `/broker/topics/${topic}/produce-ndjson?format=records`, { body });
  for (const form of [(time) => time, (time) => new Date(time), (time) => new Date(time).toISOString().replace("Z", "+00:00")]) {
    assert.deepEqual(await readAll({ since: form(timeOf(1)), until: form(timeOf(3)) }), [1, 2]);
  }
  assert.deepEqual(await readAll({ key: "k", start: "last:1", until: timeOf(2) }), [1]);
  await assert.rejects(readAll({ since: new Date(NaN) }), RangeError);
  await assert.rejects(readAll({ since: timeOf(1) / 1000 }), { code: "invalid_request", message: /milliseconds/ });
}

export async function aReadStartsAtADate() {
  await fill([0]);
  assert.deepEqual(await readAll({ start: new Date("2020-01-01") }), [0]);
  assert.deepEqual(await readAll({ start: new Date("2100-01-01") }), []);
}
