"""Checkpoints and KV export files take a bounded share of the bytes written, yet are there when something needs them."""

from __future__ import annotations

import pytest
import trio

from ayder.broker.cleaning import erasure
from ayder.storage.snapshots.checkpoints import FileCheckpointStore
from tests.support.backups import download, restored
from tests.support.in_process import running
from tests.support.lives import node_on_disk, put
from tests.support.stored_bytes import revealed

SEGMENT_BYTES = 64 << 10
VALUE = b"x" * SEGMENT_BYTES
KEYS = 1300
SECRET = b"lives-in-elm-street"


def node_in(path):
    return running(
        storage__log="aof", storage__data_dir=str(path), storage__segment_bytes=SEGMENT_BYTES, storage__preallocate_bytes=0
    )


@pytest.fixture
def written(monkeypatch):
    """The size of each checkpoint that is written."""
    sizes = []
    write = FileCheckpointStore.write

    def recording(store, index, state, keys_mark=0):
        sizes.append(len(state))
        write(store, index, state, keys_mark)

    monkeypatch.setattr(FileCheckpointStore, "write", recording)
    return sizes


async def begin(client, written):
    """Make the state larger than a segment with idempotency keys, and leave only its checkpoints on disk."""
    for name in ("t", "keyed"):
        await client.post("/broker/topics", {"name": name, "partitions": 1})
    async with trio.open_nursery() as nursery:
        for number in range(KEYS):
            key = f"{number:021}"  # as large in a checkpoint before the feature level rises as after it
            nursery.start_soon(client.post, f"/broker/topics/keyed/produce?idempotency_key={key}", b"v")
    await client.post("/broker/delete-before", {"topic": "keyed", "partition": 0, "before_offset": KEYS})
    await client.post("/admin/sealed/gc", {})
    assert written[-1] > SEGMENT_BYTES
    del written[:-1]


async def fill_segments(client, count):
    for _ in range(count):
        await client.produce("t", VALUE)
        await client.node.cleaner.sealer.seal_ended()


def replayed_bytes(client):
    index, _ = client.node.cleaner._checkpoints.newest()
    return sum(info.size_bytes for info in client.node.broker.store.segments() if info.sealed and info.end_index > index)


@pytest.mark.slow
async def test_checkpoints_are_a_quarter_of_the_log_and_bound_the_replay_across_restarts(tmp_path, written):
    async with node_in(tmp_path) as client:
        await begin(client, written)
    (size,) = written
    for _ in range(6):
        async with node_in(tmp_path) as client:
            for _ in range(5):
                await fill_segments(client, 1)
                assert replayed_bytes(client) < 4 * size
    assert 0 < sum(written[1:]) <= 30 * SEGMENT_BYTES / 4
    async with node_in(tmp_path) as client:
        for offset in range(30):
            (message,) = (await client.get(f"/broker/topics/t/0/records?offset={offset}&limit=1"))["messages"]
            assert (message["offset"], message["value"]) == (offset, VALUE.decode())


@pytest.mark.slow
async def test_reclaiming_after_trims_obeys_the_bound(tmp_path, written):
    async with node_in(tmp_path) as client:
        await begin(client, written)
        cleaner, largest_log = client.node.cleaner, 0
        await client.post("/broker/retention", {"topic": "t", "max_bytes": len(VALUE)})
        for _ in range(64):
            await fill_segments(client, 1)
            await cleaner.retention.enforce()
            await cleaner.reclaim(cleaner._enough_bytes())
            largest_log = max(largest_log, sum(info.size_bytes for info in client.node.broker.store.segments()))
        assert sum(written[1:]) <= 64 * SEGMENT_BYTES / 2
        assert largest_log <= 8 * written[0] + 3 * SEGMENT_BYTES


@pytest.mark.slow
async def test_only_a_repeated_deletion_waits_for_writes_and_a_request_never_does(tmp_path, written):
    async with node_in(tmp_path) as client:
        await begin(client, written)
    async with node_in(tmp_path) as client:
        await fill_segments(client, 6)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 6})
        cleaner = client.node.cleaner
        assert await cleaner.reclaim(cleaner._enough_bytes()) > 6 * SEGMENT_BYTES

        await fill_segments(client, 6)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 12})
        assert await cleaner.reclaim(cleaner._enough_bytes()) < SEGMENT_BYTES
        assert (await client.post("/admin/sealed/gc", {}))["freed_bytes"] > 6 * SEGMENT_BYTES


@pytest.mark.slow
async def test_a_large_deletion_does_not_wait_for_writes(tmp_path, written):
    async with node_in(tmp_path) as client:
        await begin(client, written)
        cleaner = client.node.cleaner
        await client.produce("t", VALUE * 16)
        cleaner.sealer.want_covered(1)  # as if older segments had just been covered early
        await client.call("DELETE", "/broker/topics/t", ok=200)
        assert await cleaner.reclaim(cleaner._enough_bytes()) > 16 * SEGMENT_BYTES


@pytest.mark.slow
async def test_a_topic_that_is_deleted_before_its_segments_are_sealed_is_reclaimed(tmp_path):
    async with node_in(tmp_path) as client:
        cleaner = client.node.cleaner
        async with cleaner.paused():
            for _ in range(8):
                await client.produce("t", VALUE)
            await client.call("DELETE", "/broker/topics/t", ok=200)
        await cleaner.sealer.seal_ended()
        assert await cleaner.reclaim(cleaner._enough_bytes()) > 8 * SEGMENT_BYTES


@pytest.mark.slow
async def test_a_backup_includes_sealed_segments_whose_checkpoint_was_skipped(tmp_path, written):
    async with node_in(tmp_path / "a") as client:
        await begin(client, written)
        await fill_segments(client, 2)
        broker = client.node.broker
        broker.store.end_segment()
        broker.driver.request_maintenance()
        with trio.fail_after(30):
            while not broker.store.segments()[-2].sealed or broker.store.segments()[-1].last_index:
                broker.segment_ends.segment_rolled()
                await client.node.cleaner.sealer.seal_ended()
        assert len(written) == 1
        archive = await download(client, tmp_path / "backup.tar")
    async with node_in(restored(archive, tmp_path / "b")) as copy:
        assert copy.node.broker.topic("t").partitions[0].next_offset == 2


@pytest.mark.slow
async def test_an_erasure_does_not_wait_for_writes(tmp_path, written, monkeypatch):
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 0.02)
    async with node_in(tmp_path) as client:
        await begin(client, written)
        await client.post("/broker/topics/t/produce?key=k", SECRET)
        await fill_segments(client, 2)
        begun = await client.post("/broker/erase", {"keys": ["k"], "topics": ["t"]})
        with trio.fail_after(30):
            while not (await client.get(f"/broker/erase/{begun['id']}"))["done"]:
                await trio.sleep(0.02)
        assert not any(SECRET in revealed(path.read_bytes()) for path in (tmp_path / "log").iterdir())


@pytest.mark.slow
async def test_kv_exports_with_a_long_history_are_no_larger_than_twice_the_log(tmp_path):
    """The history grows as fast as the log here, so each export must wait twice as long as the previous one."""
    exports, puts, value = {}, 56, b"v" * (256 << 10)
    async with node_on_disk(tmp_path) as client:
        for _ in range(puts):
            await put(client, b"k", value)
            await client.node.cleaner.sealer.seal_ended()
            await client.node.cleaner.collect()
            exports |= {path.name: path.stat().st_size for path in (tmp_path / "checkpoints").glob("*.kvx")}
    assert len(exports) > 1 and sum(exports.values()) <= 2 * puts * len(value)
