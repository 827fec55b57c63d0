"""Choosing a restore point, or refusing to: gaps, the end of the archive, wrong clocks, encryption keys and pruning."""

from __future__ import annotations

import attrs
import pytest

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from ayder.archive.catalog import ArchiveCatalog, histories_of
from ayder.archive.envelope import Envelope
from ayder.archive.erasure.rewrite import ErasurePass
from ayder.archive.histories import Histories
from ayder.archive.layout import HistoryId, SnapshotId
from ayder.archive.pruner import Pruner
from ayder.archive.restore_point import NotRestorable, find_restore_point
from ayder.archive.snapshot_writer import known_segments
from ayder.model.commands import CorrectClock, encode_block, encode_command
from tests.archive.fakes import HOUR, Log, World, entry, erasure
from tests.archive.log_passes import KEEP_MS, LogPass, archive_all, grow, state_at

KEY = b"k" * 32


def started(world: World, entries: int = 5) -> Log:
    """Create a node that archives a first entry and then further entries, one second apart."""
    log = Log([entry(1, 1, world.now_ms)])
    archive_all(world, log)
    grow(world, log, entries, term=1)
    archive_all(world, log)
    return log


def last_index(world: World, until_ms: int | None) -> int:
    stands, behind, damage = state_at(world, until_ms)
    assert damage == ""
    return stands + len(behind)


def idle(world: World, log: Log, milliseconds: int) -> None:
    world.now_ms += milliseconds
    writer, position = world.writer(log), attrs.evolve(log.position, now_ms=world.now_ms)
    writer.write_next(position)
    writer.write_head(position)


def correct(world: World, log: Log, correction_ms: int, uncounted_ms: int | None = None) -> None:
    grow(world, log, 1, term=1)
    payload = encode_block([encode_command(CorrectClock(correction_ms, uncounted_ms, 0))])
    log.history[-1], log.correction_ms = attrs.evolve(log.history[-1], payload=payload), correction_ms


def copy(world: World, log: Log) -> None:
    writer = world.copy(histories_of(world.bucket)[-1], log)
    while writer.step():
        pass


def test_times_before_the_start_in_a_gap_and_after_the_end_are_rejected() -> None:
    world = World()
    began = world.now_ms
    log = started(world)
    grow(world, log, 10, term=1)
    log.first_index = 15
    archive_all(world, log)
    grow(world, log, 2, term=1)
    archive_all(world, log)
    assert len(histories_of(world.bucket)) == 2
    for second in (0, 3, 5, 15, 17):
        assert last_index(world, began + second * 1000) == second + 1
    for until_ms in (began - 1, began + 5001, began + 14_999, began + 17_001):
        with pytest.raises(NotRestorable, match=r"is not in the archive.*Histories: .* from .* to .*; .* from .* to "):
            state_at(world, until_ms)
    assert last_index(world, None) == 18


def test_a_head_extends_the_archive_over_an_idle_time() -> None:
    world = World()
    log = started(world)
    idle(world, log, HOUR)
    assert last_index(world, world.now_ms) == 6
    with pytest.raises(NotRestorable):
        state_at(world, world.now_ms + 1)


def test_newer_entries_without_a_snapshot_are_not_dropped_silently() -> None:
    world = World()
    log = started(world)
    (old,) = histories_of(world.bucket)
    grow(world, log, 10, term=1)
    log.first_index, log.applied = 15, 16
    writer = world.writer(log)
    while writer.write_next(log.position):
        pass
    with pytest.raises(NotRestorable, match="has no complete snapshot"):
        state_at(world, None)
    assert find_restore_point(Histories(world.archived), None, str(old)).history.name == old


@pytest.mark.sampled
@pytest.mark.parametrize("entries", [0, 30])
@pytest.mark.parametrize("clock_ms", [HOUR, -HOUR, 2 * KEEP_MS])
def test_an_unrelated_history_neither_hides_nor_prunes_the_real_one(entries: int, clock_ms: int) -> None:
    world = World()
    started(world)
    (real,), objects, real_end = histories_of(world.bucket), dict(world.bucket.held), world.now_ms
    world.now_ms += clock_ms
    started(world, entries)
    (other,) = set(histories_of(world.bucket)) - {real}
    for until_ms in (None, world.now_ms) if clock_ms > 0 else (None,):
        with pytest.raises(NotRestorable, match=f"--history.*(?=.*{real})(?=.*{other})"):
            state_at(world, until_ms)
    assert find_restore_point(Histories(world.archived), real_end, str(real)).history.name == real
    pruner = Pruner(world.archived, KEEP_MS, lambda: world.now_ms + 2 * KEEP_MS)
    pruner.prune(other)
    assert pruner.unrelated == [real] and objects.items() <= world.bucket.held.items()


def test_a_history_continued_by_another_is_pruned_by_its_last_head() -> None:
    world = World()
    log = started(world)
    for _ in range(2):
        idle(world, log, KEEP_MS)
    grow(world, log, 10, term=1)
    log.first_index = 15
    archive_all(world, log)
    old, new = histories_of(world.bucket)
    pruner = Pruner(world.archived, KEEP_MS, lambda: world.now_ms)
    pruner.prune(new)
    assert last_index(world, world.now_ms - HOUR) == 6
    assert len(list(world.bucket.objects(f"{old}/heads"))) == 1
    world.now_ms += KEEP_MS
    pruner.prune(new)
    assert histories_of(world.bucket) == [new]


def test_a_snapshot_taken_with_a_clock_ahead_does_not_hide_the_next_history() -> None:
    world = World()
    old = started(world)
    world.now_ms += 50 * HOUR
    copy(world, old)
    world.now_ms -= 50 * HOUR
    grow(world, old, 4, term=1)
    archive_all(world, old)
    idle(world, old, 1000)
    world.now_ms += HOUR
    restored = Log(old.history[:7])
    grow(world, restored, 1, term=2)
    archive_all(world, restored)
    assert last_index(world, None) == 8


def test_a_clock_that_was_ahead_at_the_snapshot() -> None:
    world = World()
    log = Log([entry(1, 1, world.now_ms)])
    log.correction_ms = 2 * HOUR
    archive_all(world, log)
    grow(world, log, 3, term=1)
    correct(world, log, 0)
    grow(world, log, 1, term=1)
    moment = world.now_ms
    world.now_ms += 2 * HOUR - 4500  # now the clock shows the times of the first entries again
    grow(world, log, 4, term=1)
    archive_all(world, log)
    assert last_index(world, moment + 500) == 6
    assert last_index(world, world.now_ms - 2500) == 7


@pytest.mark.parametrize("is_fixed", [True, False])
def test_a_clock_that_was_set_back_after_the_requested_time(is_fixed: bool) -> None:
    world = World()
    log = started(world)
    moment = world.now_ms - 2000
    correct(world, log, -HOUR)
    grow(world, log, 1, term=1)
    archive_all(world, log)
    copy(world, log)
    world.now_ms += HOUR
    if is_fixed:
        correct(world, log, 0)
    grow(world, log, 1, term=1)
    archive_all(world, log)
    if is_fixed:  # the archive was moved, so the bucket's modification times are useless
        world.bucket.held = {name: (data, 0) for name, (data, _) in world.bucket.held.items()}
    assert last_index(world, moment) == 4


@pytest.mark.parametrize("was_off", [True, False])
def test_a_time_that_the_clock_jumped_over_is_known_only_if_no_node_ran(was_off: bool) -> None:
    world = World()
    log = started(world)
    before = world.now_ms
    correct(world, log, HOUR, HOUR if was_off else None)
    grow(world, log, 2, term=1)
    archive_all(world, log)
    assert (last_index(world, before), last_index(world, world.now_ms + HOUR - 1)) == (6, 8)
    if was_off:
        assert last_index(world, before + HOUR // 2) == 6
    else:
        with pytest.raises(NotRestorable):
            state_at(world, before + HOUR // 2)


def test_an_erasure_drops_the_old_pieces_of_a_snapshot_taken_with_a_clock_ahead() -> None:
    world = World()
    log = started(world)
    line = histories_of(world.bucket)[0]
    replaced, being_written = (f"{line}/pieces/{SnapshotId(index, world.now_ms + HOUR, '0' * 8)}/000000" for index in (3, 7))
    for name in (replaced, being_written):
        world.bucket.put_new(name, b"")
    ErasurePass(world.archived, [], log.position, world.nonce)._drop_pieces()
    assert replaced not in world.bucket.held and being_written in world.bucket.held


def unencrypted(world: World, line: HistoryId) -> list[bool]:
    return [data[11] == 0 for name, (data, _) in world.bucket.held.items() if name.startswith(str(line))]


def test_a_new_key_begins_an_encrypted_history_and_the_old_one_is_still_erased_and_pruned() -> None:
    world = World()
    log = started(world)
    world.archived = ArchiveCatalog(world.bucket, Envelope(KEY))
    assert known_segments(world.archived, "n", world.now_ms, KEEP_MS) == {}
    world.now_ms += 1000
    log.history.append(erasure(7, 1, world.now_ms, customer=0))
    archive_all(world, log)
    old, new = histories_of(world.bucket)
    assert last_index(world, None) == 7
    writer = world.writer(log)
    writer.erasures.load()
    work = LogPass(world.archived, writer.erasures.erasures, log.position, world.nonce)
    list(work.steps())
    assert work.written and not work.problems
    assert all(unencrypted(world, old)) and not any(unencrypted(world, new))
    Pruner(world.archived, KEEP_MS, lambda: world.now_ms + 2 * KEEP_MS).prune(new)
    assert histories_of(world.bucket) == [new]


def test_an_encrypted_snapshot_reuses_no_piece_from_the_release_that_mixed_encrypted_and_plain_ones() -> None:
    for release, reused in (("0.1.0", 0), ("0.3.0", 1)):
        world = World(key=KEY)
        world.release = release
        started(world)
        assert len(known_segments(world.archived, "n", world.now_ms, KEEP_MS)) == reused


def test_an_abandoned_history_is_not_mistaken_for_the_continuation_of_a_rollback() -> None:
    """Once its early snapshots are pruned, it starts at a later index, term and log time than the restored node has reached."""
    world = World()
    log = started(world)
    grow(world, log, 20, term=3)
    archive_all(world, log)
    copy(world, log)
    (old,) = histories_of(world.bucket)
    world.now_ms += HOUR
    archive_all(world, Log([*log.history[:3], entry(4, 2, log.history[2].log_time_ms + 1)]))
    assert last_index(world, None) == 4
    Pruner(world.archived, 0, lambda: world.now_ms).prune(old)
    assert len(histories_of(world.bucket)) == 2
    with pytest.raises(NotRestorable, match="several histories"):
        state_at(world, None)
