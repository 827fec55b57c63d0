// Tests of consumers that share a group's partitions. test_client.py runs each exported function in a process of its own.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "ayder";
import { api, client, create, deferred, fill, range } from "./scenario_helpers.mjs";
import { throughProxy, topic, until, warnings, wasWarned } from "./scenario_helpers.mjs";
import { NEVER_MS, Running, block, changed, commitInTransaction, fillEach, group } from "./sharing_helpers.mjs";
import { intercepting, members, quick, refusal, unread } from "./sharing_helpers.mjs";

// -- Dividing the partitions -------------------------------------------------------------------------------------------------

export async function aJoinAndAStopMovePartitionsAndRepeatNothing() {
  await create(topic, 2);
  const first = new Running({ commitIntervalMs: NEVER_MS });
  for (const value of ["a", "b"]) {
    await fillEach(2, value);
    await until(() => first.seen.filter((each) => each === value).length === 2);
  }
  const second = new Running({ commitIntervalMs: NEVER_MS });
  await until(() => second.owned === 1);
  await fillEach(2, "c");
  assert.deepEqual(await first.stopAfter(5), [..."aabbc"]);
  assert.equal((await members()).length, 1);
  await fillEach(2, "d");
  assert.deepEqual(await second.stopAfter(3), [..."cdd"]);

  assert.deepEqual(first.changes, ["+0+1", "-1", "-0"]);
  assert.deepEqual(second.changes, ["+1", "+0", "-0-1"]);
  assert.deepEqual(await unread(), []);
  assert.deepEqual(warnings, []);
}

export async function aPartitionMovesOnlyAfterItsHandlerAndItsCommit() {
  await create(topic, 2);
  const { promise: mayReturn, resolve: letReturn } = deferred();
  let [isHandling, offers, commits] = [false, 0, 0];
  async function heartbeat(pass, { holds }) {
    const reply = await pass();
    if (holds !== "none" && JSON.parse(reply.body).assignment !== holds) offers += 1;
    return reply;
  }
  const outage = { ...refusal(503, "no_quorum"), headers: { "retry-after": "60" } };
  const commit = (pass) => ([2, 3].includes(++commits) ? outage : pass()); // the first is that of the empty page
  function handle() {
    isHandling = true;
    return mayReturn;
  }
  const first = new Running({ via: await intercepting({ heartbeat, commit }), handle, commitIntervalMs: NEVER_MS });
  await until(() => commits === 1);
  await client.publish(topic, "slow", { partition: 1 });
  await until(() => isHandling);

  const second = new Running();
  await until(() => offers >= 3);
  assert.equal(second.owned, 0);
  letReturn();
  await until(() => second.owned === 1);
  await client.publish(topic, "next", { partition: 1 });
  assert.deepEqual(await second.stopAfter(1), ["next"]);
  assert.deepEqual(await first.stopAfter(1), ["slow"]);
}

export async function anOfferIsNotAdoptedAfterALostResponse() {
  await create(topic, 2);
  await fillEach(2, "a");
  const rival = `/broker/groups/${group}/members/rival`;
  const { sequence, assignment } = await api("PUT", rival, { topics: topic });
  const { promise: mayReturn, resolve: letReturn } = deferred();
  const held = new Set();
  let [isLosing, lost, offered] = [false, 0, undefined];
  async function heartbeat(pass, { holds }) {
    held.add(holds);
    const reply = await pass();
    if (isLosing) return void (lost += 1);
    const fields = JSON.parse(reply.body);
    isLosing = offered === undefined && fields.partitions[topic]?.length === 2;
    if (isLosing) offered = fields.assignment;
    return reply;
  }
  const consumer = new Running({ via: await intercepting({ heartbeat }), handle: () => mayReturn });
  await until(() => held.size > 0 && members().then((all) => all.length === 2));
  const smaller = await api("PUT", rival, { topics: topic, sequence, holds: assignment });
  await api("PUT", rival, { topics: topic, sequence: smaller.sequence, holds: smaller.assignment });
  await until(() => consumer.owned === 1);

  await api("DELETE", rival);
  await until(() => lost >= 1);
  letReturn();
  await until(() => lost >= 4);
  assert.equal(consumer.owned, 1);
  assert.ok(!held.has(offered));
  isLosing = false;
  assert.deepEqual(await consumer.stopAfter(2), ["a", "a"]);
}

export async function batchesAndFiltersWorkWithSharing() {
  await create(topic, 2);
  const keys = ["a1", "b1", "a2", "b2"];
  await client.publishBatch(topic, keys.map((key, number) => ({ key, value: key, partition: number >> 1 })));
  const stop = new AbortController();
  let batch;
  const handle = (records) => (batch = records) && stop.abort();
  await quick.consumeBatches(topic, group, handle, { size: 2, keyPrefix: "a", signal: stop.signal });
  assert.deepEqual(batch.map((record) => record.text()).sort(), ["a1", "a2"]);
  assert.ok(batch.every((record) => record.member));
  assert.deepEqual(await unread(), []);
}

/** Consumers stop at drawn points, so each must also have committed exactly what it has handled. */
export async function aMemberMergesItsPartitionsByTimestamp() {
  let state = 1;
  const draw = (choices) => choices[(state = (state * 48_271) % 2_147_483_647) % choices.length];
  const now = Date.now();
  const cases = [[3, { pageSize: 4 }], [20, { pageSize: 16, backoffMs: [] }], [12, { pageSize: 50, size: 7, maxWaitMs: 0 }]];
  for (const [partitions, options] of cases) {
    const name = `${topic}.${partitions}`;
    await create(name, partitions + 1);
    const skewed = [...range(partitions), ...Array(partitions).fill(1)];
    const line = (value) => JSON.stringify({ value: `${value}`, partition: draw(skewed), timestamp_ms: now + value });
    const lines = range(120).map(line);
    await client.request("POST", `/broker/topics/${name}/produce-ndjson?format=records`, { body: lines.join("\n") });

    const seen = [];
    while (seen.length < 120) {
      const last = Math.min(120, seen.length + draw([5, 30, 70]));
      const handle = (records) => void (seen.push(...[records].flat().map((record) => record.json())) >= last && consumer.stop());
      const consumer = new Running({ topics: name, handle, ...options });
      await consumer.done;
    }
    assert.deepEqual(seen, range(120));
  }
}

export async function aPartitionStaysInOrderIfItsTimestampsDoNot() {
  await create(topic, 2);
  const now = Date.now();
  const records = [["a", 0, 1], ["d", 0, 9], ["e", 0, 2], ["b", 1, 3], ["c", 1, 4]];
  const lines = records.map(([value, partition, time]) => JSON.stringify({ value, partition, timestamp_ms: now + time }));
  await client.request("POST", `/broker/topics/${topic}/produce-ndjson?format=records`, { body: lines.join("\n") });
  assert.deepEqual(await new Running({ pageSize: 2 }).stopAfter(5), [..."abcde"]);
}

export async function aSeekTakesEffectOnARunningMember() {
  await create();
  await fill(["a", "b"]);
  const consumer = new Running({ commitIntervalMs: NEVER_MS });
  await until(() => consumer.seen.length === 2);
  await api("POST", `/broker/groups/${group}/reset`, { topic, to: "earliest" });
  assert.deepEqual(await consumer.stopAfter(4), [..."abab"]);
}

export async function aFailingHandlerCommitsTheEarlierRecordsAndLeaves() {
  await create();
  await fill(["a", "b", "c"]);
  const failure = new Error("down");
  const consumer = new Running({ handle: (record) => record.text() === "b" && Promise.reject(failure) });
  await assert.rejects(consumer.done, (error) => error === failure);
  assert.deepEqual(await members(), []);
  assert.deepEqual(await unread(), ["b", "c"]);
  assert.ok(wasWarned("offset 1 of partition 0"));
}

export async function wrongOptionsAndTopicsAreRefused() {
  const consume = (options) => client.consume(topic, group, () => {}, options);
  await assert.rejects(consume({ share: false }), /always share/);
  await assert.rejects(consume({ share: "false" }), TypeError);
  await assert.rejects(consume({ onRebalance: 1 }), TypeError);
  await assert.rejects(consume({ handlerTimeoutMs: 0 }), RangeError);
  await assert.rejects(consume({ size: 2 }), /no option size/);
  await assert.rejects(client.consumeBatches(topic, group, () => {}, { size: 0 }), RangeError);
  await assert.rejects(client.consumeBatches(topic, group, () => {}, { maxWaitMs: -1 }), RangeError);
  await assert.rejects(consume({ start: "newest" }), { status: 400 });
  await assert.rejects(connect({ token: "wrong" }).consume(topic, group, () => {}), { status: 401 });
  await api("POST", "/broker/topics", { name: topic, storage: "rocket" });
  await assert.rejects(consume({}), /rocket/);
}

// -- Where a group starts ----------------------------------------------------------------------------------------------------

export async function theLatestRecordIsTheStartOfEveryPartitionOnlyOnce() {
  await create(topic, 2);
  await fillEach(2, "old");
  const rival = `/broker/groups/${group}/members/rival`;
  await api("PUT", rival, { topics: topic });
  let hasCommitted = false;
  const noteStart = (url, pass) => pass(url.replace("=5000", "=100")).finally(() => (hasCommitted ||= url.includes("/start")));
  const consumer = new Running({ via: await throughProxy(noteStart), start: "latest" });
  await until(() => hasCommitted);
  await fillEach(2, "new");
  await api("DELETE", rival);
  assert.deepEqual(await consumer.stopAfter(2), ["new", "new"]);

  await fillEach(2, "missed");
  assert.deepEqual(await new Running({ start: "latest" }).stopAfter(2), ["missed", "missed"]);
}

export async function aLaterTopicIsReadFromItsFirstRecordEvenAfterAFailure() {
  const options = { topics: `${topic}*`, start: "latest" };
  const failing = assert.rejects(new Running({ ...options, handle: () => Promise.reject(new Error("down")) }).done, /down/);
  await until(() => wasWarned("no topic"));
  await fill(["first"]);
  await failing;
  assert.deepEqual(await new Running(options).stopAfter(1), ["first"]);
}

export async function aNewGroupIsNotToldOfOlderDeletions() {
  await create(topic, 2);
  for (const value of ["deleted", "kept"]) await fillEach(2, value);
  for (const partition of range(2)) await api("POST", "/broker/delete-before", { topic, partition, before_offset: 1 });
  // A member that has only one partition commits first.
  const onRebalance = () => api("POST", "/broker/commit", { topic, group, partition: 0, offset: 1 });
  assert.deepEqual(await new Running({ onRebalance }).stopAfter(1), ["kept"]);
  assert.deepEqual(warnings, []);
}

export async function aRecordThatIsSentAfterOnRebalanceIsNotSkipped() {
  await create();
  await fill(["old"]);
  const onRebalance = (gained) => gained.length > 0 && fill(["new"]);
  assert.deepEqual(await new Running({ start: "latest", onRebalance }).stopAfter(1), ["new"]);
  assert.deepEqual(warnings, []);
}

export async function theStartIsNotCommittedWhileWorkersUseTheGroup() {
  await create();
  await fill(["job"]);
  let beats = 0;
  const waiting = { reason: "workers", message: "workers use it" };
  async function heartbeat(pass) {
    beats += 1;
    return changed(await pass(), { assignment: "none", partitions: {}, waiting });
  }
  const consumer = new Running({ via: await intercepting({ heartbeat }), start: "latest" });
  await until(() => beats >= 5);
  await consumer.stop();
  assert.deepEqual(await unread(), ["job"]);
}

// -- Leases ------------------------------------------------------------------------------------------------------------------

export async function theLeaseIsCheckedBeforeEachRecord() {
  await create();
  await fill(["a", "b"]);
  const heartbeat = async (pass) => changed(await pass(), { lease_ms: 1000 });
  const names = [];
  function handle({ member }) {
    if (names.push(member) === 1) block(1100);
  }
  const consumer = new Running({ via: await intercepting({ heartbeat }), handle });
  assert.deepEqual(await consumer.stopAfter(2), ["a", "b"]);
  assert.notEqual(names[0], names[1]);
  assert.deepEqual(consumer.changes.slice(-4), ["+0", "-0", "+0", "-0"]);
  assert.ok(wasWarned("lease has ended"));
}

export async function theLeaseRunsFromTheRequestAndNotFromItsResponse() {
  await create();
  await fill(["a"]);
  let beats = 0;
  async function heartbeat(pass) {
    const reply = await pass();
    return ++beats > 1 ? reply : sleep(300, changed(reply, { lease_ms: 200 }));
  }
  const consumer = new Running({ via: await intercepting({ heartbeat }), handle: () => assert.ok(wasWarned("lease has ended")) });
  assert.deepEqual(await consumer.stopAfter(1), ["a"]);
}

export async function aMemberThatTheLeaderHasDroppedJoinsUnderANewName() {
  await create();
  const consumer = new Running();
  await until(() => consumer.owned === 1);
  const [{ member }] = await members();
  await api("DELETE", `/broker/groups/${group}/members/${member}`);
  await until(() => consumer.changes.length === 3);
  assert.notEqual((await members())[0].member, member);
  await consumer.stop();
}

export async function aHandlerThatNeverAwaitsLetsTheEventLoopRun() {
  await create();
  await fill(range(3));
  const events = [];
  function handle(record) {
    events.push(record.text());
    setImmediate(() => events.push("|"));
    block(10);
  }
  await new Running({ handle }).stopAfter(3);
  assert.equal(events.join(""), "0|1|2|");
}

export async function aHandlerThatBlocksForSecondsWaitsForAHeartbeat() {
  await create();
  await fill(range(2));
  const beatsAtCall = [];
  let [beats, onHeartbeat] = [0, undefined];
  function heartbeat(pass) {
    onHeartbeat?.();
    return pass().finally(() => (beats += 1));
  }
  async function handle() {
    // Once the next heartbeat has arrived, the member has read the response to each one that has been counted.
    if (beatsAtCall.length === 0) await new Promise((resolve) => (onHeartbeat = resolve));
    if (beatsAtCall.push(beats) === 1) block(2100);
  }
  await new Running({ via: await intercepting({ heartbeat }), handle }).stopAfter(2);
  assert.ok(beatsAtCall[1] > beatsAtCall[0]);
}

export async function aHungHandlerLosesItsPartitionsAndJoinsAgainWhenItReturns() {
  await create();
  await fill(["a", "b", "c"]);
  const { promise: mayReturn, resolve: letReturn } = deferred();
  const hung = new Running({ handle: (record) => record.text() === "b" && mayReturn, handlerTimeoutMs: 100 });
  await until(() => hung.seen.length === 1);
  await sleep(200);
  assert.ok(!wasWarned("handlerTimeoutMs"), "the only member has given up its partitions");
  assert.deepEqual(await new Running().stopAfter(2), ["b", "c"]);
  assert.ok(wasWarned("handlerTimeoutMs"));

  await api("POST", `/broker/groups/${group}/reset`, { topic, to: "earliest" });
  letReturn();
  assert.deepEqual(await hung.stopAfter(5), [..."ababc"], "the former owner's commit has moved the group");
}

export async function aFormerOwnersCursorIsIgnored() {
  await create();
  await fill(["a"]);
  let hasSought = false;
  async function commit(pass, { cursor }) {
    if (cursor && !hasSought) await api("POST", `/broker/groups/${group}/reset`, { topic, to: "earliest" });
    hasSought = true;
    return pass();
  }
  assert.deepEqual(await new Running({ via: await intercepting({ commit }) }).stopAfter(2), ["a", "a"]);
}

// -- Rejections --------------------------------------------------------------------------------------------------------------

export async function aFormerOwnersTransactionIsRejectedAndItsRecordComesAgain() {
  await create();
  await fill(["a", "b"]);
  const attempts = [];
  async function handle(record) {
    if (attempts.push(record.text()) === 2) await api("DELETE", `/broker/groups/${group}/members/${(await members())[0].member}`);
    await commitInTransaction(record);
  }
  assert.deepEqual(await new Running({ handle }).stopAfter(2), ["a", "b"]);
  assert.deepEqual(attempts, ["a", "b", "b"]);
  assert.ok(wasWarned("will continue from"));
  assert.ok(!wasWarned("the handler failed"));
}

export async function aConsumerThatCommitsInTransactionsGoesOnIfOneOfItsTopicsIsDeleted() {
  for (const [number, options] of [{}, { size: 10, maxWaitMs: 0 }].entries()) {
    const [doomed, kept] = ["doomed", "kept"].map((name) => `${topic}.${number}.${name}`);
    await fill(["x", "y"], doomed);
    await fill(["a"], kept);
    let isDeleted = false;
    async function handle(argument) {
      const records = [argument].flat();
      if (!isDeleted && records.some((record) => record.topic === doomed)) {
        isDeleted = true;
        await api("DELETE", `/broker/topics/${doomed}`);
        await fill(["b"], kept);
      }
      const lastOfEachTopic = new Map(records.map((record) => [record.topic, record]));
      const operations = [...lastOfEachTopic.values()].map(({ topic, partition, offset, member }) => {
        return { commit: { topic, group, partition, offset, member } };
      });
      await client.request("POST", "/broker/transaction", { body: { operations } });
    }
    const consumer = new Running({ topics: `${topic}.${number}.*`, handle, ...options });
    await Promise.race([consumer.done, until(() => consumer.seen.includes("b"))]);
    await consumer.stop();
    assert.deepEqual(consumer.seen, ["a", "b"]);
  }
}

export async function aMissingTopicThatIsNotTheRecordsIsTheHandlersError() {
  await create();
  await fill(["a"]);
  const consumer = new Running({ handle: (record) => commitInTransaction(record, client, { topic: `${topic}.typo` }) });
  await assert.rejects(consumer.done, { code: "topic_not_found" });
}

export async function aMistakeInATransactionsMemberIsThrown() {
  await create();
  await fill(["a"]);
  const consumer = new Running({ handle: (record) => commitInTransaction(record, client, { member: "made up" }) });
  await assert.rejects(consumer.done, { status: 400 });
}

export async function aCommitWaitsUntilANewLeaderKnowsTheMember() {
  await create();
  await fill(["a", "b"]);
  let neededBeats = 0;
  const heartbeat = (pass) => pass().finally(() => (neededBeats -= 1));
  const commit = (pass) => (neededBeats > 0 ? refusal(503, "member_unknown") : pass());
  function handle() {
    neededBeats = 2;
    consumer.stop();
  }
  const consumer = new Running({ via: await intercepting({ heartbeat, commit }), handle });
  await consumer.done;
  assert.deepEqual(await unread(), ["b"]);
}

export async function aCommitThatWorkersPreventDoesNotEndTheConsumer() {
  await create();
  await fill(["a"]);
  const commit = () => refusal(409, "queue_busy");
  const consumer = new Running({ via: await intercepting({ commit }) });
  await until(() => wasWarned("queue_busy"));
  await fill(["b"]);
  assert.deepEqual(await consumer.stopAfter(2), ["a", "b"]);
}

// -- Waiting -----------------------------------------------------------------------------------------------------------------

export async function aFailedHeartbeatEndsALongPollThatHangs() {
  await create();
  await fill(["a"]);
  let state = "healthy";
  const cursors = [];
  const { promise: hasEnded, resolve: end } = deferred();
  async function freezeOnce(url, pass, { method, headers }) {
    if (method === "PUT" && state === "frozen") return refusal(503, "no_quorum");
    const hasCursor = "last-event-id" in headers;
    if (method === "GET" && state === "replaced") cursors.push(hasCursor);
    if (!hasCursor || state !== "healthy") return pass(url.replace("=5000", "=100"));
    state = "frozen";
    await hasEnded;
  }
  const member = new Running({ via: await throughProxy(freezeOnce) });
  await until(() => wasWarned("its heartbeats fail"));
  state = "replaced";
  await fill(["b"]);
  await until(() => member.seen.length === 2);
  await member.stop();
  end();
  assert.deepEqual(member.seen, ["a", "b"]);
  assert.equal(cursors[0], false, "the member has waited for its long poll to time out");
}

export async function aMemberContinuesFromTheGroupsOffsetsIfARestoreInvalidatesItsCursor() {
  await create();
  await fill(["a"]);
  const refusals = [refusal(400, "invalid_request"), refusal(409, "offset_out_of_range")];
  async function refuseCursors(url, pass, { headers }) {
    if ("last-event-id" in headers && refusals.length > 0) return refusals.pop();
    return pass(url.replace("=5000", "=100"));
  }
  const member = new Running({ via: await throughProxy(refuseCursors) });
  await Promise.race([member.done, until(() => refusals.length === 0)]);
  await fill(["b"]);
  assert.deepEqual(await member.stopAfter(2), ["a", "b"]);
}

export async function aMemberWaitsForAConsumerThatDoesNotShareAndSaysSoOnce() {
  await create();
  await fill(["a", "b"]);
  const commitAs = (name) => {
    const body = { topic, group, partition: 0, offset: 0 };
    return client.request("POST", "/broker/commit", { body, headers: { "ayder-consumer": name } });
  };
  await commitAs(`old;group=${group}`);

  let beats = 0;
  const consumer = new Running({ via: await intercepting({ heartbeat: (pass) => ++beats && pass() }) });
  await until(() => beats >= 4);
  assert.equal(consumer.owned, 0);
  await commitAs(`old;group=${group};last`);
  assert.deepEqual(await consumer.stopAfter(1), ["b"]);
  assert.equal(warnings.length, 1);
  assert.match(warnings[0], /is waiting, because .* without sharing/);
}

export async function aMemberWaitsWhileItsTokenHasTooManyMembers() {
  await create();
  await fill(["a"]);
  const full = { ...refusal(503, "overloaded", { message: "max_members_per_token" }), headers: { "retry-after": "5" } };
  const heartbeat = (pass) => (wasWarned("max_members_per_token") ? pass() : full);
  assert.deepEqual(await new Running({ via: await intercepting({ heartbeat }) }).stopAfter(1), ["a"]);
}

export async function aTransactionForAnotherGroupThrows() {
  await create();
  await fill(["a"]);
  const consumer = new Running({ handle: (record) => commitInTransaction(record, client, { group: "mistyped" }) });
  await assert.rejects(consumer.done, /mistyped cannot commit it/);
}
