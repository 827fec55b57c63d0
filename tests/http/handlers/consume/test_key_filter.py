"""The ``key`` parameter of the endpoints that read pages."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from ayder.broker.reading import record_filter
from tests.http.handlers.consume.typed_records import numbered, send
from tests.support.in_process import running

PATHS = ["/broker/topics/t/records", "/broker/topics/t/0/records", "/broker/consume/t/g/0"]


def values(page):
    assert page["count"] == len(page["messages"])
    return [message["value"] for message in page["messages"]]


def resume(page):
    return f"cursor={page['next_cursor']}" if "next_cursor" in page else f"offset={page['next_offset']}"


@pytest.mark.sampled
@pytest.mark.parametrize("path", PATHS)
async def test_pages_hold_only_the_key_and_continue_without_gaps(path):
    async with running() as client:
        await client.produce("t", *numbered(6000))
        await send(client, *[{"value": str(n), "key": key} for n, key in enumerate(["a", "ab", "a", "b", "a", "b"])])
        first = await client.get(f"{path}?key=a&limit=2")
        assert (values(first), first["truncated"]) == (["0", "2"], True)
        second = await client.get(f"{path}?key=a&{resume(first)}")
        assert (values(second), second["truncated"]) == (["4"], False)
        assert values(await client.get(f"{path}?key=a&max_bytes=1")) == ["0"]
        await client.get(f"{path}?key=", ok=400)
        await client.get(f"{path}?key_b64=YQ", ok=400)


@pytest.mark.parametrize("path", PATHS[:2])
async def test_a_long_search_returns_its_position(path, monkeypatch):
    monkeypatch.setattr(record_filter, "_MAX_SCANNED_RECORDS", 5000)
    async with running() as client:
        await client.produce("t", *numbered(6000))
        await send(client, {"value": "found", "key": "a"})
        first = await client.get(f"{path}?key=a")
        assert (values(first), first["truncated"]) == ([], True)
        assert values(await client.get(f"{path}?key=a&{resume(first)}")) == ["found"]


@pytest.mark.parametrize("path", PATHS)
async def test_a_long_poll_waits_for_the_key(path):
    async with running() as client, trio.open_nursery() as nursery:
        await client.produce("t", b"0")

        async def produce():
            for key in "ba":
                await trio.testing.wait_all_tasks_blocked()
                await send(client, {"value": key, "key": key})

        nursery.start_soon(produce)
        page = await client.get(f"{path}?key=a&wait_ms=20000")
        assert values(page) == ["a"]
        assert "skipped_to" not in page


async def test_a_key_is_found_in_every_partition():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        for partition in (0, 2):
            await send(client, {"value": str(partition), "key": "a"}, partition=partition)
        assert values(await client.get("/broker/topics/t/records?key=a")) == ["0", "2"]


@pytest.mark.parametrize("path", PATHS[:2])
async def test_a_long_poll_finds_a_new_record_that_is_only_on_disk(path, monkeypatch):
    async with running() as client, trio.open_nursery() as nursery:
        await client.produce("t", b"0")

        async def produce():
            await trio.testing.wait_all_tasks_blocked()
            monkeypatch.setattr(type(client.node.fetcher), "from_memory", lambda *_: None)
            await send(client, {"value": "a", "key": "a"})

        nursery.start_soon(produce)
        assert values(await client.get(f"{path}?key=a&wait_ms=20000")) == ["a"]
