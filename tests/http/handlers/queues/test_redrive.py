"""A redrive ends, reaches every dead letter once and in order, and affects only its own group."""

from __future__ import annotations

import random

import pytest
import trio
import trio.testing

from ayder.broker.partitioning.key_hash import partition_for_key
from ayder.broker.queues.operations import redrive
from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def redrive_all(client, between=None, **body):
    total = 0
    for _ in range(200):
        response = await client.post(f"{QUEUE}/redrive", body)
        assert "failed" not in response
        total += response["redriven"]
        if not response["more"]:
            return total
        body["cursor"] = response["next_cursor"]
        if between:
            await between()
    raise AssertionError("the redrive does not end")


@pytest.mark.slow
async def test_a_redrive_ends_although_its_records_fail_again():
    async with running() as client:
        await create(client)
        await client.produce("t", *[b"x"] * 10)
        await finish_all(client, "nack", limit=10)
        assert await redrive_all(client, lambda: finish_all(client, "nack"), limit=3) == 10
        await finish_all(client, "nack")
        assert await redrive_all(client) == 10


@pytest.mark.slow
async def test_a_filter_reaches_the_last_dead_letter_and_leaves_the_others(monkeypatch):
    monkeypatch.setattr(redrive, "_MAX_PASSED_OVER", 200)
    async with running() as client:
        await create(client)
        await client.produce("t", *[b"x"] * 700)
        await finish_all(client, "nack", limit=700)
        last = {"field": "offset", "op": "eq", "value": 699}
        assert (await client.post(f"{QUEUE}/redrive", {"filter": last}))["more"]
        assert await redrive_all(client, filter=last) == 1
        assert await redrive_all(client) == 699


async def test_concurrent_redrives_move_each_dead_letter_once():
    async with running() as client:
        await create(client)
        await client.produce("t", *[b"%d" % number for number in range(20)])
        await finish_all(client, "nack", limit=20)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(lambda: redrive_all(client, limit=4))
        assert values(await finish_all(client, "ack", limit=50)) == [str(number) for number in range(20)]


async def test_queues_that_share_a_dead_letter_topic_get_only_their_own_records():
    async with running() as client:
        queues = [QUEUE, "/broker/queue/t/other", "/broker/queue/u/g"]
        await client.produce("t", b"from t")
        await client.produce("u", b"from u")
        for queue in queues:
            await client.call("PUT", queue, {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
            await finish_all(client, "nack", queue)
        for queue in queues:
            assert (await client.post(f"{queue}/redrive"))["redriven"] == 1
        assert [values(await finish_all(client, "ack", queue)) for queue in queues] == [["from t"], ["from t"], ["from u"]]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("order", ["key", "partition"])
async def test_order_and_timestamps_survive_added_partitions(clocks, order, seed):
    chance = random.Random(seed)
    async with running() as client:
        await create(client, chance.choice((1, 2)), order=order)
        sent, counts = [], {"t": 2, "dead": 2}
        for _ in range(3):
            batch = [
                {"key": chance.choice("abcdef"), "value": str(len(sent) + at), "timestamp_ms": chance.randrange(99)}
                for at in range(6)
            ]
            sent += batch
            await send(client, *batch)
            await finish_all(client, "nack")
            clocks.pass_ms(1)
            counts = {name: count + chance.randint(1, 3) for name, count in counts.items()}
            for name, count in counts.items():
                await client.call("PUT", f"/broker/topics/{name}", {"partitions": count}, ok=200)
        assert await redrive_all(client, limit=chance.randint(1, 9)) == len(sent)
        again = await finish_all(client, "ack")
        for key in "abcdef":
            expected = [(one["value"], one["timestamp_ms"]) for one in sent if one["key"] == key]
            assert [(one["value"], one["timestamp_ms"]) for one in again if one["key"] == key] == expected
        assert all(one["partition"] == partition_for_key(one["key"].encode(), counts["t"]) for one in again)


@pytest.mark.slow
async def test_records_return_in_order_to_the_partition_that_their_producer_chose():
    async with running() as client:
        await create(client, 4, order="partition")
        await send(client, *[{"key": key, "value": key, "partition": 0} for key in "abcdefgh"])
        await finish_all(client, "nack")
        await redrive_all(client)
        assert [(one["partition"], one["value"]) for one in await finish_all(client, "ack")] == [(0, key) for key in "abcdefgh"]


@pytest.mark.slow
async def test_dead_letters_of_a_deleted_topic_follow_their_keys_in_its_successor():
    async with running() as client:
        await create(client, 2, order="key")
        await send(client, *[{"key": key, "value": key} for key in "abcdefgh"])
        await finish_all(client, "nack")
        await client.call("DELETE", "/broker/topics/t", ok=200)
        await create(client, 3, order="key")
        await send(client, *[{"key": key, "value": key, "partition": 0} for key in "stuvwxyz"])
        await finish_all(client, "nack")
        await redrive_all(client)
        expected = {key: partition_for_key(key.encode(), 3) for key in "abcdefgh"} | dict.fromkeys("stuvwxyz", 0)
        assert {one["key"]: one["partition"] for one in await finish_all(client, "ack")} == expected


async def test_a_group_gets_no_empty_page_when_it_skips_both_deleted_and_redriven_records():
    async with running() as client:
        await create(client)
        await client.produce("t", b"0", b"1")
        cursor = (await client.get("/broker/topics/t/records?limit=1"))["next_cursor"]
        await finish_all(client, "nack")
        await redrive_all(client)
        await client.produce("t", b"last")
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 2})
        page = await client.get(f"/broker/topics/t/records?group=other&limit=1&cursor={cursor}")
        assert values(page["messages"]) == ["last"] and page["skipped"] == [{"partition": 0, "from": 1, "log_start_offset": 2}]


async def test_a_cursor_of_another_topic_is_rejected():
    async with running() as client:
        await create(client)
        await client.produce("t", b"0", b"1")
        await finish_all(client, "nack")
        cursor = (await client.post(f"{QUEUE}/redrive", {"limit": 1}))["next_cursor"]
        await client.call("DELETE", "/broker/topics/dead", ok=200)
        await finish_all(client, "nack")
        for wrong in (cursor, "", "nonsense", "é"):
            assert (await client.post(f"{QUEUE}/redrive", {"cursor": wrong}, ok=400))["parameter"] == "cursor"


async def test_queries_count_a_redriven_record_once():
    async with running() as client:
        await create(client)
        await client.produce("t", b'{"amount":100}')
        await finish_all(client, "nack")
        assert await redrive_all(client) == 1
        result = await client.post(
            "/broker/query", {"source": {"topic": "t"}, "aggregate": {"measures": [{"op": "count", "as": "n"}]}}
        )
        assert result["aggregates"][0]["n"] == 1
        assert (await client.call("GET", "/broker/topics/t/records?limit=5")).json()["count"] == 2, "the log has both"


@pytest.mark.parametrize("path", ["/broker/consume/t/{group}/0?", "/broker/topics/t/records?group={group}&"])
async def test_other_consumer_groups_skip_redriven_copies(path):
    async with running() as client:
        await create(client)
        await client.produce("t", b"a", b"b", b"c")
        await finish_all(client, "nack")
        await redrive_all(client)
        other = path.format(group="other")
        page = await client.get(other)
        assert (values(page["messages"]), page["count"], page["truncated"]) == (["a", "b", "c"], 3, False)
        assert (await client.get(path.format(group="g")))["count"] == 3, "its own copies"
        await client.post("/broker/commit", {"topic": "t", "group": "other", "partition": 0, "offset": 2})
        pages = []

        async def poll():
            pages.append(await client.get(f"{other}limit=1&wait_ms=20000"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(poll)
            await trio.testing.wait_all_tasks_blocked()
            await client.produce("t", b"d")
        for page in (*pages, await client.get(f"{other}limit=1")):
            assert (values(page["messages"]), page["count"]) == (["d"], 1)
            assert not page.keys() & {"skipped", "skipped_to"}


@pytest.mark.sampled
@pytest.mark.parametrize("path", ["/broker/consume/t/{group}/0?", "/broker/topics/t/records?group={group}&"])
async def test_skipped_copies_do_not_count_as_lag(path):
    async def lag(group):
        (partition,) = (await client.get(f"/broker/groups/{group}"))["partitions"]
        (listed,) = [one for one in (await client.get("/broker/groups?topic=t"))["groups"] if one["group"] == group]
        assert listed["lag"] == partition["lag"]
        metrics = (await client.call("GET", "/metrics", ok=200)).body.decode()
        assert f'ayder_group_lag_records{{group="{group}",topic="t"}} {partition["lag"]}' in metrics
        return partition["lag"]

    async def commit(offset):
        await client.post("/broker/commit", {"topic": "t", "group": "other", "partition": 0, "offset": offset})

    async with running() as client:
        await create(client)
        await client.produce("t", b"a", b"b", b"c")
        await commit(1)
        for _ in range(2):
            await finish_all(client, "nack")
            await redrive_all(client)
            assert values((await client.get(path.format(group="other")))["messages"]) == ["c"]
            assert (await lag("other"), await lag("g")) == (1, 3)
        await commit(2)
        assert await lag("other") == 0
        await client.produce("t", b"d")
        for offset, expected in ((2, 1), (5, 1), (9, 0)):
            await commit(offset)
            assert await lag("other") == expected


async def test_a_key_search_finds_a_redriven_record_once():
    async with running() as client:
        await create(client)
        await send(client, {"key": "k", "value": "v"})
        await finish_all(client, "nack")
        await redrive_all(client)
        assert (await client.get("/broker/topics/t/0/records?key=k"))["count"] == 1


@pytest.mark.slow
async def test_a_forwarded_copy_reaches_every_reader():
    async with running(topics__default_partitions=1) as client:
        await create(client)
        await send(client, {"value": "{}", "headers": {"trace": "17"}})
        await finish_all(client, "nack")
        await redrive_all(client)
        (job,) = await receive(client)
        assert job["headers"] == {"trace": "17", "ayder-only-for": "g", "ayder-first-job": "0 0"}
        await send(
            client, {"value": "{}", "headers": job["headers"]}, {"value": "{}", "headers": {"ayder-erased": ""}}, topic="next"
        )
        await client.call("POST", "/broker/topics/next/produce", b"{}", headers={b"ayder-header-ayder-only-for": b"g"}, ok=200)
        await client.post(
            "/broker/transaction", {"operations": [{"produce": {"topic": "next", "value": "{}", "headers": job["headers"]}}]}
        )
        assert len(await receive(client, queue="/broker/queue/next/other")) == 4
        assert (await client.post("/broker/query", {"source": {"topic": "next"}, "aggregate": {"measures": [{"op": "count"}]}}))[
            "aggregates"
        ][0]["count"] == 4
