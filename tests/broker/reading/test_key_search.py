"""What a read by key reads, in which order it returns records, and what the key index keeps."""

import random

import pytest
import trio

from ayder.broker.reading import key_index, key_indexer, record_filter, record_reader
from ayder.cli.commands.admin.diagnosis import findings
from ayder.storage.interface import KeyCandidates
from ayder.storage.memory.log import MemoryLogStore
from ayder.storage.segments.chunk import Chunk
from ayder.storage.segments.sealed import SealedSegment
from tests.broker.reading.keyed_topics import (
    TOPIC,
    damage,
    export,
    pack,
    read,
    send,
    standalone,
    stream,
    use_small_sizes,
    with_distinct_keys,
)
from tests.support.erasure import erased
from tests.support.in_process import running

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    use_small_sizes(monkeypatch)


def counted(monkeypatch, owner, name):
    """Return a list that gets the arguments of each call of a function."""
    function = getattr(owner, name)
    calls = []
    monkeypatch.setattr(owner, name, lambda *arguments, **named: calls.append(arguments) or function(*arguments, **named))
    return calls


def offsets(records):
    return [record["offset"] for record in records]


def has_hash(client, key):
    wanted = key_index.Hashes.of([key])
    partitions = client.node.fetcher.key_indexer.index._partitions.values()
    return any(list(block.batches(wanted)) for partition in partitions for block in partition.blocks)


async def streamed(client, query):
    return [record for _, record in await stream(client, f"{TOPIC}/records?{query}")]


READERS = [read, export, streamed]


@pytest.mark.parametrize("reader", READERS)
async def test_the_first_read_decodes_only_its_own_values_and_a_later_one_opens_only_its_own_chunk(tmp_path, monkeypatch, reader):
    async with with_distinct_keys(tmp_path) as client:
        decoded = counted(monkeypatch, Chunk, "_values")
        assert (offsets(await reader(client, "key=k1")), len(decoded)) == ([1], 1)
        opened = counted(monkeypatch, SealedSegment, "chunk")
        assert (offsets(await reader(client, "key=k200")), len(opened)) == ([200], 1)


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("log", ["aof", "memory"])
async def test_a_later_read_of_unpacked_records_fetches_only_its_own(tmp_path, monkeypatch, reader, log):
    async with standalone(tmp_path, storage__log=log) as client:
        for first in range(0, 200, 10):
            await send(client, [{"partition": 1, "key": f"k{number}", "json": 1} for number in range(first, first + 10)])
        await reader(client, "key=k1")
        reads = counted(monkeypatch, client.node.broker.store, "read_runs")
        assert offsets(await reader(client, "key=k155")) == [155]
        assert [offset for _, offset in reads] == [150]


@pytest.mark.parametrize("is_packed", [False, True])
async def test_readers_that_arrive_together_read_the_keys_once(tmp_path, monkeypatch, is_packed):
    async with standalone(tmp_path) as client:
        await send(client, [{"partition": 0, "key": f"k{number}", "json": "v" * 50} for number in range(300)])
        if is_packed:
            await pack(client)
        built = counted(monkeypatch, key_index.Block, "of")
        async with trio.open_nursery() as nursery:
            for number in range(9):
                nursery.start_soon(READERS[number % 3], client, f"key=absent{number}")
        assert sum(sum(counts) for _, counts, *_ in built) == 300


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("reader", [export, streamed])
async def test_a_key_in_several_partitions_comes_in_the_order_of_a_scan(tmp_path, reader, seed):
    draw = random.Random(seed)
    async with standalone(tmp_path) as client:
        for _ in range(draw.choice([1, 12, 12])):
            for partition in draw.sample([0, 1], 2):
                keys = draw.choices(["ann", "bob"], [1, draw.choice([3, 60])], k=20)
                await send(client, [{"partition": partition, "key": key, "json": 1} for key in keys])
                await trio.sleep(0.01)
        scanned = await reader(client, "key_prefix=ann")
        for _ in range(2):  # the first read builds the index
            assert await reader(client, "key=ann") == scanned


async def test_the_last_records_are_found_without_reading_the_earlier_ones(tmp_path, monkeypatch):
    async with standalone(tmp_path) as client:
        await send(client, [{"partition": 0, "key": f"k{number % 3}", "json": "v" * 50} for number in range(300)])
        await pack(client)
        opened = counted(monkeypatch, SealedSegment, "chunk")
        assert offsets(await read(client, "key=k0", "last:2")) == [294, 297]
        assert min(entry.base_offset for _, _, entry, _ in opened) > 250


@pytest.mark.parametrize("kind", ["full index", "rocket"])
async def test_the_last_records_are_complete_where_the_index_cannot_help(monkeypatch, kind):
    monkeypatch.setattr(record_filter, "_MAX_SCANNED_RECORDS", 10)
    monkeypatch.setattr(key_index, "MAX_BYTES", 0)
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": "rocket" if kind == "rocket" else "sealed"})
        await send(client, [{"key": "ann" if number in (0, 1, 200) else "bob", "json": 1} for number in range(400)])
        assert offsets(await read(client, "key=ann", "last:2")) == [1, 200]
        assert offsets(await export(client, f"key=ann&from=last:{10**17}")) == [0, 1, 200]


async def test_an_export_counts_the_last_records_within_its_bounds():
    async with running() as client:
        await send(client, [{"partition": 0, "key": "ann", "json": 1, "timestamp_ms": 10**12 + number} for number in range(9)])
        assert offsets(await export(client, "key=ann&from=last:2&partition=0&end_offset=5")) == [3, 4]
        assert offsets(await export(client, f"key=ann&from=last:2&until={10**12 + 7}")) == [5, 6]


async def test_a_stream_of_the_last_records_resumes_where_it_was():
    async with running() as client:
        await send(client, [{"key": "ann", "json": number} for number in range(5)])
        path = f"{TOPIC}/records?key=ann&from=last:2"
        (first_id, _), _ = await stream(client, path)
        await send(client, [{"key": "ann", "json": number} for number in range(5)])
        assert offsets(record for _, record in await stream(client, path, first_id)) == list(range(4, 10))


@pytest.mark.parametrize("query", ["from=last:1", "key_prefix=k&from=last:1", "key=k&from=last:-1", "key=k&from=last:"])
async def test_the_last_records_need_a_key_and_a_count(query):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t"})
        for path in ("records", "0/records", "export"):
            assert (await client.get(f"{TOPIC}/{path}?{query}", ok=400))["parameter"] == "from"
        assert (await client.get("/broker/records?topics=t&key=k&from=last:1", ok=400))["parameter"] == "from"


async def test_damage_fails_the_search_for_the_last_records(tmp_path):
    async with with_distinct_keys(tmp_path) as client:
        damage(client, 150)
        assert (await client.get(f"{TOPIC}/records?key=k5&from=last:1", ok=None))["error"] == "storage_damaged"


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_a_stream_sends_the_matches_before_a_damaged_one(tmp_path, is_indexed):
    async with standalone(tmp_path) as client:
        await send(client, [{"partition": 0, "key": f"k{number % 30}", "json": "v" * 50} for number in range(300)])
        await pack(client)
        if is_indexed:
            await read(client, "key=absent")
        damage(client, 180)
        assert [record["offset"] for _, record in await stream(client, f"{TOPIC}/records?key=k0")] == list(range(0, 180, 30))
        assert (await client.get(f"{TOPIC}/0/records?key=k0&offset=151", ok=None))["error"] == "storage_damaged"


async def test_damage_after_a_full_page_does_not_fail_it(tmp_path):
    async with standalone(tmp_path) as client:
        await send(client, [{"partition": 0, "key": "ann" if n in (0, 1, 40) else "bob", "json": "v" * 50} for n in range(99)])
        await pack(client)
        await read(client, "key=absent")
        damage(client, 40)
        assert offsets((await client.get(f"{TOPIC}/0/records?key=ann&limit=2"))["messages"]) == [0, 1]


@pytest.mark.parametrize(("limit", "value"), [("_MAX_SCANNED_RECORDS", 50), ("_MAX_SCANNED_BYTES", 4000)])
async def test_hashing_counts_towards_the_limit_of_a_page_but_skipping_does_not(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(record_filter, limit, value)
    async with with_distinct_keys(tmp_path) as client:
        assert (await client.get(f"{TOPIC}/records?key=absent"))["truncated"]
        assert len(await read(client, "key=k299")) == 1
        assert not (await client.get(f"{TOPIC}/records?key=absent"))["truncated"]


@pytest.mark.parametrize(("path", "body", "ok"), [
    ("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 280}, 416),
    ("/broker/erase", {"keys": ["k290"], "topics": ["t"]}, 200),
])  # fmt: skip
async def test_records_that_are_removed_during_the_disk_read_are_not_returned(tmp_path, monkeypatch, path, body, ok):
    monkeypatch.setattr(key_index, "_SEARCHED_BLOCKS", 100)
    async with with_distinct_keys(tmp_path) as client:
        await read(client, "key=absent")
        read_in_thread = record_reader.read_in_thread

        async def remove_meanwhile(*arguments):
            monkeypatch.setattr(record_reader, "read_in_thread", read_in_thread)
            result = await read_in_thread(*arguments)
            await client.post(path, body)
            return result

        monkeypatch.setattr(record_reader, "read_in_thread", remove_meanwhile)
        assert not (await client.get(f"{TOPIC}/0/records?key=k290&offset=5", ok=ok)).get("messages")


@pytest.mark.parametrize("is_packed", [False, True])
async def test_the_index_keeps_nothing_of_an_erased_key(tmp_path, is_packed):
    async with standalone(tmp_path) as client:
        await send(client, [{"partition": 0, "key": f"k{number}", "json": "v" * 50} for number in range(100)])
        if is_packed:
            await pack(client)
        await read(client, "key=k7")
        assert has_hash(client, b"k7")
        at_completion = []
        client.node.eraser.done_listeners.append(lambda: at_completion.append(has_hash(client, b"k7")))
        erasure = await client.post("/broker/erase", {"keys": ["k7"], "topics": ["t"]})
        assert await read(client, "key=k7") == []
        await erased(client, erasure["id"])
        assert at_completion == [False]


async def test_keys_that_were_read_from_a_file_before_its_erasure_are_not_indexed_after_it(tmp_path, monkeypatch):
    async with with_distinct_keys(tmp_path) as client:
        read_in_thread = key_indexer.read_in_thread

        async def erase_meanwhile(*arguments):
            monkeypatch.setattr(key_indexer, "read_in_thread", read_in_thread)
            result = await read_in_thread(*arguments)
            await erased(client, (await client.post("/broker/erase", {"keys": ["k7"], "topics": ["t"]}))["id"])
            return result

        monkeypatch.setattr(key_indexer, "read_in_thread", erase_meanwhile)
        assert offsets(await read(client, "key=k8")) == [8]
        assert not has_hash(client, b"k7")


async def test_an_erasure_keeps_the_index_of_the_packed_files_that_it_does_not_rewrite(tmp_path):
    async with with_distinct_keys(tmp_path) as client:
        await read(client, "key=k1")
        await send(client, [{"partition": 0, "key": "recent", "json": 1}])
        await erased(client, (await client.post("/broker/erase", {"keys": ["recent"], "topics": ["t"]}))["id"])
        assert has_hash(client, b"k1")


async def test_packing_shrinks_the_index_of_repeated_keys_and_deletion_empties_it(tmp_path, monkeypatch):
    monkeypatch.setattr(key_index, "_BLOCK_OVERHEAD_BYTES", 0)
    monkeypatch.setattr(key_index, "_PARTITION_OVERHEAD_BYTES", 0)
    monkeypatch.setattr(key_index, "_TOPIC_OVERHEAD_BYTES", 0)
    async with standalone(tmp_path) as client:
        await send(client, [{"partition": 0, "key": f"k{number % 2}", "json": 1} for number in range(500)])
        await read(client, "key=absent")
        unpacked_bytes = client.node.fetcher.key_indexer.size_bytes
        await pack(client)
        await trio.sleep(1)
        await read(client, "key=absent")
        assert 0 < client.node.fetcher.key_indexer.size_bytes < unpacked_bytes / 4
        await client.call("DELETE", TOPIC, ok=200)
        assert client.node.fetcher.key_indexer.size_bytes == 0


async def test_the_doctor_warns_of_a_full_index(monkeypatch):
    async def states():
        reports = [await client.get("/admin/checkup")]
        return [finding.state for finding in findings({"reports": reports}) if finding.subject == "key index"]

    monkeypatch.setattr(key_index, "MAX_BYTES", 50_000)
    async with running() as client:
        await send(client, [{"partition": 0, "key": f"k{number}", "json": 1} for number in range(5000)])
        assert await states() == []
        await read(client, "key=absent")
        assert await states() == ["warning"]
        await client.call("DELETE", TOPIC, ok=200)
        assert await states() == []


@pytest.mark.parametrize("reader", READERS)
async def test_a_plug_in_store_still_skips_records_and_reports_its_memory(tmp_path, monkeypatch, reader):
    def next_candidates(_store, _uid, offset, _key):
        return KeyCandidates(range(max(offset, 70), 80) if offset < 80 else range(1000, 2000))

    monkeypatch.setattr(MemoryLogStore, "next_candidates", next_candidates, raising=False)
    monkeypatch.setattr(MemoryLogStore, "key_cache_bytes", lambda _: 1_000_000, raising=False)
    async with standalone(tmp_path, storage__log="memory") as client:
        for first in range(0, 200, 10):
            await send(client, [{"partition": 0, "key": f"k{number}", "json": 1} for number in range(first, first + 10)])
        reads = counted(monkeypatch, client.node.broker.store, "read_runs")
        assert offsets(await reader(client, "key=k75")) == [75]
        assert {offset // 10 for _, offset in reads} == {7}
        assert client.node.fetcher.key_indexer.size_bytes >= 1_000_000
