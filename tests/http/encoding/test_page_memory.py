"""While the encoder is behind, readers on every route wait before they read the disk."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from ayder.broker.reading import page_memory, record_filter, record_reader, topic_reader
from ayder.http.encoding import export_lines, large_pages
from ayder.http.execution.threads import Threads
from tests.support.in_process import running
from tests.support.waiting import until

READERS = 8
RECORDS = 3
VALUE = b"v" * 70_000
"""Larger than the backlog's limit."""
PARTITION = "/broker/topics/t/0/records?offset=0"


@pytest.fixture(autouse=True)
def small_pages_count_as_large(monkeypatch):
    async def read_without_thread(read, _limiter):
        await trio.lowlevel.checkpoint()
        return read()

    monkeypatch.setattr(record_reader, "read_in_thread", read_without_thread)  # so that blocked tasks are really waiting
    monkeypatch.setattr("ayder.broker.time_slices.SLICE_S", 3600)  # or real time would decide where a search lets others run
    monkeypatch.setattr(page_memory, "LARGE_PAGE_BYTES", 1000)
    monkeypatch.setattr(topic_reader, "LARGE_PAGE_BYTES", 1000)
    for name in ("_MANY_HEADER_BYTES", "_MANY_RECORD_BYTES", "_MANY_BINARY_BYTES"):
        monkeypatch.setattr(large_pages, name, 1000)


@asynccontextmanager
async def uncached_topic():
    async with running(
        storage__tail_cache_bytes=0, storage__read_cache_bytes=0, http__max_answers_in_flight_bytes=1 << 20
    ) as client:
        for _ in range(RECORDS):
            await client.post("/broker/topics/t/produce?partition=0&key=k", VALUE)
        await client.produce("small", b"v")
        await client.produce("newest", b"v")
        yield client


@pytest.mark.parametrize(
    ("target", "accept"),
    [
        (PARTITION, b"application/json"),
        (PARTITION, b"application/x-ndjson"),
        (PARTITION, b"application/octet-stream"),
        (PARTITION + "&key=k", b"*/*"),
        ("/broker/consume/t/g{}/0?wait_ms=1000", b"*/*"),
        ("/broker/topics/t/records", b"*/*"),
        ("/broker/topics/t/records?key_prefix=k", b"*/*"),
        ("/broker/records?topics=t", b"*/*"),
        ("/broker/topics/t/export", b"*/*"),
        ("/broker/topics/t/export?raw=1", b"*/*"),
    ],
)
async def test_readers_wait_before_the_disk_and_then_get_their_pages(monkeypatch, target, accept):
    async def read(number):
        reply = await client.call("GET", target.format(number), headers={b"accept": accept}, ok=200)
        assert reply.body.count(VALUE) == RECORDS

    async def slow_decoder(*_):
        async with Threads.ENCODING:
            return False

    monkeypatch.setattr(export_lines.TopicValues, "has_schema_since", slow_decoder)
    async with uncached_topic() as client, trio.open_nursery() as nursery, Threads.ENCODING:
        for number in range(READERS):
            nursery.start_soon(read, number)
        await trio.testing.wait_all_tasks_blocked()
        assert 0 < client.node.fetcher.cold_reads <= page_memory.CONCURRENT_READS + 1


async def test_a_received_page_holds_back_other_queues():
    async with uncached_topic() as client, trio.open_nursery() as nursery, Threads.ENCODING:
        await client.call("PUT", "/broker/queue/t/second", {}, ok=200)
        nursery.start_soon(client.post, "/broker/queue/t/first/receive")
        await until(lambda: Threads.ENCODING.statistics().tasks_waiting)
        reads = client.node.fetcher.cold_reads
        nursery.start_soon(client.post, "/broker/queue/t/second/receive")
        await trio.testing.wait_all_tasks_blocked()
        assert client.node.fetcher.cold_reads == reads


async def test_a_small_read_passes_large_ones_and_cancelled_readers_free_their_memory():
    async with uncached_topic() as client:
        async with Threads.ENCODING, trio.open_nursery() as nursery:
            for _ in range(READERS):
                nursery.start_soon(client.get, PARTITION)
            await trio.testing.wait_all_tasks_blocked()
            reads = client.node.fetcher.cold_reads
            assert (await client.get("/broker/topics/small/0/records?offset=0&limit=1"))["count"] == 1
            assert client.node.fetcher.cold_reads == reads + 1
            nursery.cancel_scope.cancel()
        assert (await client.get(PARTITION))["count"] == RECORDS


async def test_a_search_ends_its_page_early_only_while_others_hold_too_much(monkeypatch):
    monkeypatch.setattr(record_filter, "STEP_RECORDS", 1)
    pages = []

    async def search():
        pages.append(await client.get(PARTITION + "&key_prefix=k"))

    async with uncached_topic() as client:
        async with trio.open_nursery() as nursery:
            for _ in range(READERS):
                nursery.start_soon(search)
        await search()
        assert client.node.fetcher.page_memory.search_bytes == 0
    assert pages[-1]["count"] == RECORDS
    assert (pages[0]["count"], pages[0]["next_offset"], pages[0]["truncated"]) == (1, 1, True)
