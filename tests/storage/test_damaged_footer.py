"""A corrupt page in an old footer hides the records that it indexes, but the log continues."""

from __future__ import annotations

from ayder.model.errors import CorruptLog
from ayder.storage.aof import AofLogStore, AofOptions
from ayder.storage.segments.footer import DIRECTORY, TRAILER_BYTES, Trailer
from tests.storage.damages import CLUSTER, ROT, damage, segment
from tests.storage.filled import fill
from tests.storage.model import Applied, note, replay
from tests.support.disks import RecordingFiles

PARTITIONS = 200
"""One directory page holds 85 partitions."""
ENTRIES = 1000


def open_store(files: RecordingFiles, incarnation: int) -> AofLogStore:
    options = AofOptions(segment_blocks=250, preallocate_bytes=0, reserve_bytes=0)
    return AofLogStore.open("/d", options, monotonic_ns=lambda: 0, files=files, incarnation=incarnation, cluster_id=CLUSTER)


def rotten(incarnation: int = 0) -> tuple[RecordingFiles, AofLogStore, Applied]:
    """Build four segments, seal the first, and corrupt its directory page for partitions 0 to 84.

    The second segment has records of only three partitions, so the state of the others must come from the first.
    """
    files = RecordingFiles()
    store = open_store(files, incarnation)
    if incarnation:
        store.mark_repaired()
    entries = [*fill(store, 250, partitions=PARTITIONS), *fill(store, 250, first=251, partitions=3)]
    applied = replay(store, entries + fill(store, ENTRIES - 501, first=501, partitions=PARTITIONS))
    store.seal(1, applied.ends_at[250])
    store.close()
    data = files.tree()[segment(1)]
    trailer = Trailer.decode(data[-TRAILER_BYTES:])
    assert trailer is not None and trailer.parts[DIRECTORY].count == PARTITIONS
    damage(files, segment(1), trailer.parts[DIRECTORY].position + 30)
    store = open_store(files, incarnation)
    for index in range(251, ENTRIES):
        note(store, applied.by_index[index])
    return files, store, applied


def test_a_standalone_node_keeps_sealing_and_finds_the_unaffected_runs() -> None:
    files, store, applied = rotten()
    for number in (2, 3):
        store.seal(number, applied.ends_at[250 * number])
    assert ROT not in files.tree()
    hidden = 0
    for uid, runs in applied.runs.items():
        for run in runs:
            places = ((store.find_run, run.base_offset), (store.find_time, run.log_time_ms), (store.find_bytes, run.bytes_before))
            for find, place in places:
                try:
                    found = find(uid, place)
                except CorruptLog:
                    assert uid & 0xFFFF <= 100, "a search for these looks at that page"
                    hidden += 1
                else:
                    assert found is not None and found.base_offset == run.base_offset, "never another one instead"
    assert hidden


def test_a_member_writes_the_corruption_marker() -> None:
    files, store, applied = rotten(incarnation=5)
    told: list[bool] = []
    store.on_rot(lambda: told.append(True))
    store.seal(2, applied.ends_at[500])
    assert ROT in files.tree() and told == [True]
