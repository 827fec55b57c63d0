"""A lost segment below the checkpoint costs only its records, whether it was lost before or after the start (R-19)."""

import errno
import functools
import itertools
from contextlib import suppress

import pytest

from ayder.model.erasure import Mask
from ayder.model.errors import DamagedSegment, LostBytes
from ayder.model.records import Record
from ayder.storage.interface.log import DamagedRecords
from ayder.storage.segments.segment import segment_name
from ayder.storage.snapshots.checkpoints import FileCheckpointStore
from tests.storage.modelled_log import UIDS, read_all
from tests.storage.repairs import FORMS, content, copies_for, log_in_form, restart
from tests.support.disks import Killed, KillSwitch

LOSSES = ("missing", "empty", "truncated", "unreadable")
PLACES = ([1], [3], [5], [2, 3], [2, 4], [1, 2, 3, 4, 5])
CELLS = list(itertools.product(FORMS, LOSSES, PLACES, ("stopped", "running")))


@functools.cache
def peer():
    return log_in_form("plain")


def checkpointed_log(form, **options):
    """Return a log of five sealed segments and an empty open one."""
    log = log_in_form(form, segment_blocks=24, **options)
    FileCheckpointStore("/checkpoints", log.disk).write(log.store.last_index, b"state")
    return log


def lose(log, segment_id, loss):
    data = content(log, segment_id)
    if loss == "missing":
        log.disk.unlink(f"/d/{segment_name(segment_id)}")
    elif loss == "unreadable":
        log.disk.pread = functools.partial(fail_to_read, log.disk, data, log.disk.pread)
    else:
        del data[0 if loss == "empty" else len(data) // 2 :]


def fail_to_read(disk, data, pread, fd, length, position):
    if disk.inodes[disk._open[fd]] is data:
        raise OSError(errno.EIO, "bad sector")
    return pread(fd, length, position)


def repair(log):
    for segment_id in log.store.known_damage.segments():
        log.store.repair_segment(segment_id, log.starts, Mask(), copies_for(log, segment_id, peer()))


def end_offsets(log, segment_id):
    return {end.uid: end.end_offset for end in log.store._views.current.sealed_segment(segment_id).directory()}


@pytest.mark.parametrize(
    ("form", "loss", "segment_ids", "when"),
    [pytest.param(*cell, marks=pytest.mark.soak if number % 5 else pytest.mark.slow) for number, cell in enumerate(CELLS)],
    ids=str,
)
def test_lost_segments_are_repaired_from_a_peer(form, loss, segment_ids, when):
    log = checkpointed_log(form)
    restart(log, is_packing=form == "packed")
    for segment_id in segment_ids:
        lose(log, segment_id, loss)
        log.store.report_missing(segment_name(segment_id))
    if when == "stopped":
        restart(log, is_packing=form == "packed")
    assert log.store.last_index == 120

    log.write(UIDS[0], [Record(b"later")])
    log.seal()
    repair(log)

    restart(log)
    assert not log.store.known_damage.files
    log.check()


@pytest.mark.sampled
@pytest.mark.parametrize("loss", LOSSES)
def test_without_a_copy_the_other_records_can_be_read_and_found_by_retention(loss):
    log = checkpointed_log("packed")
    first, stop = end_offsets(log, 2), end_offsets(log, 3)
    lose(log, 3, loss)
    before = log.disk.tree()
    restart(log)

    assert log.store.lost_records(3, log.starts) == [(uid, first[uid], stop[uid]) for uid in UIDS]
    assert {path: data for path, data in log.disk.tree().items() if "seg-" in path}.items() <= before.items()
    for uid in UIDS:
        with pytest.raises(DamagedSegment):
            read_all(log.store, uid, first[uid])
        assert read_all(log.store, uid, stop[uid]) == log.records[uid][stop[uid] :]
        newest = log.records[uid][-1]
        assert log.store.find_time(uid, newest.log_time_ms).log_time_ms == newest.log_time_ms
        assert log.store.find_bytes(uid, newest.position).bytes_before == newest.position


@pytest.mark.sampled
@pytest.mark.parametrize("form", FORMS)
def test_an_erasure_reaches_the_rest_of_a_truncated_file_which_can_still_be_repaired(form):
    log = checkpointed_log(form)
    lose(log, 3, "truncated")
    restart(log, is_packing=form == "packed")
    lost = log.store.lost_records(3, log.starts)

    mask = log.erase(b"key 1.")
    for segment_id in log.sealed:
        log.store.erase_records(segment_id, log.starts, mask)
    assert not log.holds(b"key 1.")
    assert log.store.lost_records(3, log.starts) == lost

    log.store.repair_segment(3, log.starts, mask, copies_for(log, 3, peer()))
    log.check(searches=False)


@pytest.mark.sampled
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("loss", ["truncated", "empty"])
def test_retention_is_never_given_the_estimated_position_of_lost_records(form, loss):
    log = checkpointed_log(form)
    uid = UIDS[0]
    first, stop = end_offsets(log, 2)[uid], end_offsets(log, 3)[uid]
    lose(log, 3, loss)
    restart(log, is_packing=form == "packed")
    log.store.erase_records(3, log.starts, log.erase(b"key 1."))

    records = log.records[uid]
    for offset in (0, first - 1, first, stop - 1, stop, len(records) - 1):
        for find, target in (
            (log.store.find_time, records[offset].log_time_ms),
            (log.store.find_bytes, records[offset].position),
        ):
            try:
                entry = find(uid, target)
            except DamagedRecords as damage:
                entry = damage.entry
            except DamagedSegment:
                assert first - 1 <= offset < stop
                continue
            assert entry.bytes_before == records[entry.base_offset].position <= records[offset].position


def test_a_segment_after_the_checkpoint_is_not_treated_as_mere_records():
    log = log_in_form("plain", segment_blocks=24)
    FileCheckpointStore("/checkpoints", log.disk).write(48, b"state")
    lose(log, 3, "missing")
    with pytest.raises(LostBytes, match=segment_name(3)):
        restart(log)


@pytest.mark.sampled
@pytest.mark.parametrize("is_a_segment_lost_too", [False, True])
@pytest.mark.parametrize("loss", ["missing", "empty"])
def test_without_the_dropped_list_only_a_gap_with_retained_records_is_a_loss(loss, is_a_segment_lost_too):
    log = checkpointed_log("packed")
    log.starts = end_offsets(log, 1)
    log.store.drop_segment(1)
    log.store.join_segments([2, 3, 4], log.starts)
    log.disk.inodes[log.disk.names["/d/dropped"]].clear()
    if loss == "missing":
        log.disk.unlink("/d/dropped")
    if is_a_segment_lost_too:
        lose(log, 2, "missing")

    restart(log)
    lost = [log.store.lost_records(segment_id, log.starts) for segment_id in log.store.known_damage.segments()]
    assert any(lost) == is_a_segment_lost_too
    repair(log)

    restart(log)
    assert not log.store.known_damage.files
    log.check()


@pytest.mark.slow
def test_a_repair_of_adjacent_lost_segments_can_be_killed_at_any_step():
    for step in itertools.count():
        log = checkpointed_log("packed", wrap=KillSwitch)
        for segment_id, loss in ((2, "missing"), (3, "missing"), (4, "truncated")):
            lose(log, segment_id, loss)
        restart(log)
        log.files.countdown = step
        with suppress(Killed):
            repair(log)
            break
        log.store = log.open(log.disk)
        repair(log)
        log.check(searches=False)
    assert step > 10
