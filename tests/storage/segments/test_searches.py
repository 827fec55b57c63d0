"""The searches that skip chunks or segments never skip something that they have not seen."""

import pytest

from ayder.model.records import Record
from ayder.storage.segments import packing
from tests.storage.modelled_log import UIDS, Log

KEY = b"ann"


def pack(log):
    log.seal()
    (segment_id,) = log.sealed
    log.store.pack_segment(segment_id, log.starts)
    return segment_id


def test_a_read_by_key_does_not_skip_records_that_are_missing_between_two_chunks():
    log = Log()
    log.write(UIDS[0], [Record(b"x", KEY)] * 2)
    log.records[UIDS[0]] *= 2  # offsets 2 and 3 are in no file
    log.write(UIDS[0], [Record(b"x", KEY)] * 2)
    pack(log)

    assert log.store.read_packed_keys(UIDS[0], 0, range(6)).end == 2
    assert log.store.read_packed_keys(UIDS[0], 2, range(6)) == 3  # the caller must read that record, and reports it


@pytest.mark.slow
def test_an_erasure_changes_the_fingerprint_even_if_the_size_stays_the_same():
    """Otherwise an older copy of the file would count as clean, and would keep the erased value."""
    has_kept_a_size = False
    for length in range(30):
        log = Log()
        log.write(UIDS[0], [Record(bytes(range(length)), KEY), Record(b"x", b"bob")])
        segment_id = pack(log)
        before = log.store.segments()[0]
        log.store.erase_records(segment_id, log.starts, log.erase(KEY))
        after = log.store.segments()[0]

        assert after.fingerprint != before.fingerprint
        has_kept_a_size |= after.size_bytes == before.size_bytes
    assert has_kept_a_size


def test_an_erasure_finds_a_chunk_that_the_index_does_not_list():
    log = Log()
    log.write(UIDS[0], [Record(b"secret", KEY)])
    log.write(UIDS[1], [Record(b"x", b"bob")])
    finished = packing.ChunkWriter.finished

    def forget_first_partition(writer):
        del writer.entries[UIDS[0]]
        return finished(writer)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packing.ChunkWriter, "finished", forget_first_partition)
        segment_id = pack(log)
    log.starts[UIDS[0]] = 1
    assert log.holds(b"secret")

    mask = log.erase(KEY)
    assert log.store.holds_erased(segment_id, mask)
    log.store.erase_records(segment_id, log.starts, mask)
    assert not log.holds(b"secret")
