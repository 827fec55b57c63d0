"""What is particular to the log in memory; the conformance suite covers what it shares with the others."""

from types import SimpleNamespace

from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions


def test_segments_are_listed_without_reading_their_entries() -> None:
    """That would take time for each entry, and the writer thread may add one meanwhile."""
    disk = MemoryDisk()
    store, segment = MemoryLogStore(disk, MemoryOptions()), disk.segments[-1]
    for index, time_ms in ((1, 7), (2, 8), (3, 9)):
        segment.place(SimpleNamespace(index=index, log_time_ms=time_ms, payload=b""))
    segment.cut(3)
    segment.placed = None
    (info,) = store.segments()
    assert (info.first_index, info.last_index, info.first_time_ms, info.last_time_ms) == (1, 2, 7, 8)
