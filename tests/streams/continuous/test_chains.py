"""Continuous queries that read each other's output keep its time order, and cannot form a loop."""

import json
from random import Random

import pytest
import trio

from ayder.broker.writing.proposer import Proposer
from tests.streams.stream_requests import JOIN, put, records, until_read
from tests.support.in_process import running


def copy(source, into):
    return {"source": {"topic": source}, "into": {"topic": into}}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "query",
    [
        {"source": {"topic": "t"}, "into": {"topic": "out", "partition_by": "user"}},
        copy("t", "out"),
        {"left": {"topic": "t"}, "right": {"topic": "t"}, "on": {"left_key": "n", "right_key": "n"}, "into": {"topic": "out"}},
    ],
    ids=["rekeyed", "fewer partitions", "joined"],
)
async def test_ordered_records_are_not_late_for_the_next_query(query):
    random = Random(1)
    lines = [{"json": {"user": n % 7, "n": n}, "partition": random.randrange(4), "timestamp_ms": 1 + n // 2} for n in range(300)]
    async with running() as client:
        for name, partitions in (("t", 4), ("out", 2)):
            await client.post("/broker/topics", {"name": name, "partitions": partitions})
        await put(client, "first", query | {"idle_ms": 0})
        await put(client, "second", copy("out", "counts") | {"window": {"size_ms": 10}, "idle_ms": 0})
        await client.post("/broker/topics/t/produce-ndjson?format=records", "\n".join(map(json.dumps, lines)).encode())
        status = await until_read(client, "second", lambda status: status["records_in"] == len(lines))
        assert status["late"] == 0


async def test_wrong_clocks_do_not_reorder_or_hold_back_a_partition():
    random = Random(2)
    lines = [{"json": {"n": n}, "partition": n % 3, "timestamp_ms": random.choice([1, 1 + n, 10**14])} for n in range(300)]
    async with running() as client:
        for name, partitions in (("t", 3), ("out", 1)):
            await client.post("/broker/topics", {"name": name, "partitions": partitions})
        await client.post("/broker/topics/t/produce-ndjson?format=records", "\n".join(map(json.dumps, lines)).encode())
        await put(client, "s", copy("t", "out"))
        await until_read(client, "s")
        copied = [record["n"] for record in await records(client, "out")]
        assert sorted(copied, key=lambda n: n % 3) == sorted(range(300), key=lambda n: n % 3)


async def test_a_query_that_would_close_a_loop_is_rejected():
    async with running() as client:
        for name in "lr":
            await client.post("/broker/topics", {"name": name})
        await put(client, "join", JOIN)
        await put(client, "copy", copy("joined", "end"))
        await put(client, "shortcut", copy("l", "end"))
        await client.post("/streams/copy/pause", {})
        for query in ("", "?dry_run=1"):
            assert "through 'join', 'copy'" in (await put(client, "back", copy("end", "r"), ok=400, query=query))["message"]
        await put(client, "back", JOIN | {"right": {"topic": "end"}}, ok=400)
        await client.call("DELETE", "/streams/copy", ok=200)
        assert (await put(client, "back", copy("end", "r")))["created"]


async def test_concurrent_requests_cannot_close_a_loop(monkeypatch):
    execute = Proposer.execute

    async def execute_slowly(*arguments, **options):
        await trio.sleep(0.05)  # lets the other requests reach their own check
        return await execute(*arguments, **options)

    async with running() as client:
        for name in "abc":
            await client.post("/broker/topics", {"name": name})
        monkeypatch.setattr(Proposer, "execute", execute_slowly)
        async with trio.open_nursery() as nursery:
            for name in ("ab", "bc", "ca"):
                nursery.start_soon(client.call, "PUT", f"/streams/{name}", copy(*name))
        assert len((await client.get("/streams"))["streams"]) == 2
