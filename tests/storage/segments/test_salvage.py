"""A damaged segment is rebuilt from its intact records and from copies that a differently arranged log supplies."""

import errno
import random
from contextlib import suppress

import pytest

from ayder.model.erasure import Mask
from ayder.model.errors import DamagedSegment
from ayder.storage.interface import Packing, StorageFull
from ayder.storage.segments import packing
from ayder.storage.segments.footer import DIRECTORY, RUNS, TRAILER_BYTES, Trailer
from tests.storage.modelled_log import UIDS, Log, read_all
from tests.storage.repairs import FORMS, content, copies_for, log_in_form, restart
from tests.support.disks import FaultFiles, Killed, KillSwitch
from tests.support.soak import in_soak


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(packing, "_MAX_CHUNK_BYTES", 1500)


def damage_record(log, uid, offset):
    """Flip a bit in the run or chunk of a record in the second segment, and return its index entry."""
    (read,) = log.store.read_runs(uid, offset, max_records=1, max_bytes=1)
    content(log, 2)[read.entry.position + read.entry.length - 1] ^= 1
    return read.entry


def offset_in_second_segment(log, uid):
    return log.store._views.current.sealed[0].partition(uid).end_offset


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *map(in_soak, range(3, 100))])
def test_damage_anywhere_in_a_segment_is_repaired_from_a_log_in_any_form(seed):
    choose = random.Random(seed)
    log = log_in_form(FORMS[seed % 3], seed)
    peer = log_in_form(choose.choice(FORMS), seed, segment_blocks=choose.choice((24, 60)))
    for segment_id in (1, 2):
        data = content(log, segment_id)
        trailer, end = Trailer.decode(bytes(data[-TRAILER_BYTES:])), len(data) - TRAILER_BYTES
        places = [choose.randrange(112), choose.randrange(end), trailer.parts[RUNS].position, trailer.parts[DIRECTORY].position]
        for at in choose.sample(places, choose.randint(1, 4)):
            length = min(choose.choice((1, 1, 30, 2000)), end - at)
            data[at : at + length] = bytes(byte ^ 0x55 for byte in data[at : at + length])
        if choose.random() < 0.3:
            data[end + choose.randrange(TRAILER_BYTES)] ^= choose.randrange(1, 256)
        restart(log, is_packing=choose.random() < 0.5)
        log.starts[choose.choice(UIDS)] += choose.randrange(40)
        assert log.store.verify()
        log.store.repair_segment(segment_id, log.starts, Mask(), copies_for(log, segment_id, peer))
        assert not log.store.known_damage.files
        log.check()
    restart(log)
    log.store.join_segments(log.sealed, log.starts)
    log.check()


@pytest.mark.parametrize("form", FORMS)
def test_only_the_damaged_run_or_chunk_is_lost(form):
    log, uid = log_in_form(form), UIDS[1]
    entry = damage_record(log, uid, offset_in_second_segment(log, uid))
    first, stop = entry.base_offset, entry.base_offset + entry.count
    before = log.store.read_runs(uid, 0, max_records=10_000, max_bytes=1 << 30)
    assert before[-1].entry.base_offset + before[-1].entry.count == first
    assert read_all(log.store, uid, stop) == log.records[uid][stop:]
    with pytest.raises(DamagedSegment):
        log.store.read_runs(uid, first, max_records=1, max_bytes=1)
    assert list(log.store.known_damage.segments()) == [2]
    assert log.store.lost_records(2, log.starts) == [(uid, first, stop)]
    assert log.store.lost_records(2, log.starts | {uid: stop}) == []


@pytest.mark.slow
def test_a_chunk_is_pieced_together_from_peers_that_are_damaged_in_other_records_of_it():
    log, peers, uid = log_in_form("packed"), [log_in_form("plain"), log_in_form("plain")], UIDS[0]
    entry = damage_record(log, uid, offset_in_second_segment(log, uid))
    one = damage_record(peers[0], uid, entry.base_offset)
    other = damage_record(peers[1], uid, entry.base_offset + entry.count - 1)
    assert one.base_offset < other.base_offset
    log.store.repair_segment(2, log.starts, Mask(), copies_for(log, 2, *peers))
    log.check()


@pytest.mark.sampled
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("is_packing", [False, True])
def test_an_erasure_blanks_damaged_records_and_they_can_be_repaired_later(form, is_packing):
    log, peer, uid = log_in_form(form), log_in_form("plain"), UIDS[2]
    entry = damage_record(log, uid, offset_in_second_segment(log, uid))
    damaged = bytes(content(log, 2)[entry.position : entry.position + entry.length])
    log.store.set_packing(Packing(is_on=is_packing))
    mask = log.erase(b"key 3.")
    for segment_id in log.sealed:
        if log.store.holds_erased(segment_id, mask):
            log.store.erase_records(segment_id, log.starts, mask)
    assert damaged not in content(log, 2)
    assert read_all(log.store, UIDS[0], 0) == log.records[UIDS[0]]
    assert log.store.known_damage.lost_records == entry.count
    restart(log, is_packing=is_packing)
    assert log.store.verify(), "the lost records are no longer reported"
    log.store.repair_segment(2, log.starts, mask, copies_for(log, 2, peer))
    log.check()
    assert not log.holds(b"key 3.")


def test_a_rewrite_for_other_records_keeps_the_damaged_bytes():
    log, uid = log_in_form("packed"), UIDS[2]
    entry = damage_record(log, uid, offset_in_second_segment(log, uid))
    damaged = bytes(content(log, 2)[entry.position : entry.position + entry.length])
    log.store.repair_segment(2, log.starts, Mask(), {})
    assert damaged in content(log, 2)
    assert log.store.known_damage.has_segment(2)


def test_a_segment_that_retains_nothing_is_emptied_even_if_its_index_is_damaged():
    log = log_in_form("packed")
    content(log, 1)[Trailer.decode(bytes(content(log, 1)[-TRAILER_BYTES:])).parts[RUNS].position] ^= 1
    restart(log)
    with pytest.raises(DamagedSegment, match="the index of offsets 0 to"):
        log.store.repair_segment(1, log.starts, Mask(), {})
    log.starts = {uid: offset_in_second_segment(log, uid) for uid in UIDS}
    log.store.repair_segment(1, log.starts, Mask(), {})
    assert log.store.live_bytes(1, log.starts) == 0
    log.check(searches=False)


@pytest.mark.slow
def test_a_kill_at_any_step_leaves_either_the_damaged_segment_or_the_repaired_one():
    peer = log_in_form("plain")
    for step in range(1000):
        log = log_in_form("packed", wrap=KillSwitch)
        damage_record(log, UIDS[0], offset_in_second_segment(log, UIDS[0]))
        copies = copies_for(log, 2, peer)
        log.files.countdown = step
        with suppress(Killed):
            log.store.repair_segment(2, log.starts, Mask(), copies)
            break
        log.store = log.open(log.disk)
        assert log.store.lost_records(2, log.starts) in ([], list(copies))
        log.store.repair_segment(2, log.starts, Mask(), copies)
        log.check(searches=False)
    assert 5 < step < 999


def test_a_full_disk_postpones_the_repair():
    log = log_in_form("packed", wrap=FaultFiles)
    damage_record(log, UIDS[0], offset_in_second_segment(log, UIDS[0]))
    copies, before = copies_for(log, 2, log_in_form("plain")), log.disk.tree()
    log.files.fail_always("pwrite", errno.ENOSPC)
    with pytest.raises(StorageFull):
        log.store.repair_segment(2, log.starts, Mask(), copies)
    assert log.disk.tree() == before


@pytest.mark.sampled
@pytest.mark.parametrize("form", FORMS)
def test_an_unreadable_sector_is_repaired_like_other_damage(form, monkeypatch):
    log, pread = log_in_form(form), type(Log().disk).pread
    bad = content(log, 2)

    def fail_in_sector(disk, fd, length, position):
        if disk.inodes[disk._open[fd]] is bad and position < 1536 and position + length > 1024:
            raise OSError(errno.EIO, "bad sector")
        return pread(disk, fd, length, position)

    monkeypatch.setattr(type(log.disk), "pread", fail_in_sector)
    copies = copies_for(log, 2, log_in_form("packed", segment_blocks=60))
    assert copies
    log.store.repair_segment(2, log.starts, Mask(), copies)
    log.check()


def destroy_end(log, segment_id, length):
    content(log, segment_id)[-length:] = bytes(length)


def packed_log_of_four_segments(**options):
    return log_in_form("packed", segment_blocks=30, **options)


@pytest.mark.sampled
@pytest.mark.parametrize("segment_ids", [[1], [2], [1, 2]])
def test_a_packed_segment_needs_no_peer_to_replace_its_trailer(segment_ids):
    log = packed_log_of_four_segments()
    for segment_id in segment_ids:
        destroy_end(log, segment_id, TRAILER_BYTES)
    restart(log)
    assert list(log.store.known_damage.segments()) == segment_ids
    for segment_id in segment_ids:
        assert not log.store.lost_records(segment_id, log.starts)
        log.store.repair_segment(segment_id, log.starts, Mask(), {})
    restart(log)
    assert not log.store.known_damage.files and not log.store.verify()
    log.check()


@pytest.mark.sampled
@pytest.mark.parametrize(("form", "length"), [("packed", 230), ("packed", 512), ("packed", 2000), ("compacted", 100)])
def test_a_segment_whose_end_is_destroyed_is_repaired_from_a_peer(form, length):
    log = log_in_form(form, segment_blocks=30)
    destroy_end(log, 2, length)
    restart(log, is_packing=form == "packed")
    log.store.repair_segment(2, log.starts, Mask(), copies_for(log, 2, log_in_form("plain")))
    restart(log)
    assert not log.store.known_damage.files and not log.store.verify()
    log.check()


@pytest.mark.slow
def test_an_unreadable_last_sector_does_not_prevent_a_start(monkeypatch):
    log, pread = packed_log_of_four_segments(), type(Log().disk).pread
    bad = content(log, 2)

    def fail_at_end(disk, fd, length, position):
        if disk.inodes[disk._open[fd]] is bad and position + length > len(bad) - 512:
            raise OSError(errno.EIO, "bad sector")
        return pread(disk, fd, length, position)

    monkeypatch.setattr(type(log.disk), "pread", fail_at_end)
    restart(log)
    log.store.repair_segment(2, log.starts, Mask(), copies_for(log, 2, log_in_form("plain")))
    log.check()


@pytest.mark.sampled
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_merged_segment_that_lost_its_trailer_holds_no_record_twice(is_interrupted, monkeypatch):
    log = packed_log_of_four_segments()
    with monkeypatch.context() as patch:
        if is_interrupted:
            patch.setattr(type(log.store._segment_changes), "_drop", lambda *_: None)
        log.store.join_segments([1, 2], log.starts)
    destroy_end(log, 1, TRAILER_BYTES)
    restart(log)
    copies = copies_for(log, 1, log_in_form("plain"))
    assert bool(copies) == is_interrupted
    log.store.repair_segment(1, log.starts, Mask(), copies)
    log.store.join_segments([segment.segment_id for segment in log.store.segments()[:2]], log.starts)
    log.check()


def test_a_restart_remembers_damage_even_on_a_full_disk_and_forgets_it_after_the_repair():
    log = log_in_form("packed", wrap=FaultFiles)
    log.store.repair_when(lambda info: info.sealed)
    offset = offset_in_second_segment(log, UIDS[0])
    damage_record(log, UIDS[0], offset)
    log.files.fail_always("pwrite", errno.ENOSPC)
    with pytest.raises(DamagedSegment):
        log.store.read_runs(UIDS[0], offset, max_records=1, max_bytes=1)
    log.files = log.disk
    log.store = log.open(log.files)  # as after a kill
    assert list(log.store.known_damage.segments()) == [2] and not log.store.report.warnings
    log.store.repair_segment(2, log.starts, Mask(), copies_for(log, 2, log_in_form("plain")))
    log.store = log.open(log.files)
    assert not log.store.known_damage.files
    log.store.idle()
    assert not [name for name in log.disk.listdir("/d") if name.startswith("damaged")]
