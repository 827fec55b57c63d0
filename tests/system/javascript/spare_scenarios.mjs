// Tests of a worker's spare jobs. test_client.py runs each exported function in a process of its own.
import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { PermanentError, connect } from "ayder";
import { PATIENT, api, client, create, deferred, fill, range, signal, stop, stopClock } from "./scenario_helpers.mjs";
import { startProxy, throughProxy, topic, until, valuesIn, warnings } from "./scenario_helpers.mjs";

const HOLD_MS = 100;
/** By this job, a worker whose jobs take no time holds spare ones and finished ones. */
const WARM = 150;
const queue = `/broker/queue/${topic}/g`;
const work = (handle, options, via = client) => via.work(topic, "g", handle, { leaseMs: 600_000, signal, ...options });
const inFlight = async () => (await api("GET", queue)).in_flight;

/** Take the jobs that are due, and return the value and attempt of each. */
async function remaining() {
  const { messages } = await api("POST", `${queue}/receive?limit=10000&lease_ms=600000`);
  return messages.length === 0 ? [] : [...messages.map(({ value, attempt }) => [Number(value), attempt]), ...(await remaining())];
}

const firstAttempts = (from, to) => range(to).slice(from).map((value) => [value, 1]);

/** Let jobs take no time, and holds last until the test calls `fireTimer`, or `passTime` for a blocked event loop. */
function manualHolds() {
  stopClock();
  const { setTimeout } = globalThis;
  let now = 0;
  let fire = () => {};
  performance.now = () => now;
  globalThis.setTimeout = (callback, delayMs, ...rest) => {
    if (delayMs !== HOLD_MS) return setTimeout(callback, delayMs, ...rest);
    fire = callback;
  };
  return { fireTimer: () => fire(), passTime: (delayMs) => void (now += delayMs) };
}

export async function quickJobsShareRequests() {
  manualHolds();
  await fill(range(600));
  let requests = 0;
  const counted = await throughProxy((_url, pass) => ++requests && pass());
  const done = [];
  await work((job) => done.push(job.json()) === 600 && stop.abort(), {}, counted);
  assert.deepEqual(done, range(600));
  assert.deepEqual([await inFlight(), await remaining(), warnings], [0, [], []]);
  assert.ok(requests < 40, `${requests} requests`);
}

export async function slowJobsShortLeasesAndTheOptionTakeNoSpareJobs() {
  const { passTime } = manualHolds();
  await fill(range(3 * 40));
  const watched = await throughProxy((url, pass) => assert.doesNotMatch(url, /spare/) ?? pass());
  for (const [jobMs, options] of [[11, {}], [0, { prefetch: false }], [0, { leaseMs: 4999 }]]) {
    const done = new AbortController();
    let count = 0;
    await work(() => (++count === 40 ? done.abort() : passTime(jobMs)), { ...options, signal: done.signal }, watched);
  }
  await assert.rejects(work(() => {}, { prefetch: 0 }), TypeError);
}

export async function noAcknowledgementWaitsIfTheNodeGivesNoSpareJobs() {
  manualHolds();
  await fill(range(40));
  const older = await throughProxy((url, pass) => pass(url.replace(/spare=\d+&/, "")));
  const leased = [];
  await work(async () => leased.push(await inFlight()) === 40 && stop.abort(), {}, older);
  assert.deepEqual([leased, warnings], [Array(40).fill(1), []]);
}

export async function aSlowJobFreesTheOthers() {
  const { fireTimer } = manualHolds();
  await fill(range(400));
  await work(async (job) => {
    if (job.json() !== WARM) return;
    assert.ok((await inFlight()) > 2);
    fireTimer();
    await until(async () => (await inFlight()) === 1);
    assert.deepEqual(await remaining(), firstAttempts(WARM + 1, 400));
    stop.abort();
  });
  assert.deepEqual(warnings, []);
}

export async function aReleaseThatTimesOutIsRetriedAndRepeatsNoJobIfItArrivesLate() {
  const { fireTimer } = manualHolds();
  await fill(range(400));
  let sendLate;
  const delaying = await throughProxy((url, pass) => {
    if (!url.includes("/release") || sendLate) return pass();
    sendLate = pass;
    return { status: 504, headers: { "retry-after": "60" }, body: '{"error":"result_lost"}' };
  });
  const done = [];
  let lateStatus;
  async function handle(job) {
    done.push([job.json(), job.attempt]);
    if (job.json() === WARM) fireTimer();
    if (job.json() === WARM + 1) lateStatus = (await sendLate()).status;
    if (job.json() === 399) stop.abort();
  }
  await work(handle, {}, delaying);
  assert.deepEqual([done, lateStatus, await inFlight()], [firstAttempts(0, 400), 409, 0]);
}

export async function spareJobsAreRenewedAndOneThatHasLostItsLeaseDoesNotStart() {
  manualHolds();
  let extend;
  globalThis.setInterval = (callback) => void (extend = callback);
  await fill(range(400));
  const finishing = await throughProxy(async (url, pass, { body }) => {
    if (url.includes("/extend")) await api("POST", `${queue}/ack`, { receipts: JSON.parse(body).receipts.slice(-1) });
    return pass();
  });
  const done = [];
  async function handle(job) {
    done.push(job.json());
    if (job.json() === WARM) await extend();
    if (job.json() === 399) stop.abort();
  }
  await work(handle, {}, finishing);
  assert.deepEqual([done.length, await inFlight(), warnings], [399, 0, []]);
}

export async function oneSlotKeepsEachPartitionInOrderWhileItReleasesJobs() {
  const { fireTimer, passTime } = manualHolds();
  await create(topic, 3);
  await client.publishBatch(topic, range(3000).map((value) => ({ value, partition: value % 3 })));
  let releases = 0;
  const slowToRelease = await throughProxy(async (url, pass) => {
    if (url.includes("/release") && ++releases) await sleep(30);
    return pass();
  });
  let state = 1;
  const endings = [fireTimer, () => passTime(HOLD_MS), () => void api("POST", `${queue}/hold`, { for_ms: 1 })];
  const offsets = [[], [], []];
  function handle({ partition, offset, attempt }) {
    offsets[partition].push(attempt === 1 && Number(offset));
    if (offsets.flat().length === 3000) return stop.abort();
    state = (state * 48_271) % 2_147_483_647;
    return endings[state % 400]?.();
  }
  await work(handle, {}, slowToRelease);
  assert.deepEqual(offsets, Array(3).fill(range(1000)));
  assert.ok(releases > 5, `${releases} releases`);
  assert.deepEqual([await inFlight(), warnings], [0, []]);
}

export async function aFailureOrARequestThatStopsDeliveryReleasesTheSpareJobsAtOnce() {
  manualHolds();
  const other = connect(PATIENT);
  const post = (path, body) => other.request("POST", path, { body });
  const later = ({ receipt }) => ({ receipts: [receipt], delay_ms: 600_000 });
  const actions = [
    () => Promise.reject(new Error()),
    () => Promise.reject(new PermanentError()),
    (_job, path) => post(`${path}/hold`, { for_ms: 1 }),
    (_job, path) => post(`${path}/pause`).then(() => post(`${path}/resume`)),
    (job, path) => post(`${path}/release`, later(job)),
    (job, _path, group) => post("/broker/transaction", { operations: [{ nack: { topic, group, ...later(job) } }] }),
  ];
  await fill(range(400));
  for (const [number, action] of actions.entries()) {
    const group = `g${number}`;
    const path = `/broker/queue/${topic}/${group}`;
    const done = new AbortController();
    const seen = [];
    async function handle(job) {
      if (job.json() < WARM) return;
      seen.push([job.json(), job.attempt, (await api("GET", path)).in_flight > 1]);
      await (job.json() === WARM ? action(job, path, group) : done.abort());
    }
    await client.work(topic, group, handle, { leaseMs: 600_000, backoffMs: [600_000], signal: done.signal });
    assert.deepEqual(seen, [[WARM, 1, true], [WARM + 1, 1, false]], String(action));
  }
}

export async function spareJobsThatWereOnTheirWayDuringAHoldDoNotStart() {
  manualHolds();
  await fill(range(400));
  let hasHeld = false;
  const holding = await throughProxy(async (url, pass) => {
    const reply = await pass();
    if (hasHeld || !url.includes("spare=8")) return reply;
    hasHeld = true;
    await api("POST", `${queue}/hold`, { for_ms: 600_000 });
    return reply;
  });
  let startedAfterHold = 0;
  const working = work(() => hasHeld && ++startedAfterHold, {}, holding);
  await until(async () => startedAfterHold > 0 && (await inFlight()) === 0);
  stop.abort();
  await working;
  assert.equal(startedAfterHold, 1);
}

export async function aStopAcknowledgesTheFinishedJobsAndReleasesTheOthers() {
  manualHolds();
  await fill(range(1000));
  const done = [];
  await work((job) => done.push(job.json()) === WARM && stop.abort(), { concurrency: 4 });
  assert.equal(await inFlight(), 0);
  const all = [...done.map((value) => [value, 1]), ...(await remaining())];
  assert.deepEqual(all.sort(([one], [other]) => one - other), firstAttempts(0, 1000));
  assert.deepEqual(warnings, []);
}

export async function theOutputOfSeveralJobsSharesARequestBeforeTheirAcknowledgement() {
  manualHolds();
  const output = `${topic}.out`;
  await create(output);
  await fill(range(600));
  let [requests, acknowledged] = [0, 0];
  const watched = await throughProxy(async (url, pass, { body }) => {
    requests += 1;
    const { ack, receipts } = /\/(receive|ack)/.test(url) && body.length > 0 ? JSON.parse(body) : {};
    acknowledged += (ack ?? receipts ?? []).length;
    assert.ok((await valuesIn(output)).length >= acknowledged);
    return pass();
  });
  const producer = watched.producer(output);
  function handle(job) {
    producer.send(job.value);
    if (job.json() === 599) stop.abort();
  }
  await work(handle, {}, watched);
  assert.deepEqual([await valuesIn(output), acknowledged], [range(600), 600]);
  assert.ok(requests < 80, `${requests} requests`);
}

export async function aRejectedRecordOfASpareJobFailsOnlyThatJob() {
  manualHolds();
  const output = `${topic}.out`;
  await create(output);
  await fill(range(400));
  const producer = client.producer(output);
  const attempts = [];
  function handle(job) {
    const isBad = job.json() === WARM && job.attempt === 1;
    producer.send(job.value, { partition: isBad ? 1 : 0 });
    if (attempts.push(job.attempt) === 401) stop.abort();
  }
  await work(handle, { backoffMs: [] });
  assert.deepEqual((await valuesIn(output)).sort((one, other) => one - other), range(400));
  assert.deepEqual(attempts.filter((attempt) => attempt > 1), [2]);
}

export async function finishedJobsAreAcknowledgedDuringASlowOneOnceTheirOutputIsStored() {
  const { fireTimer } = manualHolds();
  await fill(range(400));
  const { promise: mayStore, resolve: letStore } = deferred();
  const producer = (await throughProxy((_url, pass) => mayStore.then(() => pass()))).producer(`${topic}.out`);
  await work(async (job) => {
    if (job.json() === WARM - 1) producer.send("late");
    if (job.json() !== WARM) return;
    fireTimer();
    await until(async () => (await inFlight()) === 2);
    letStore();
    await until(async () => (await inFlight()) === 1);
    stop.abort();
  });
  assert.deepEqual(warnings, []);
}

export async function lostResponsesLoseNoSpareJob() {
  const { fireTimer } = manualHolds();
  const deadLetter = `${topic}.dead`;
  await Promise.all([fill(range(2000)), create(deadLetter)]);
  const lost = new Set();
  const lossy = await throughProxy(async (url, pass) => {
    const reply = await pass();
    const kind = /release\?spare|ack\?|spare=(8|256)&/.exec(url)?.[0];
    return kind && !lost.has(kind) ? void lost.add(kind) : reply;
  });
  const done = new Set();
  async function handle(job) {
    if (done.add(job.json()).size % 300 === 0) fireTimer();
    if (done.size % 600 === 0) await until(() => lost.has("ack?"));
    if (done.size === 2000) stop.abort();
  }
  await work(handle, { leaseMs: 5000, maxAttempts: 3, backoffMs: [], deadLetter }, lossy);
  assert.equal(lost.size, 4);
  assert.deepEqual([await inFlight(), await remaining(), await valuesIn(deadLetter)], [0, [], []]);
}

/** Workers are killed at different points. Only a job that was running may be dead, and each finished one has its output. */
export async function aKillLosesNoJobAndNoOutput() {
  const COUNT = 700;
  const slowUrl = await startProxy((_url, pass) => sleep(30).then(() => pass()));
  async function check(maxAttempts, concurrency, fatal) {
    const name = `${topic}.${maxAttempts}.${concurrency}`;
    const path = `/broker/queue/${name}/g`;
    await Promise.all([fill(range(COUNT), name), create(`${name}.out`), create(`${name}.dead`)]);
    await api("PATCH", path, { max_attempts: maxAttempts, dead_letter: `${name}.dead`, backoff_ms: [] });
    const child = fork(new URL("killed_worker.mjs", import.meta.url), [name, concurrency, fatal, slowUrl], { execArgv: [] });
    assert.deepEqual(await once(child, "exit"), [null, "SIGKILL"]);
    const { in_flight: leased } = await api("GET", path);
    assert.equal(leased > concurrency, maxAttempts >= 3, `${leased} jobs were leased`);

    const done = new AbortController();
    const producer = client.producer(`${name}.out`);
    const working = client.work(name, "g", (job) => producer.send(job.value), { concurrency: 64, signal: done.signal });
    await until(async () => (await api("GET", `${path}/jobs`)).jobs.length === 0);
    done.abort();
    await working;
    const dead = await valuesIn(`${name}.dead`);
    assert.deepEqual(dead, maxAttempts === 1 ? [fatal] : []);
    assert.deepEqual(new Set([...(await valuesIn(`${name}.out`)), ...dead]), new Set(range(COUNT)));
  }
  await Promise.all([check(3, 1, WARM), check(3, 8, 400), check(2, 4, 60), check(1, 1, 40)]);
}
