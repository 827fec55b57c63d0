"""Disk space is reclaimed soon after a deletion, automatically or on request, on standalone nodes and cluster members."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from ayder.broker.cleaning import log_cleaner, sealing
from ayder.kv.persistence.exports import KvExports
from ayder.storage.interface import StorageFull
from tests.support.in_process import Client, running
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

SETTINGS: dict[str, Any] = {"storage__log": "aof", "storage__preallocate_bytes": 0}
RECORDS, RECORD_BYTES = 30, 100_000


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 0.1)


def log_bytes(client: Client) -> int:
    directory = Path(client.node.config.storage.data_dir) / "log"
    return sum(path.stat().st_size for path in directory.glob("seg-*.log"))


async def fill(client: Client) -> None:
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    for _ in range(RECORDS):
        await client.produce("t", b"x" * RECORD_BYTES, partition=0)
    assert log_bytes(client) > RECORDS * RECORD_BYTES


async def delete_records(client: Client) -> None:
    body = {"topic": "t", "partition": 0, "before_offset": RECORDS - 1}
    assert (await client.post("/broker/delete-before", body))["freed_bytes"] == (RECORDS - 1) * RECORD_BYTES


async def delete_topic(client: Client) -> None:
    assert (await client.ask("DELETE", "/broker/topics/t")).status == 200


async def limit_size(client: Client) -> None:
    await client.post("/broker/retention", {"topic": "t", "max_bytes": RECORD_BYTES})


async def freed(*clients: Client) -> None:
    with trio.fail_after(90):
        while any(log_bytes(client) > 3 * RECORD_BYTES for client in clients):
            await trio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("delete", [delete_records, delete_topic, limit_size])
async def test_a_deletion_frees_disk_space_automatically(tmp_path: Path, delete: Any) -> None:
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await fill(client)
        await delete(client)
        await freed(client)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        assert log_bytes(client) <= 3 * RECORD_BYTES


@pytest.mark.slow
async def test_a_reclaim_request_frees_disk_space_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1e6)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await fill(client)
        await delete_records(client)
        reply = await client.post("/admin/sealed/gc", {})
        assert reply["freed_bytes"] > (RECORDS - 1) * RECORD_BYTES
        assert reply["sealed_bytes_after"] < 3 * RECORD_BYTES and log_bytes(client) < 3 * RECORD_BYTES
        segments = len(client.node.broker.store.segments())
        assert (await client.post("/admin/sealed/gc", {}))["freed_bytes"] == 0
        assert len(client.node.broker.store.segments()) == segments, "nothing was to be freed, so no segment is ended for it"


@pytest.mark.slow
async def test_every_member_of_an_idle_cluster_frees_its_disk(tmp_path: Path) -> None:
    """The defaults keep 256 MiB of log for followers, but here a snapshot is cheaper."""
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await fill(leader)
        await cluster.settle()
        await delete_records(leader)
        await freed(*cluster.clients.values())
        await leader.produce("t", b"goes on", partition=0)
        await cluster.settle()


@pytest.mark.slow
async def test_writes_resume_before_the_next_reclamation_once_the_disk_has_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_cleaner, "_MAX_PAUSE_S", 0.0)
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        follower = cluster.followers[0].node
        turns: list[str] = []

        async def reclaim(enough_bytes: int) -> int:
            turns.append("reclaim")
            return 0

        monkeypatch.setattr(follower.cleaner, "reclaim", reclaim)
        monkeypatch.setattr(follower.driver, "space_recovered", lambda: turns.append("room"))
        refuses = property(lambda driver: 1, lambda driver, until_ns: None)  # regardless of concurrent writes
        monkeypatch.setattr(type(follower.driver), "refuse_until_ns", refuses, raising=False)
        await until(lambda: len(turns) >= 4)
        first = turns.index("room")  # a pass that was already under way may have reclaimed before it
        assert turns[first : first + 3] == ["room", "room", "reclaim"], "the writer has a turn in between"


@pytest.mark.slow
async def test_a_follower_that_reclaims_space_waits_only_briefly_for_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealing, "_FOLLOWER_COVER_S", 0.01)
    monkeypatch.setattr(sealing, "_COVER_S", 1e6)
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        cleaner = cluster.followers[0].node.cleaner
        monkeypatch.setattr(cleaner.sealer, "_write_wanted_checkpoints", trio.sleep_forever)
        cleaner.sealer.want_covered(cleaner.sealer.covered_index + 1)
        with trio.fail_after(30):
            await cleaner.reclaim()
        assert cleaner.sealer.awaits_checkpoints, "the next call continues the work"


@pytest.mark.slow
async def test_an_entry_that_arrives_just_before_the_roll_does_not_prevent_reclamation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1e6)
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = cluster.leader
        cleaner, seal_until = leader.node.cleaner, leader.node.cleaner.sealer.seal_until

        async def append_then_seal(target: int) -> None:
            assert await cleaner.noop_entries.append()
            await seal_until(target)

        await fill(leader)
        await delete_records(leader)
        monkeypatch.setattr(cleaner.sealer, "seal_until", append_then_seal)
        await cleaner.reclaim()
        assert log_bytes(leader) < 3 * RECORD_BYTES


@pytest.mark.slow
async def test_a_backup_right_after_a_deletion_does_not_prevent_reclamation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup seals the segment, whose index then no longer lists the deleted records."""
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1e6)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await fill(client)
        await delete_records(client)
        await client.node.cleaner.sealer.seal_until(client.node.broker.applied_index)
        await client.post("/admin/sealed/gc", {})
        assert log_bytes(client) < 3 * RECORD_BYTES


# -- KV exports on a full disk --------------------------------------------------------------------------------------------
async def put_values(client, numbers):
    for number in numbers:
        await client.call("PUT", f"/kv/app/{number}", b"x" * RECORD_BYTES, ok=200)


async def reclaim_on_full_disk(client, monkeypatch):
    cleaner = client.node.cleaner
    with monkeypatch.context() as patch:
        patch.setattr(cleaner.disk, "_has_no_free_space", lambda: True)
        for _ in range(3):
            await cleaner.reclaim()


@pytest.mark.slow
async def test_an_export_is_written_if_the_log_on_both_sides_of_the_checkpoints_is_worth_it(tmp_path, monkeypatch):
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1e6)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await put_values(client, range(10))
        sealer = client.node.cleaner.sealer
        sealer.want_covered(client.node.broker.applied_index)
        await sealer.cover_wanted()
        await put_values(client, range(5, 20))
        await reclaim_on_full_disk(client, monkeypatch)
        assert log_bytes(client) < RECORD_BYTES


@pytest.mark.slow
async def test_an_export_of_deleted_keys_is_replaced_although_the_log_is_empty(tmp_path, monkeypatch):
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1e6)
    monkeypatch.setattr(KvExports, "has_ample_space", lambda _exports, _size_bytes: False)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await put_values(client, [*range(20), *range(5)])
        await reclaim_on_full_disk(client, monkeypatch)
        assert log_bytes(client) < RECORD_BYTES

        for number in range(10):
            await client.call("DELETE", f"/kv/app/{number}", ok=200)
        await reclaim_on_full_disk(client, monkeypatch)
        (export,) = tmp_path.glob("checkpoints/*.kvx")
        assert export.stat().st_size < 11 * RECORD_BYTES


@pytest.mark.slow
async def test_a_restart_between_an_export_and_its_checkpoints_does_not_keep_the_older_export(tmp_path, monkeypatch):
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1e6)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        for numbers in (range(10), range(5, 20)):
            await put_values(client, numbers)
            await client.node.cleaner._kv.export_changes(0)
    _, newest = sorted(tmp_path.glob("checkpoints/*.kvx"))

    def has_no_space(*_arguments, **_options):
        raise StorageFull("the two exports take the space")

    monkeypatch.setattr(KvExports, "write", has_no_space)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await client.call("DELETE", "/kv/app/0", ok=200)
        monkeypatch.setattr(client.node.cleaner, "_uncovered_waste_bytes", AsyncMock(return_value=0))
        await reclaim_on_full_disk(client, monkeypatch)
        assert list(tmp_path.glob("checkpoints/*.kvx")) == [newest]
