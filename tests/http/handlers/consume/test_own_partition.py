"""``own_partition=1`` searches only the partition to which the key hashes, and follows the key when partitions are added."""

from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from ayder.broker.partitioning.key_hash import partition_for_key
from tests.broker.reading.keyed_topics import TOPIC, export, read, send, stream
from tests.http.event_collector import EVENT_STREAM, EventCollector
from tests.http.handlers.consume.filtered_streams import values
from tests.support.in_process import running


def key_that_moves(*partitions):
    """Return a key that hashes to these partitions in a topic with 4, 6 and 8 of them."""
    keys = (f"k{number}" for number in count())
    return next(
        key for key in keys if all(partition_for_key(key.encode(), n) == at for n, at in zip((4, 6, 8), partitions, strict=False))
    )


KEY = key_that_moves(3, 1, 3)
OWN = f"key={KEY}&own_partition=1"


@asynccontextmanager
async def with_a_stray(storage="sealed"):
    """Yield a client of a topic in which the key has records a, b and c, and one in another partition."""
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 4, "storage": storage})
        await write(client, "a", "b", "c")
        await write(client, "stray", partition=2)
        yield client


async def write(client, *texts, **where):
    await send(client, [{"key": KEY, "value": text, **where} for text in texts])


async def grow(client, partitions):
    await client.call("PUT", TOPIC, {"partitions": partitions}, ok=200)


def texts(records):
    return [record["value"] for record in records]


async def pages(client, query, position="from=earliest"):
    """Return the values of all pages, in the order in which they come."""
    found = []
    while True:
        page = await client.get(f"{TOPIC}/records?{query}&{position}")
        found += texts(page["messages"])
        if not page["truncated"]:
            return found
        position = f"cursor={page['next_cursor']}"


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_only_the_own_partition_is_read(storage):
    async with with_a_stray(storage) as client:
        for start, expected in [("from=earliest", "abc"), ("from=last:1", "c"), ("offset=1", "bc"), ("from=", "abc")]:
            assert await pages(client, f"{OWN}&limit=2", start) == list(expected)
            assert texts(await export(client, f"{OWN}&{start}")) == list(expected)
            assert texts(record for _, record in await stream(client, f"{TOPIC}/records?{OWN}&{start}")) == list(expected)


async def test_no_other_partition_is_indexed():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 4})
        cursor = (await client.get(f"{TOPIC}/records"))["next_cursor"]
        await send(client, [{"key": f"other{number}", "value": "v"} for number in range(400)])
        for start in ("from=earliest", "from=last:1", f"cursor={cursor}"):
            await pages(client, OWN, start)
            await export(client, f"{OWN}&{start}")
            await stream(client, f"{TOPIC}/records?{OWN}&{start}")
        assert client.node.fetcher.key_indexer.index.uids() == [client.node.broker.topic("t").partitions[3].uid]


async def test_a_long_poll_is_not_ended_by_another_partition():
    async with with_a_stray() as client, trio.open_nursery() as nursery:

        async def write_later():
            for text, partition in [("stray", 0), ("d", 3)]:
                await trio.sleep(0.02)
                await write(client, text, partition=partition)

        cursor = (await client.get(f"{TOPIC}/records?{OWN}"))["next_cursor"]
        nursery.start_soon(write_later)
        assert texts((await client.get(f"{TOPIC}/records?{OWN}&cursor={cursor}&wait_ms=30000"))["messages"]) == ["d"]


async def test_a_stream_leaves_out_other_partitions_and_follows_its_key():
    async with with_a_stray() as client, trio.open_nursery() as nursery:
        ticket = await client.post("/tickets", {"url": f"{TOPIC}/records?{OWN}"})
        assert "warning" not in ticket
        streams = []
        for target in (f"{TOPIC}/records?{OWN}", *[f"{TOPIC}/records?key={KEY}"] * 5, f"{TOPIC}/records?{OWN}&max_bytes=999"):
            streams.append(EventCollector(await client.ask("GET", target, headers=EVENT_STREAM)))
            streams[-1].open.set()
            nursery.start_soon(streams[-1].run)
        await trio.sleep(0.1)
        await write(client, "stray", partition=1)
        await trio.sleep(0.1)
        await write(client, "d")
        await grow(client, 6)
        await write(client, "moved")
        await write(client, "stray", partition=5)
        await trio.sleep(0.1)
        assert values(streams[0]) == values(streams[-1]) == ["a", "b", "c", "d", "moved"]
        assert values(streams[1]).count("stray") == 3
        nursery.cancel_scope.cancel()


async def test_a_read_that_began_before_partitions_were_added_loses_nothing():
    async with with_a_stray() as client:
        position = "cursor=" + (await client.get(f"{TOPIC}/records?{OWN}&limit=1"))["next_cursor"]
        await grow(client, 6)
        await write(client, "moved")
        assert await pages(client, f"{OWN}&limit=1", position) == ["b", "c", "moved"]
        assert sorted(texts(await export(client, f"{OWN}&{position}"))) == ["b", "c", "moved"]
        events = await stream(client, f"{TOPIC}/records?{OWN}&{position}")
        assert sorted(texts(record for _, record in events)) == ["b", "c", "moved"]
        assert texts(await read(client, OWN)) == ["moved"]


async def test_deleted_records_of_other_partitions_are_not_reported():
    async with with_a_stray() as client:
        cursor = (await client.get(f"{TOPIC}/records?{OWN}&limit=1"))["next_cursor"]
        await write(client, "stray", partition=0)
        for partition, offset in [(0, 1), (3, 2)]:
            await client.post("/broker/delete-before", {"topic": "t", "partition": partition, "before_offset": offset})
        page = await client.get(f"{TOPIC}/records?{OWN}&cursor={cursor}")
        assert page["skipped"] == [{"partition": 3, "from": 1, "log_start_offset": 2}]
        await client.get(f"{TOPIC}/records?{OWN}&offset=1", ok=416)


async def test_what_has_no_own_partition_is_rejected():
    async with with_a_stray() as client:
        await client.post("/broker/topics", {"name": "urgent", "priorities": 2})
        for target in [
            f"{TOPIC}/records?own_partition=1",
            f"{TOPIC}/records?key_prefix=k&own_partition=1",
            f"{TOPIC}/export?own_partition=1",
            f"{TOPIC}/export?{OWN}&partition=3",
            f"/broker/records?topics=t&{OWN}",
            f"/broker/topics/urgent/records?{OWN}",
            f"/broker/topics/urgent/export?{OWN}",
        ]:
            assert (await client.get(target, ok=400))["parameter"] == "own_partition"
        await client.post("/tickets", {"url": f"{TOPIC}/records?own_partition=1"}, ok=400)
        await client.get(f"{TOPIC}/records?{OWN}&offset=4", ok=409)


@pytest.mark.parametrize("size", ["limit=1", "limit=3", "limit=100", "max_bytes=12"])
async def test_pages_by_key_list_older_records_first_after_partitions_were_added(size):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 4})
        await write(client, "a", "b")
        for partitions, written in [(6, "cd"), (8, "ef")]:  # the key returns to its first partition
            await trio.sleep(0.01)
            await grow(client, partitions)
            await write(client, *written)
        assert await pages(client, f"key={KEY}&{size}") == list("abcdef")
        assert await pages(client, f"key={KEY}&{size}", "from=last:1") == ["d", "f"]
