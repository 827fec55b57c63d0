"""What is particular to the log in memory; the conformance suite covers what it shares with the others."""

from types import SimpleNamespace

from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions


class ReadWhileWriting:
    """An entry that simulates the writer thread adding the next entry while it is being read."""

    def __init__(self, placed: dict[int, object]) -> None:
        self._placed = placed

    @property
    def log_time_ms(self) -> int:
        self._placed[len(self._placed) + 1] = (SimpleNamespace(log_time_ms=9), 0)
        return 7


def test_segments_can_be_listed_while_the_writer_appends() -> None:
    disk = MemoryDisk()
    store = MemoryLogStore(disk, MemoryOptions())
    placed = disk.segments[-1].placed
    placed[1] = (ReadWhileWriting(placed), 0)
    placed[2] = (SimpleNamespace(log_time_ms=8), 0)
    assert store.segments()[-1].first_time_ms == 7
