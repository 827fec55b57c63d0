"""No writer of a large file leaves more than 4 MiB for one sync, behind which the log's own syncs would wait."""

import errno
import os
import random
from collections import Counter
from unittest.mock import Mock

import pytest

from ayder.archive.directory import DirectoryBucket
from ayder.storage.filesystem.files import RealFiles, link_or_copy, replace_file, write_pieces
from tests.support.catching_up import pack, wipe
from tests.support.three_nodes import name_of, three_nodes

MIB = 1 << 20


@pytest.fixture
def synced(monkeypatch):
    """Provide the number of bytes that each sync covers, without log appends. The syncs themselves are skipped."""
    unsynced = Counter()
    sizes = []

    def write(fd, data, position):
        unsynced[os.fstat(fd).st_ino] += len(data)
        return os.pwrite(fd, data, position)

    def sync(fd):
        sizes.append(unsynced.pop(os.fstat(fd).st_ino, 0))

    for name, call in {"pwrite": write, "fsync": sync, "fdatasync": sync}.items():
        monkeypatch.setattr(RealFiles, name, staticmethod(call))
    return sizes


def in_pieces(size):
    def write(directory, data):
        write_pieces(RealFiles(), f"{directory}/file", (data[at : at + size] for at in range(0, len(data), size)))

    return write


def copy(directory, data):
    (directory / "original").write_bytes(data)
    files = RealFiles()
    files.link = Mock(side_effect=OSError(errno.EXDEV, "no hard links"))
    link_or_copy(files, f"{directory}/original", f"{directory}/file")


WRITERS = {
    "aligned pieces": in_pieces(MIB),
    "unaligned pieces": in_pieces(3 * MIB - 1),
    "one piece": lambda directory, data: replace_file(RealFiles(), str(directory), "file", data),
    "copy": copy,
    "archive": lambda directory, data: DirectoryBucket(str(directory)).put_new("file", data),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_large_file_is_synced_every_four_mebibytes(tmp_path, synced, writer):
    data = b"123456789" * MIB
    WRITERS[writer](tmp_path, data)
    assert synced == [4 * MIB, 4 * MIB, MIB]
    assert (tmp_path / "file").read_bytes() == data


def test_a_failed_sync_within_a_file_fails_the_write(tmp_path):
    files = RealFiles()
    files.fdatasync = Mock(side_effect=OSError(errno.EIO, "lost pages"))
    with pytest.raises(OSError, match="lost pages"):
        replace_file(files, str(tmp_path), "file", bytes(5 * MIB))
    assert not (tmp_path / "file").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
async def test_members_pack_and_receive_segments_in_small_syncs(tmp_path, synced):
    async with three_nodes(tmp_path, storage__pack_after_ms=1, storage__segment_bytes=16 * MIB) as cluster:
        leader = cluster.leader
        for seed in range(7):
            await leader.produce("t", random.Random(seed).randbytes(900_000))
        await pack(cluster)
        assert max(synced) == 4 * MIB

        await wipe(cluster, name_of(cluster.followers[0]))
        synced.clear()
        await cluster.start_all()
        assert max(synced) == 4 * MIB
