"""Power failures at every disk operation of a node: log, KV store, checkpoints, exports and pins.

Each crash image must hold the state that its entries produce (``node_crashes.py``), also without LMDB and after a second
power failure during recovery. Mutation tests show that the checker can fail.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import lmdb
import pytest

from ayder.broker.cleaning.eligibility import Eligibility
from ayder.kv.persistence.flusher import KvFlusher
from ayder.model.errors import CorruptLog, StoragePoisoned
from ayder.storage.filesystem import files
from ayder.storage.filesystem.files import REAL_FILES, RealFiles
from ayder.storage.interface import StorageFull
from ayder.storage.snapshots import checkpoints, install
from ayder.storage.snapshots.install import IncomingSet
from tests.storage.crash_trees import crash_points, crash_trees, quick_directory
from tests.storage.follower_crashes import record_follower
from tests.storage.node_crashes import NodeJudge, config_of, crash, is_wanted, opened, record_node
from tests.storage.recorded_disk import RecordedDisk
from tests.system.chaos.disks import missing

pytestmark = pytest.mark.slow

WRONG = (AssertionError, CorruptLog, LookupError, OSError, StorageFull, StoragePoisoned, lmdb.Error)


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecordedDisk]:
    if missing():
        pytest.skip(missing())
    with RecordedDisk(tmp_path_factory.mktemp("recorded") / "disk") as mounted:
        yield mounted


@pytest.fixture
def place() -> Iterator[Path]:
    with quick_directory() as directory:
        yield directory


@pytest.mark.parametrize(("begin", "end", "share"), [(52, 521, 0.05), (0, 1121, 0.04), (3, 10, 0.4), (0, 7, 1.0), (5, 5, 0.3)])
def test_sampled_crash_points_leave_no_long_gap(begin: int, end: int, share: float) -> None:
    for seed in range(50):
        points = sorted(crash_points(begin, end, share, random.Random(seed)))
        assert begin <= points[0] and points[-1] == end
        assert len(points) == pytest.approx((end - begin) * share + 1, abs=1)
        assert max(high - low for low, high in pairwise([begin, *points])) < 2 / share


# -- a node -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", [2])
@pytest.mark.timeout(900)
async def test_a_power_failure_at_any_operation_of_a_node(disk: RecordedDisk, place: Path, seed: int) -> None:
    recording = await record_node(disk, seed, 60)
    kinds = Counter(done.call for done in recording.operations)
    assert min(kinds[call] for call in ("link", "rename", "unlink", "sync_directory", "resize")) > 3, kinds
    judge, ends = crash(recording, place, share=0.04)
    lost, _ = crash(recording, place, share=0.03, lmdb_lost=True, again=False)
    print(f"{judge.images} images of {len(recording.operations)} operations, {lost.images} without LMDB, {len(ends)} ends")
    assert judge.images > 150 and lost.images > 40 and judge.behind > 50 and len(ends) > 20


async def test_a_second_power_failure_while_a_node_starts(disk: RecordedDisk, place: Path) -> None:
    recording, choose = await record_node(disk, 3, 50), random.Random(3)
    judge = NodeJudge(recording, place / "image")
    firsts = list(crash_trees(recording.operations, choose, begin=recording.begin, share=0.1, wanted=is_wanted))
    config = config_of(disk.path / "node")
    choose.shuffle(firsts)
    for done, how, tree in firsts:
        if judge.images > 200:
            break
        disk.begin(tree)
        begin = disk.count()
        (disk.path / "node").mkdir(exist_ok=True)
        with opened(config) as found:
            found.keys.flush()
        for _, then, second in crash_trees(disk.operations(), choose, begin=begin, share=0.3, wanted=is_wanted):
            try:
                judge.judge(done, second, again=False)
            except Exception as error:
                error.add_note(f"crash after {done} operations, {how}; then another one in the start: {then}")
                raise
    print(f"{judge.images} images of starts that were cut short")
    assert judge.images > 200


# -- a follower -------------------------------------------------------------------------------------------------------
async def test_a_power_failure_at_any_operation_of_a_follower_installing_a_snapshot(disk: RecordedDisk, place: Path) -> None:
    recording = await record_follower(disk, place, 1, 40)
    judge, ends = crash(recording, place, share=0.05)
    lost, _ = crash(recording, place, share=0.05, lmdb_lost=True, again=False)
    before, after = recording.marks[0][1], recording.marks[1][1]
    print(f"{judge.images} images of {len(recording.operations)} operations, {lost.images} without LMDB; last entries {ends}")
    # Each of the three phases spans several sampling intervals. How many images a crash point yields varies between runs.
    assert ends[before] and ends[after] and max(ends) > after + 5, ends
    assert not [last for last in ends if before < last < after], "the log is replaced as a whole"


# -- mutants ------------------------------------------------------------------------------------------------------------
class Deaf:
    """Files on which some syncs do nothing."""

    def __init__(self, *calls: str) -> None:
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        return (lambda what: None) if name in self._calls else getattr(REAL_FILES, name)


async def assert_node_red(
    disk: RecordedDisk, place: Path, *, lmdb_lost: Sequence[bool] = (False,), seeds: Sequence[int] = (2, 3)
) -> None:
    for seed in seeds:
        recording = await record_node(disk, seed, 60)
        for lost in lmdb_lost:
            try:
                crash(recording, place, share=0.1, lmdb_lost=lost, again=False)
            except WRONG:
                return
    pytest.fail("nothing noticed")


async def assert_follower_red(disk: RecordedDisk, place: Path) -> None:
    recording = await record_follower(disk, place, 1, 40)
    try:
        crash(recording, place, share=0.3, again=False)
    except WRONG:
        return
    pytest.fail("nothing noticed")


@pytest.mark.soak
async def test_removing_a_segment_before_the_checkpoint_is_durable_is_noticed(
    disk: RecordedDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint is written, but its directory entry is not yet durable."""
    real = files.replace_file
    monkeypatch.setattr(checkpoints, "replace_file", lambda _, *rest: real(Deaf("fsync_dir"), *rest))
    monkeypatch.setattr(Eligibility, "limit", lambda self: self._store.last_index)
    await assert_node_red(disk, place)


@pytest.mark.soak
async def test_keys_that_leave_the_log_without_an_export_are_noticed(
    disk: RecordedDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def release(self: Any, segments: Any, limit: int) -> list[Any]:
        return list(segments)

    monkeypatch.setattr(KvFlusher, "release", release)
    await assert_node_red(disk, place, lmdb_lost=(True,))


async def test_a_checkpoint_that_is_renamed_before_its_sync_is_noticed(
    disk: RecordedDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = files.replace_file
    monkeypatch.setattr(checkpoints, "replace_file", lambda _, *rest: real(Deaf("fsync"), *rest))
    await assert_node_red(disk, place)


@pytest.mark.soak
async def test_a_switch_whose_record_is_not_durable_is_noticed(
    disk: RecordedDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the install record nor its directory is synced, so a start may miss that a switch was in progress."""
    real = files.replace_file
    monkeypatch.setattr(install, "replace_file", lambda _, *rest: real(Deaf("fsync", "fsync_dir"), *rest))
    sync_directory = RealFiles.fsync_dir
    monkeypatch.setattr(
        RealFiles, "fsync_dir", lambda self, path: None if path.endswith("/incoming") else sync_directory(self, path)
    )
    await assert_follower_red(disk, place)


@pytest.mark.soak
async def test_renaming_a_part_before_its_data_is_durable_is_noticed(
    disk: RecordedDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = IncomingSet.complete

    def complete(self: Any, part: Any) -> bool:
        self._files = Deaf("fsync")
        try:
            return real(self, part)
        finally:
            self._files = REAL_FILES

    monkeypatch.setattr(IncomingSet, "complete", complete)
    await assert_follower_red(disk, place)


@pytest.mark.soak
async def test_removing_the_install_record_before_the_links_are_durable_is_noticed(
    disk: RecordedDisk, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = install._link_parts
    monkeypatch.setattr(install, "_link_parts", lambda _, *rest: real(Deaf("fsync_dir"), *rest))
    await assert_follower_red(disk, place)
