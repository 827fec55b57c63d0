"""A log durably adopts the ID of the cluster that its node joins, and the ``member`` file round-trips."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from ayder.model.entries import EntryKind, HardState, LogEntry
from ayder.model.errors import CorruptLog, NewerFormat
from ayder.storage.aof import AofLogStore
from ayder.storage.filesystem.files import REAL_FILES, Files, RealFiles
from ayder.storage.metadata.json_files import MEMBER_FILE, MemberFile, load_member, remove_member, save_member

NAMED, JOINED = "11" * 16, "22" * 16


def opened(path: Path, files: Files = REAL_FILES) -> AofLogStore:
    return AofLogStore.open(path, monotonic_ns=time.monotonic_ns, node_id="b", cluster_id=NAMED, incarnation=7, files=files)


def test_an_empty_log_adopts_the_cluster_id_and_keeps_it(tmp_path: Path) -> None:
    store = opened(tmp_path)
    store.join_cluster(JOINED)
    assert (store.cluster_id, store.damaged, store.incarnation, store.last_index) == (JOINED, True, 7, 0)
    store.append([LogEntry(1, 1, EntryKind.BLOCK, 5, b"first")], HardState(1, "a"))
    store.mark_repaired()
    store.close()
    store = opened(tmp_path)
    assert (store.cluster_id, store.damaged, store.last_index, store.hard_state) == (JOINED, False, 1, HardState(1, "a"))
    assert not store.opening_warnings
    store.close()


class Dying(RealFiles):
    """The process dies at the n-th call that changes something."""

    def __init__(self, calls: int) -> None:
        self.left = calls

    def _one(self) -> None:
        self.left -= 1
        if self.left < 0:
            raise KeyboardInterrupt

    def unlink(self, path: str) -> None:
        self._one()
        super().unlink(path)

    def pwrite(self, fd: int, data: bytes, position: int) -> int:  # type: ignore[override]
        self._one()
        return super().pwrite(fd, data, position)

    def rename(self, old: str, new: str) -> None:
        self._one()
        super().rename(old, new)


@pytest.mark.slow
def test_a_crash_while_adopting_the_cluster_id_leaves_an_empty_log_that_can_retry(tmp_path: Path) -> None:
    steps = 0
    while True:
        path, files = tmp_path / str(steps), Dying(1_000)
        store = opened(path, files)
        files.left = steps
        try:
            store.join_cluster(JOINED)
            store.close()
            break
        except KeyboardInterrupt:
            again = opened(path)
            assert (again.last_index, again.damaged, again.cluster_id in (NAMED, JOINED)) == (0, True, True)
            again.join_cluster(JOINED)
            assert again.cluster_id == JOINED
            again.close()
        steps += 1
    assert steps > 2


def test_the_member_file_round_trips_and_is_rejected_if_corrupt(tmp_path: Path) -> None:
    assert load_member(str(tmp_path)) is None
    kept = MemberFile(
        cluster_id=JOINED, advertise_addr="10.0.0.1:7000", http_url="https://a:1109", tls_ca="/ca", others_vote=True
    )
    save_member(str(tmp_path), kept)
    assert load_member(str(tmp_path)) == kept
    path = tmp_path / MEMBER_FILE
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(CorruptLog, match=r"cluster\.nodes"):
        load_member(str(tmp_path))
    path.write_text('{"version": 2, "cluster_id": "", "advertise_addr": "", "http_url": ""}')
    with pytest.raises(NewerFormat):
        load_member(str(tmp_path))
    remove_member(str(tmp_path))
    assert load_member(str(tmp_path)) is None
