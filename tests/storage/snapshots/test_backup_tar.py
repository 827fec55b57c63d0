"""Backup archives: every truncation and changed byte is rejected, and an interrupted restore leaves nothing that opens."""

from __future__ import annotations

import gzip
import os
import random
import subprocess
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from ayder.config.loading import load_config
from ayder.model.errors import CorruptLog
from ayder.node.offline.restore import restore
from ayder.storage.snapshots.backup_tar import Archive, archive_pieces, make_backup_manifest
from ayder.storage.snapshots.restore import RESTORING, NotEmpty, refuse_unfinished, restore_archive, write_directory
from ayder.storage.snapshots.snapshot_set import SnapshotSets
from tests.storage.archives import check_restored, identity, write_archive
from tests.storage.followers import Leader
from tests.support.disks import Killed, KillSwitch, RecordingFiles, crash_images
from tests.support.waiting import HANG_S

NEW = "12" * 16


@pytest.fixture(scope="module")
def leader() -> Leader:
    return Leader.make(12)


@pytest.fixture
def archive_path(leader: Leader, tmp_path: Path) -> Path:
    return write_archive(tmp_path / "backup.tar", leader.pin())


# -- the archive ------------------------------------------------------------------------------------------------------
@pytest.mark.slow
def test_every_truncation_is_rejected_and_nothing_is_touched(archive_path: Path, tmp_path: Path) -> None:
    config = load_config({"storage.data_dir": str(tmp_path / "r")}, {}, None)
    size = archive_path.stat().st_size
    os.truncate(archive_path, size + 1)
    for length in range(size + 1, -1, -1):
        if length != size:
            os.truncate(archive_path, length)
            with pytest.raises(CorruptLog):
                restore(str(archive_path), config, new_cluster=False, incarnation=1)
    assert not (tmp_path / "r").exists()


def test_a_compressed_archive_is_distinguished_from_a_damaged_one(archive_path: Path, tmp_path: Path) -> None:
    packed = tmp_path / "a.tar.gz"
    packed.write_bytes(gzip.compress(archive_path.read_bytes()))
    with pytest.raises(CorruptLog, match="uncompress it first"):
        Archive(str(packed))


@pytest.mark.slow
def test_every_changed_byte_is_rejected_and_nothing_is_touched(archive_path: Path, tmp_path: Path) -> None:
    config = load_config({"storage.data_dir": str(tmp_path / "r")}, {}, None)
    whole, rng = archive_path.read_bytes(), random.Random(1)
    with archive_path.open("r+b", buffering=0) as file:
        for position, byte in enumerate(whole):
            os.pwrite(file.fileno(), bytes([byte ^ 1 << rng.randrange(8)]), position)
            with pytest.raises(CorruptLog):
                restore(str(archive_path), config, new_cluster=False, incarnation=1)
            os.pwrite(file.fileno(), bytes([byte]), position)
    assert archive_path.read_bytes() == whole
    assert not (tmp_path / "r").exists()


def test_the_archive_is_readable_by_tar(archive_path: Path, leader: Leader, tmp_path: Path) -> None:
    listed = subprocess.run(["tar", "tf", str(archive_path)], capture_output=True, text=True, timeout=HANG_S)
    assert listed.returncode == 0 and not listed.stderr
    parts = [part.name for part in leader.pin().manifest.parts]
    assert listed.stdout.split() == ["ayder-backup.json", *parts, "ayder-backup.complete"]
    subprocess.run(["tar", "xf", str(archive_path), "-C", str(tmp_path)], check=True, timeout=HANG_S)
    name = leader.pin().manifest.segments[0]
    assert (tmp_path / "log" / name).read_bytes() == leader.files.tree()[f"/l/log/{name}"]
    facts = msgspec.json.decode((tmp_path / "ayder-backup.json").read_bytes())
    assert (facts["format"], facts["index"]) == (1, leader.index)


def test_a_part_corrupted_during_the_backup_aborts_the_archive(leader: Leader) -> None:
    pinned = leader.pin()
    facts = make_backup_manifest(pinned.manifest, release="test", created_ms=0, node_id="l", clustered=False)

    def read(part: int, offset: int, length: int) -> bytes:
        data = bytearray(pinned.read(part, offset, length))
        if part == 2 and length:
            data[0] ^= 1
        return bytes(data)

    with pytest.raises(CorruptLog, match="changed after it was verified"):
        b"".join(archive_pieces(facts, read))


def test_multi_chunk_and_empty_parts(tmp_path: Path) -> None:
    leader = Leader.make(12, collected=False)
    leader.files.names["/l/checkpoints/extra-0000000000000001.bin"] = 1_000_000
    leader.files.inodes[1_000_000] = bytearray(random.Random(2).randbytes(700_001))
    leader.files.names["/l/checkpoints/none-0000000000000001.bin"] = 1_000_001
    leader.files.inodes[1_000_001] = bytearray()
    extra = ["extra-0000000000000001.bin", "none-0000000000000001.bin"]
    pinned = SnapshotSets("/l", leader.files).pin(leader.store, leader.index, 1, 1000, b"members", extra)
    with closing(Archive(str(write_archive(tmp_path / "b.tar", pinned)))) as archive:
        archive.check()
        assert b"".join(archive.pieces(f"checkpoints/{extra[0]}")) == bytes(leader.files.inodes[1_000_000])
        assert archive.read(f"checkpoints/{extra[1]}", 10, 0) == b""


# -- the directory ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("cluster", ["", NEW], ids=["as itself", "new cluster"])
def test_a_restored_log_opens_normally(archive_path: Path, leader: Leader, cluster: str) -> None:
    files = RecordingFiles()
    with closing(Archive(str(archive_path))) as archive:
        archive.check()
        files.mkdir("/r")
        write_directory(archive, "/r", identity(leader, cluster or None), bytes, files)
    check_restored(files, leader, cluster or leader.store.cluster_id)


def test_a_restore_that_is_killed_leaves_nothing_that_opens(archive_path: Path, leader: Leader) -> None:
    with closing(Archive(str(archive_path))) as archive:
        for countdown in range(1000):
            files = RecordingFiles()
            files.mkdir("/r")
            switch = KillSwitch(files)
            switch.countdown = countdown
            try:
                write_directory(archive, "/r", identity(leader, NEW), bytes, switch)
            except Killed:
                if list(files.tree()) and RESTORING in files.listdir("/r"):
                    with pytest.raises(CorruptLog, match="not finished"):
                        refuse_unfinished("/r", files)
                    continue
                if not files.tree():
                    continue  # nothing was done yet
                check_restored(files, leader, NEW)  # only the last sync was missing
                continue
            check_restored(files, leader, NEW)
            assert countdown >= 30
            return
    raise AssertionError("it never came to an end")


def test_a_power_cut_during_a_restore_leaves_nothing_that_opens(archive_path: Path, leader: Leader) -> None:
    files = RecordingFiles()
    files.mkdir("/r")
    with closing(Archive(str(archive_path))) as archive:
        write_directory(archive, "/r", identity(leader, NEW), bytes, files)
    opened = unfinished = 0
    for _, image in crash_images(RecordingFiles(), files.operations, random.Random(3), 2000):
        names = image.tree()
        if f"/r/{RESTORING}" in names:
            unfinished += 1
        elif names:
            check_restored(image, leader, NEW)
            opened += 1
    assert unfinished > 100 and opened


def test_a_directory_that_is_not_empty_is_rejected(archive_path: Path, leader: Leader, tmp_path: Path) -> None:
    target = tmp_path / "r"
    target.mkdir()
    (target / "lost+found").mkdir()
    (target / "something").write_text("mine")
    with closing(Archive(str(archive_path))) as archive:
        with pytest.raises(NotEmpty):
            restore_archive(archive, str(target), identity(leader), bytes)
        assert sorted(path.name for path in target.iterdir()) == ["lost+found", "something"]
        (target / "something").unlink()
        restore_archive(archive, str(target), identity(leader), bytes)
    assert (target / "log" / "meta").exists() and not (target / RESTORING).exists()
