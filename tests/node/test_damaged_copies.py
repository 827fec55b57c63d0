"""Backups and the archive never copy damage, and a restore can continue past the damage that older releases copied."""

import random
import shutil
from functools import partial

import pytest
import trio

from ayder.archive.restore_point import time_text
from ayder.archive.uploader import SnapshotUploader
from ayder.cli.commands.local import serve
from ayder.model.errors import AyderError
from ayder.node import backup
from ayder.node.offline.verify import verify
from ayder.storage.snapshots import snapshot_set
from tests.support import lives
from tests.support.archiving import archived, archiving, command
from tests.support.backups import backups_of, download, restored
from tests.support.lives import node_on_disk, put
from tests.support.packed_logs import cover
from tests.support.stored_bytes import revealed
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow
VALUES = [random.Random(number).randbytes(15_000) for number in range(12)]
SETTINGS = {"storage__segment_blocks": 1000, "storage__segment_bytes": 1 << 20, "storage__tail_cache_bytes": 0}
BOTH_FORMATS = pytest.mark.parametrize("is_packed", [False, True])


async def fill(client, *, is_packed=False):
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    for value in VALUES:
        await client.post("/broker/topics/t/produce", value)
    await put(client, b"key", b"value")
    await cover(client)
    if is_packed:
        await client.post("/admin/compact")


def flip_at(path, position):
    with path.open("r+b") as file:
        byte = file.read()[position]
        file.seek(position)
        file.write(bytes([byte ^ 1]))


def damage(directory, offset):
    """Flip a bit in a record, and return the segment's name and the bytes around that bit."""
    for path in sorted(directory.glob("log/seg-*.log")):
        if (at := path.read_bytes().find(VALUES[offset][100:140])) >= 0:
            flip_at(path, at)
            return path.name, path.read_bytes()[at : at + 40]
    raise AssertionError("the record is in no segment")


async def delete_before(client, offset):
    await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": offset})


async def lost_offsets(directory):
    """Check a restored node against what was written, and return the offsets of its empty records."""
    assert verify(str(directory)).damages == []
    async with node_on_disk(directory) as client:
        assert (await client.get("/kv/ns/key"))["value"]
        partition = client.node.broker.topic("t").partitions[0]
        fetched = await client.node.fetcher.fetch(partition, partition.log_start_offset, 100, 1 << 20)
        values = [value for piece in fetched.slices for value in piece.cached.run.values(piece.first, piece.last)]
        found = dict(zip(range(partition.log_start_offset, len(VALUES)), values, strict=True))
        assert all(value in (b"", VALUES[offset]) for offset, value in found.items())
        return [offset for offset, value in found.items() if not value]


@pytest.fixture
def copying_damage(monkeypatch):
    """Copy files without verifying them, as releases before 0.5.0 did."""
    monkeypatch.setattr(snapshot_set, "verify_segment_file", lambda *_: None)


def restore(source, directory, *flags):
    return serve.main(["restore", str(source), "--data", str(directory), *flags])


# -- backups --
@BOTH_FORMATS
async def test_a_backup_names_the_damage_until_the_damaged_records_are_deleted(virtual_time, tmp_path, is_packed):
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await fill(client, is_packed=is_packed)
        await download(client, tmp_path / "before.tar")
        name, _ = damage(tmp_path / "a", 0)
        response = await client.get("/admin/backup", ok=None)
        assert response["error"] == "storage_damaged" and name in response["message"] and "offsets 0 to" in response["message"]
        assert list(client.node.broker.known_damage.files) == [name] and not list(tmp_path.glob("a/outgoing/*"))
        await delete_before(client, 5)
        await download(client, tmp_path / "after.tar")
        assert not client.node.broker.known_damage.files
    assert await lost_offsets(restored(tmp_path / "after.tar", tmp_path / "b")) == []


async def test_damage_that_appears_after_verification_ends_the_stream_and_is_recorded(virtual_time, tmp_path, monkeypatch):
    monkeypatch.setattr(backup, "_MAX_REREAD_BYTES", 0)
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await fill(client)
        await download(client, tmp_path / "before.tar")
        name, _ = damage(tmp_path / "a", 0)
        with pytest.raises(AyderError, match=name):
            await download(client, tmp_path / "after.tar")
        assert list(client.node.broker.known_damage.files) == [name] and not backups_of(client).busy
    assert b"ayder backup, complete" not in (tmp_path / "after.tar").read_bytes()


@pytest.mark.parametrize("pattern", ["checkpoint-*", "kv-*"])
async def test_a_damaged_checkpoint_or_export_is_replaced_for_a_backup(virtual_time, tmp_path, pattern):
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await fill(client, is_packed=True)
        await client.produce("last", b"acknowledged")
        await client.post("/admin/snapshot")
        flip_at(max(tmp_path.glob(f"a/checkpoints/{pattern}")), 100)
        await download(client, tmp_path / "b.tar")
    assert b"acknowledged" in revealed((tmp_path / "b.tar").read_bytes())
    assert await lost_offsets(restored(tmp_path / "b.tar", tmp_path / "b")) == []


async def test_a_member_repairs_its_damage_from_the_others_for_a_backup(virtual_time, tmp_path):
    async with three_nodes(tmp_path, **lives.SETTINGS | SETTINGS) as cluster:
        await fill(cluster.leader)
        damage(tmp_path / name_of(cluster.leader), 6)
        await download(cluster.leader, tmp_path / "b.tar")
    assert await lost_offsets(restored(tmp_path / "b.tar", tmp_path / "restored", new_cluster=True)) == []


# -- restores --
@BOTH_FORMATS
@pytest.mark.parametrize("source", ["b.tar", "a"])
async def test_a_restore_skips_damaged_records_only_on_request(virtual_time, tmp_path, copying_damage, capsys, is_packed, source):
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await fill(client, is_packed=is_packed)
        damage(tmp_path / "a", 6)
        await download(client, tmp_path / "b.tar")
    assert restore(tmp_path / source, tmp_path / "b", "--new-cluster") == 1
    assert "--skip-damaged" in capsys.readouterr().err and not (tmp_path / "b").exists()
    assert restore(tmp_path / source, tmp_path / "b", "--new-cluster", "--skip-damaged") == 0
    report, lost = capsys.readouterr().out, await lost_offsets(tmp_path / "b")
    assert lost == ([5, 6, 7, 8, 9] if is_packed else [6])
    assert f"lost: topic 't', partition 0, offsets {lost[0]} to {lost[-1]}\n" in report


@pytest.mark.parametrize("source", ["b.tar", "a"])
async def test_damage_in_deleted_records_does_not_stop_a_restore(virtual_time, tmp_path, copying_damage, source):
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await fill(client)
        await delete_before(client, 2)
        damage(tmp_path / "a", 0)
        await download(client, tmp_path / "b.tar")
    assert restore(tmp_path / source, tmp_path / "b", "--new-cluster") == 0
    assert await lost_offsets(tmp_path / "b") == []


@pytest.mark.soak
@BOTH_FORMATS
async def test_whichever_bit_is_flipped_a_restore_lists_exactly_the_lost_records(virtual_time, tmp_path, capsys, is_packed):
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await fill(client, is_packed=is_packed)
    segment = min(tmp_path.glob("a/log/seg-*.log"))
    size, choose, restores = segment.stat().st_size, random.Random(1), 0
    for position in [*choose.sample(range(400), 6), *choose.sample(range(size - 1300, size - 208), 20)]:
        flip_at(segment, position)
        if restore(tmp_path / "a", tmp_path / "b", "--new-cluster", "--skip-damaged") == 0:
            ranges = [line.split()[-3::2] for line in capsys.readouterr().out.splitlines() if line.startswith("lost: topic 't'")]
            listed = [offset for first, last in ranges for offset in range(int(first), int(last) + 1)]
            assert await lost_offsets(tmp_path / "b") == listed, position
            shutil.rmtree(tmp_path / "b")
            restores += 1
        flip_at(segment, position)
    assert restores > 20


# -- the archive --
async def upload_snapshot(client):
    await client.node.archive._uploader.upload(client.node.archive._log.cursor)


def archive_holds(tmp_path, data):
    return any(data in revealed(path.read_bytes()) for path in tmp_path.glob("archive/*/[lp]*/**/*") if path.is_file())


@pytest.mark.parametrize("was_verified", [False, True])
async def test_the_archive_reports_damage_and_continues_once_it_is_gone(virtual_time, tmp_path, was_verified):
    pytest.importorskip("obstore")
    async with archiving(tmp_path / "a", **SETTINGS) as client:
        await archived(client)
        await fill(client)
        await archived(client)
        if was_verified:
            await download(client, tmp_path / "b.tar")
        name, damaged_bytes = damage(tmp_path / "a", 0)
        await upload_snapshot(client)
        (warning,) = client.node.archive.warnings()
        assert name in warning and name in client.node.broker.known_damage.files
        await delete_before(client, 1)
        await upload_snapshot(client)
        assert not client.node.archive.warnings()
    assert not archive_holds(tmp_path, damaged_bytes)
    assert command(tmp_path, "b") == 0 and await lost_offsets(tmp_path / "b") == []


async def test_a_damaged_entry_is_not_archived_and_the_archive_continues_once_it_is_deleted(virtual_time, tmp_path):
    pytest.importorskip("obstore")
    async with archiving(tmp_path / "a", **SETTINGS, archive__interval_ms=5000) as client:
        await trio.sleep(12)
        await fill(client)
        name, damaged_bytes = damage(tmp_path / "a", 0)
        (warning,) = await until(client.node.archive.warnings)
        assert name in warning and name in client.node.broker.known_damage.files
        await delete_before(client, 1)
        await archived(client)
    assert not archive_holds(tmp_path, damaged_bytes)
    assert command(tmp_path, "b") == 0 and await lost_offsets(tmp_path / "b") == []


@pytest.mark.parametrize("has_intact_snapshot", [False, True])
async def test_an_archive_is_restored_without_records_only_if_no_snapshot_has_them(
    virtual_time, tmp_path, copying_damage, has_intact_snapshot
):
    pytest.importorskip("obstore")
    async with (archiving if has_intact_snapshot else node_on_disk)(tmp_path / "a", **SETTINGS) as client:
        await fill(client)
        await trio.sleep(1)
    damage(tmp_path / "a", 6)
    async with archiving(tmp_path / "a", **SETTINGS) as client:
        await archived(client)
        await upload_snapshot(client)
    assert command(tmp_path, "strict") == (0 if has_intact_snapshot else 1)
    assert command(tmp_path, "b", "--skip-damaged") == 0
    assert await lost_offsets(tmp_path / "b") == ([] if has_intact_snapshot else [6])


async def archive_damage(tmp_path, monkeypatch, *, is_packed=False):
    """Archive a snapshot in which offset 6 of ``t`` is damaged. The same segment has two people's records and KV keys."""
    pytest.importorskip("obstore")
    async with node_on_disk(tmp_path / "a", **SETTINGS) as client:
        await client.post("/broker/topics", {"name": "people", "partitions": 1})
        for name in ("ann", "bob"):
            await client.post(f"/broker/topics/people/produce?key={name}", f"street of {name}".encode())
            await put(client, name.encode(), f"street of {name}".encode())
        await fill(client, is_packed=is_packed)
    _, damaged_bytes = damage(tmp_path / "a", 6)
    with monkeypatch.context() as patch:
        patch.setattr(snapshot_set, "verify_segment_file", lambda *_: None)
        async with archiving(tmp_path / "a", **SETTINGS) as client:
            await archived(client)
    assert archive_holds(tmp_path, damaged_bytes)
    return damaged_bytes


async def test_a_restore_judges_damage_by_the_records_retained_at_the_restored_point(virtual_time, tmp_path, monkeypatch, capsys):
    await archive_damage(tmp_path, monkeypatch, is_packed=True)
    monkeypatch.setattr(SnapshotUploader, "is_due", lambda *_: False)
    async with archiving(tmp_path / "a", **SETTINGS) as client:
        await delete_before(client, 8)
        state = client.node.broker.state
        trimmed_at = time_text(state.log_time_ms + state.timestamps.correction_ms)
        await trio.sleep(1)
        await client.call("DELETE", "/broker/topics/t")
        await archived(client)
    assert command(tmp_path, "trimmed", "--until", trimmed_at) == 1
    assert "offsets 8 to 9." in capsys.readouterr().err
    assert command(tmp_path, "b") == 0 and "lost:" not in capsys.readouterr().out
    async with node_on_disk(tmp_path / "b") as client:
        assert "t" not in client.node.broker.state.catalogue.by_name


async def test_a_snapshot_is_uploaded_after_a_repair_without_the_damaged_objects(virtual_time, tmp_path, monkeypatch):
    damaged_bytes = await archive_damage(tmp_path, monkeypatch, is_packed=True)
    async with archiving(tmp_path / "a", **SETTINGS) as client:
        path = next(path for path in tmp_path.glob("a/log/seg-*.log") if damaged_bytes in path.read_bytes())
        flip_at(path, path.read_bytes().find(damaged_bytes))  # a repair that leaves the trailer as it was
        client.node.broker.known_damage.note(path.name, "damaged")
        client.node.broker.known_damage.clear(path.name)
        await trio.sleep(10)
    assert len(list(tmp_path.glob("archive/*/copies/*"))) == 2
    assert command(tmp_path, "b") == 0 and await lost_offsets(tmp_path / "b") == []


@BOTH_FORMATS
async def test_an_erasure_rewrites_a_damaged_archived_segment(virtual_time, tmp_path, monkeypatch, is_packed):
    damaged_bytes = await archive_damage(tmp_path, monkeypatch, is_packed=is_packed)
    monkeypatch.setattr(SnapshotUploader, "is_due", lambda *_: False)
    async with archiving(tmp_path / "a", **SETTINGS) as client:
        for name, topics in (("ann", ["people"]), ("bob", "*")):
            assert archive_holds(tmp_path, f"street of {name}".encode())
            stored = [{"namespace": "ns", "key": name}]
            erasure = await client.post("/broker/erase", {"keys": [name], "topics": topics, "stored": stored})
            await until(partial(client.node.archive.has_erased, erasure["id"]))
            assert not archive_holds(tmp_path, f"street of {name}".encode())
            assert not archive_holds(tmp_path, damaged_bytes)  # they may be a copy of the person's, in any topic
    assert command(tmp_path, "strict") == 1 and command(tmp_path, "b", "--skip-damaged") == 0
    assert await lost_offsets(tmp_path / "b") == ([5, 6, 7, 8, 9] if is_packed else [6])


async def test_an_unreadable_archive_object_is_not_taken_for_damaged_records(virtual_time, tmp_path, monkeypatch):
    damaged_bytes = await archive_damage(tmp_path, monkeypatch)
    monkeypatch.setattr(SnapshotUploader, "is_due", lambda *_: False)
    snapshots = list(tmp_path.glob("archive/*/copies/*"))
    flip_at(next(path for path in tmp_path.glob("archive/*/pieces/*/*") if damaged_bytes in revealed(path.read_bytes())), 100)
    async with archiving(tmp_path / "a", **SETTINGS) as client:
        erasure = await client.post("/broker/erase", {"keys": ["ann"], "topics": "*"})
        (warning,) = await until(client.node.archive.warnings)
        assert "still contains erased data" in warning and not client.node.archive.has_erased(erasure["id"])
    assert list(tmp_path.glob("archive/*/copies/*")) == snapshots
