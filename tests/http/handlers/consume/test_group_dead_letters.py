"""The dead letters of consumers: a commit that writes one, and the queue through which operators manage them."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from tests.http.handlers.consume.members import Member, committed, create, one_member, split
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import until

SETTING = "/broker/groups/g/topics/t"
QUEUE = "/broker/queue/t/g"
TRANSACTION = "/broker/transaction"
FAILURE = {"attempts": 3, "reason": "ValueError: no price"}


@asynccontextmanager
async def with_dead_letter_topic(toml="", **settings):
    async with one_member(toml, **settings) as (client, ann):
        await client.post("/broker/topics", {"name": "dead", "partitions": 1})
        await client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=200)
        yield client, ann


def giving_up(member, partition=0, offset=1, **fields):
    return {"operations": [{"commit": {**member.commit_of(partition, offset), "dead_letter": FAILURE, **fields}}]}


async def dead_letters(client):
    return (await client.get("/broker/topics/dead/records?limit=1000"))["messages"]


async def metric(client, name):
    lines = (await client.call("GET", "/metrics", ok=200)).body.decode().splitlines()
    return next((float(line.split()[-1]) for line in lines if line.startswith(name + '{group="g",topic="t"}')), None)


# -- writing ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("value", "headers"), [("tea", {"type": "x"}), ("", {"ayder-tombstone": "1"})])
async def test_a_dead_letter_is_a_copy_of_the_record_with_its_origin(value, headers):
    async with with_dead_letter_topic() as (client, ann):
        record = {"topic": "t", "partition": 1, "key": "k", "value": value, "headers": headers, "timestamp_ms": 5}
        await client.post(TRANSACTION, {"operations": [{"produce": record}]})
        assert (await client.post(TRANSACTION, giving_up(ann, 1, 3)))["results"] == [{"committed_offset": 3}]

        (letter,) = await dead_letters(client)
        assert (letter["key"], letter["value"], letter["timestamp_ms"]) == ("k", value, 5)
        origin = {"topic": "t", "partition": "1", "offset": "3", "group": "g", "attempts": "3", "reason": FAILURE["reason"]}
        del letter["headers"]["ayder-owner"]
        assert letter["headers"] == headers | {f"ayder-dead-{name}": text for name, text in origin.items()}
        assert await committed(client) == [None, 3]


async def test_a_repeated_request_writes_no_second_dead_letter():
    async with with_dead_letter_topic() as (client, ann):
        statuses = []

        async def send():
            statuses.append((await client.call("POST", TRANSACTION, giving_up(ann))).status)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(send)
        error = await client.post(TRANSACTION, giving_up(ann), ok=409)

        assert sorted(statuses) == [200, 409, 409]
        assert (error["error"], error["current"]) == ("condition_failed", 1)
        assert len(await dead_letters(client)) == 1


async def test_a_former_owner_writes_no_dead_letter():
    async with with_dead_letter_topic() as (client, ann):
        late = giving_up(ann, partition=1)
        await split(ann)
        assert (await client.post(TRANSACTION, late, ok=409))["error"] == "lease_lost"
        assert await dead_letters(client) == []


@pytest.mark.parametrize("seed", range(3))
async def test_each_dead_letter_is_counted_once_among_concurrent_commits_seeks_and_leases(seed):
    chance = random.Random(seed)
    async with running() as client:
        await create(client, "t")
        await client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=200)
        written = []

        async def act(kind, commit):
            if kind == "give up":
                reply = await client.call("POST", TRANSACTION, {"operations": [{"commit": commit | {"dead_letter": FAILURE}}]})
                if reply.status == 200:
                    written.append((commit["partition"], commit["offset"]))
            elif kind == "lease":
                await client.post("/broker/queue/t/workers/receive?limit=1&lease_ms=1")
            else:
                await client.post("/broker/commit", commit | {"reset": kind == "seek"})

        for _ in range(10):
            async with trio.open_nursery() as nursery:
                for kind in chance.choices(["give up", "give up", "commit", "seek", "seek", "lease"], k=6):
                    commit = {"topic": "t", "group": "g", "partition": chance.randrange(2), "offset": chance.randrange(3)}
                    nursery.start_soon(act, kind, commit)

        origins = [letter["headers"] for letter in await dead_letters(client)]
        assert sorted((int(each["ayder-dead-partition"]), int(each["ayder-dead-offset"])) for each in origins) == sorted(written)
        queue = await client.get(QUEUE)
        assert queue["dead"] == queue["dead_letters"] == len(written) > 0
        assert queue["in_flight"] + queue["delayed"] == 0


REMOVALS = {
    "deleted": ("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 4}),
    "erased": ("/broker/erase", {"topics": ["t"], "keys": ["ann"]}),
}


@pytest.mark.parametrize("removal", REMOVALS)
async def test_a_record_that_is_gone_is_only_committed(removal, tmp_path):
    async with with_dead_letter_topic(storage__log="aof", storage__data_dir=tmp_path) as (client, ann):
        await client.post("/broker/topics/t/produce?partition=0&key=ann", b"secret")
        await client.produce("t", b"next")
        await client.post(*REMOVALS[removal])
        await client.post(TRANSACTION, giving_up(ann, offset=3))
        assert await dead_letters(client) == []
        assert await committed(client) == [3, None]


async def test_an_erasure_in_the_topic_reaches_its_dead_letters(tmp_path):
    async with with_dead_letter_topic(storage__log="aof", storage__data_dir=tmp_path) as (client, ann):
        await client.post("/broker/topics/t/produce?partition=0&key=ann", b"secret")
        await client.post(TRANSACTION, giving_up(ann, offset=3))
        await client.post(*REMOVALS["erased"])
        assert [letter["value"] for letter in await dead_letters(client)] == [""]


async def test_the_schema_of_the_dead_letter_topic_does_not_apply():
    async with with_dead_letter_topic() as (client, ann):
        await client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"int"'}, ok=200)
        await client.call("PUT", "/broker/topics/dead/schema", {"name": "s"}, ok=200)
        await client.post(TRANSACTION, giving_up(ann))
        assert [letter["value"] for letter in await dead_letters(client)] == ["b"]


async def test_a_dead_letter_is_written_while_the_disks_are_too_full_for_new_records():
    async with three_nodes() as cluster:
        client = cluster.leader
        await create(client, "t")
        await client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=200)
        commit = {"commit": {"topic": "t", "group": "g", "partition": 0, "offset": 0, "dead_letter": FAILURE}}
        disk = client.node.broker.proposals.disk
        with pytest.MonkeyPatch.context() as patch:
            disk.set_full_followers(("node-2", "node-3"))
            patch.setattr(type(disk), "set_full_followers", lambda *_: None)
            await client.post(TRANSACTION, {"operations": [{"produce": {"topic": "out", "value": "x"}}, commit]}, ok=503)
            await client.post(TRANSACTION, {"operations": [commit]})
        assert len(await dead_letters(client)) == 1


@pytest.mark.parametrize(("auto_create", "status"), [(True, 200), (False, 400)])
async def test_a_deleted_dead_letter_topic_is_created_again_or_named_in_an_error_other_than_404(auto_create, status):
    async with with_dead_letter_topic(topics__auto_create=auto_create) as (client, ann):
        await client.call("DELETE", "/broker/topics/dead", ok=200)
        response = await client.post(TRANSACTION, giving_up(ann), ok=status)
        assert response.get("parameter") == (None if auto_create else "dead_letter")
        assert await committed(client) == [1 if auto_create else None, None]
        problems = [problem["kind"] for problem in (await client.get(QUEUE)).get("problems", ())]
        assert problems == ([] if auto_create else ["misconfigured"])


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_the_404_for_a_deleted_topic_names_the_commit(is_recreated):
    async with with_dead_letter_topic() as (client, ann):
        body = giving_up(ann, topic_id=(await ann.read())["topic_ids"]["t"])
        body["operations"].insert(0, {"put": {"namespace": "n", "key": "k", "value": "v"}})
        await client.call("DELETE", "/broker/topics/t", ok=200)
        if is_recreated:
            await client.produce("t", b"a", b"b")
        error = await client.post(TRANSACTION, body, ok=404)
        assert (error["error"], error["operation"]) == ("topic_not_found", 1)


@pytest.mark.parametrize(
    "fields",
    [
        {"expected_offset": None},
        {"cursor": "x"},
        {"group": "without-a-queue"},
        {"offset": 3},
        {"dead_letter": {"attempts": 0, "reason": "r"}},
        {"dead_letter": {"attempts": 1, "reason": ""}},
    ],
)
async def test_an_invalid_request_changes_nothing(fields):
    async with with_dead_letter_topic() as (client, ann):
        reply = await client.call("POST", TRANSACTION, giving_up(ann, **fields))
        assert 400 <= reply.status < 500
        assert await dead_letters(client) == []
        assert await committed(client) == [None, None]


async def test_a_transaction_has_at_most_one():
    async with with_dead_letter_topic() as (client, ann):
        operations = giving_up(ann, partition=0)["operations"] + giving_up(ann, partition=1)["operations"]
        assert (await client.post(TRANSACTION, {"operations": operations}, ok=400))["parameter"] == "dead_letter"


# -- the setting ------------------------------------------------------------------------------------------------------
async def test_the_setting_needs_the_right_to_produce_and_a_dead_letter_does_not():
    async with running(scoped_tokens(consumer="consume:t")) as client:
        await create(client, "t")
        ann = Member(client.holding("consumer"), "ann")
        await ann.settle()
        await ann.client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=403)
        await client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=200)
        await ann.client.post(TRANSACTION, giving_up(ann))


async def test_repeating_the_setting_writes_nothing():
    async with with_dead_letter_topic() as (client, _):
        before = client.node.broker.applied_index
        await client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=200)
        assert client.node.broker.applied_index == before


async def test_the_setting_does_not_take_a_queue_from_its_workers():
    async with running() as client:
        await create(client, "t")
        await client.call("PUT", QUEUE, {"dead_letter": "jobs.dead"}, ok=200)
        await client.post(f"{QUEUE}/receive?limit=1")
        await client.call("PUT", SETTING, {"dead_letter": "dead"}, ok=409)
        assert (await client.get(QUEUE))["dead_letter"] == "jobs.dead"


@pytest.mark.parametrize(("changes", "max_attempts"), [({"backoff_ms": [1]}, None), ({"dead_letter": "dead"}, 5)])
async def test_the_queue_becomes_one_for_workers_only_with_their_settings(changes, max_attempts):
    async with with_dead_letter_topic() as (client, _):
        await client.call("DELETE", "/broker/groups/g/members/ann", ok=200)
        assert (await client.call("PATCH", QUEUE, changes, ok=200)).json()["max_attempts"] == max_attempts


@pytest.mark.parametrize(("method", "changes"), [("PATCH", {"max_attempts": 2}), ("PATCH", {"dead_letter": None}), ("PUT", {})])
async def test_the_queue_stays_the_consumers_while_they_run(method, changes):
    async with with_dead_letter_topic() as (client, _):
        assert (await client.call(method, QUEUE, changes, ok=409)).json()["error"] == "queue_busy"
        settings = await client.get(QUEUE)
        assert (settings["dead_letter"], settings["max_attempts"]) == ("dead", None)


@pytest.mark.parametrize(
    ("method", "action", "body"),
    [("POST", "hold", {"for_ms": 9}), ("PUT", "limits", {"rate": 1}), ("PUT", "filter", {"key_prefix": "a"})],
)
async def test_a_restriction_that_consumers_would_ignore_is_refused(method, action, body):
    async with with_dead_letter_topic() as (client, _):
        assert "only tracks the dead letters" in (await client.call(method, f"{QUEUE}/{action}", body, ok=400)).json()["message"]


async def test_deleting_a_workers_queue_warns_of_the_members_that_lose_their_offsets():
    async with one_member() as (client, _):
        await client.call("PUT", QUEUE, {}, ok=200)
        await client.call("DELETE", QUEUE, ok=409)
        assert "running members" in (await client.call("DELETE", f"{QUEUE}?force=1", ok=200)).json()["warning"]


async def test_removing_a_topic_warns_that_its_dead_letters_can_no_longer_be_redriven():
    async with with_dead_letter_topic() as (client, ann):
        await client.post(TRANSACTION, giving_up(ann))
        await client.call("DELETE", "/broker/groups/g/members/ann", ok=200)
        assert "redrive" in (await client.call("DELETE", SETTING, ok=200)).json()["warning"]


# -- operators --------------------------------------------------------------------------------------------------------
async def test_dead_letters_are_listed_and_redriven_to_their_group_alone_or_discarded():
    async with with_dead_letter_topic() as (client, ann):
        await client.post(TRANSACTION, giving_up(ann, 0, 2))
        await client.post(TRANSACTION, giving_up(ann, 1, 2))
        jobs = (await client.get(f"{QUEUE}/jobs?state=dead"))["jobs"]
        assert [(job["partition"], job["offset"], job["reason"]) for job in jobs] == [(n, 2, FAILURE["reason"]) for n in (0, 1)]

        assert (await client.post(f"{QUEUE}/discard", {"jobs": [{"partition": 0, "offset": 2}]}))["discarded"] == 1
        assert (await client.post(f"{QUEUE}/redrive"))["redriven"] == 1
        assert [(each["partition"], each["offset"], each["value"]) for each in (await ann.read())["messages"]] == [(1, 3, "c")]
        assert (await client.get("/broker/records?topics=t&group=other"))["count"] == 6

        await client.post(TRANSACTION, giving_up(ann, 1, 3))
        assert [job["offset"] for job in (await client.get(f"{QUEUE}/jobs?state=dead"))["jobs"]] == [3]


@pytest.mark.parametrize("action", ["pause", "cancel", "run-now", "dead-letter"])
async def test_a_request_that_only_workers_would_obey_is_refused(action):
    async with with_dead_letter_topic() as (client, _):
        body = b"" if action == "pause" else {"jobs": [{"partition": 0, "offset": 0}]}
        assert "only tracks the dead letters" in (await client.post(f"{QUEUE}/{action}", body, ok=400))["message"]


async def test_deleting_the_queue_keeps_the_offsets():
    async with with_dead_letter_topic() as (client, ann):
        await client.post(TRANSACTION, giving_up(ann))
        assert "offsets were kept" in (await client.call("DELETE", QUEUE, ok=200)).json()["warning"]
        assert await committed(client) == [1, None]
        assert not await ann.is_ignored(0, offset=2)


async def test_the_group_keeps_its_own_lag_metrics_and_the_queue_reports_none(virtual_time):
    async with with_dead_letter_topic() as (client, ann):
        await client.post(TRANSACTION, giving_up(ann, offset=0))
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 2})
        await trio.sleep(20)

        assert await metric(client, "ayder_group_lag_records") == 4
        assert await metric(client, "ayder_group_lag_seconds") >= 20
        assert await metric(client, "ayder_group_removed_records_total") == 1
        assert await metric(client, "ayder_queue_dead_records_total") == 1
        assert await metric(client, "ayder_queue_lag_seconds") == 0
        assert await metric(client, "ayder_queue_removed_records_total") == 0
        assert (await client.get("/broker/groups/g"))["lag_seconds"] >= 20
        assert (await client.get("/broker/queues?problems=1"))["queues"] == []


async def test_members_are_told_of_deleted_records_although_the_queue_commits_them():
    async with with_dead_letter_topic() as (client, ann):
        await client.produce("t", b"d", b"e")
        await ann.is_ignored(0, offset=0)
        for offset in (2, 3):
            await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": offset})
        assert (await ann.read())["skipped"] == [{"topic": "t", "partition": 0, "from": 1, "log_start_offset": 3}]

        await client.post(TRANSACTION, giving_up(ann, offset=3))
        assert "skipped" not in await ann.read()
        assert (await client.get("/broker/groups/g"))["removed"] == 2


@pytest.mark.slow
async def test_every_node_counts_the_dead_letters_and_a_new_leader_writes_none_again():
    async with three_nodes() as cluster:
        await create(cluster.leader, "t")
        await cluster.leader.call("PUT", SETTING, {"dead_letter": "dead"}, ok=200)
        body = {"operations": [{"commit": {"topic": "t", "group": "g", "partition": 0, "offset": 1, "dead_letter": FAILURE}}]}
        index = (await cluster.leader.post(TRANSACTION, body))["batch_id"]
        leader = await hand_over(cluster)
        await leader.post(TRANSACTION, body, ok=409)

        await until(lambda: all(follower.node.broker.applied_index >= index for follower in cluster.followers))
        for client in (leader, *cluster.followers):
            assert await metric(client, "ayder_queue_dead_records_total") == 1
            assert await metric(client, "ayder_group_lag_seconds") is not None
