"""A run in memory, with its offsets and times. Readers get records in this form from the run caches and from rocket topics.

A *joined* run was merged from several small runs when their segment was packed, so its records have different log times.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Protocol

import msgspec

from ayder.model.joined_runs import OMITTED_TIMESTAMP
from ayder.model.runs import Run
from ayder.model.timestamps import Stretch, correction_at


class RunHolder(Protocol):
    """The cache that contains a run (``broker/local_state/run_cache.py``)."""

    def note_read(self, uid: int, form: str, start: int, end: int) -> bool:
        """Note a read of offsets ``start..end-1``, and return whether their encoding is worth keeping."""

    def keep(self, uid: int, cached: CachedRun, form: str, first: int, encoded: bytes) -> None:
        """Store the encoding of some of a run's records, for other readers."""


class Backlog(Protocol):
    """Counts the bytes that were read from disk and wait to be encoded (``broker/reading/page_memory.py``)."""

    def grow(self, size: int) -> None: ...

    def shrink(self, size: int) -> None: ...


class CachedRun(msgspec.Struct, eq=False, gc=False):
    """A run of one partition's records, encoded in ``payload[start : start + length]``, and its offsets.

    This is a ``Struct`` because those are cheap to create. The garbage collector does not track it, because visiting a full
    cache would pause the node, so it must not be part of a reference cycle.
    """

    base_offset: int
    count: int
    timestamp_ms: int
    """Timestamp of the records that have none of their own: log time plus ``correction_ms``.

    In a joined run it describes only the first record, so use ``timestamps_of`` or ``log_times_of``.
    """
    payload: bytes
    start: int
    length: int
    correction_ms: int = 0
    log_times: Sequence[int] | None = None
    """The log time of each record, if this run was joined from several that were written at different times.

    Every record of such a run has a stored timestamp. ``length`` also counts the memory of this list and ``producer_times``.
    """
    producer_times: Sequence[int] | None = None
    """The producers' timestamps in a joined run, if it has any (``model/joined_runs.py``)."""
    corrections: tuple[Stretch, ...] = ()
    """Set if the clock was corrected between the records of a joined run, so that ``correction_ms`` fits only the first."""
    holder: weakref.ref[RunHolder] | None = None
    """The cache that contains this run, if any."""
    encodings: Encodings | None = None
    """The encodings that were passed to ``RunCache.keep``."""
    ahead: dict[tuple[int, bool], tuple[int, list[bytes]]] | None = None
    """Messages encoded in advance for queue workers, as (index of the first record, messages), by queue and response format."""
    backlog: Backlog | None = None
    """Set when the run is read from disk, and cleared by the first page that waits to be encoded with it."""
    _run: Run | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.base_offset}..{self.end_offset}, {self.length} B)"

    @property
    def cache(self) -> RunHolder | None:
        return None if self.holder is None else self.holder()

    @property
    def run(self) -> Run:
        if self._run is None:
            self.payload = self.payload[self.start : self.start + self.length]  # a copy, so that the rest can be freed
            self.start = 0
            self._run = Run(self.payload)
        return self._run

    @property
    def end_offset(self) -> int:
        """The offset after the last record."""
        return self.base_offset + self.count

    def timestamps_of(self, first: int, last: int) -> list[int]:
        """Return the timestamps of records ``first..last-1``: the producer's, or else the time at which each was written."""
        column = self.run.timestamps(first, last)
        if column is None:
            return [self.timestamp_ms] * (last - first)
        if self.log_times is not None:
            return column
        return [self.timestamp_ms if own < 0 else own for own in column]

    def log_times_of(self, first: int, last: int) -> Sequence[int]:
        if self.log_times is None:
            return [self.timestamp_ms - self.correction_ms] * (last - first)
        return self.log_times[first:last]

    def written_times_of(self, first: int, last: int) -> list[int]:
        """Return the wall-clock times at which records ``first..last-1`` were written, ignoring producers' timestamps."""
        if self.corrections:
            return [time_ms + correction_at(self.corrections, time_ms) for time_ms in self.log_times_of(first, last)]
        return [time_ms + self.correction_ms for time_ms in self.log_times_of(first, last)]

    def written_ms(self, index: int) -> int:
        """Return the wall-clock time at which a record was written, ignoring its producer's timestamp."""
        return self.timestamp_ms if self.log_times is None else self.written_times_of(index, index + 1)[0]

    def producer_timestamps(self, first: int, last: int) -> Sequence[int]:
        """Return the timestamps that producers gave records ``first..last-1``, with a negative number for none."""
        if self.log_times is None:
            return self.run.timestamps(first, last) or [-1] * (last - first)
        return [-1] * (last - first) if self.producer_times is None else self.producer_times[first:last]

    def identifying_ms(self, index: int) -> int:
        """Return a timestamp for the record at ``index`` that reveals whether its offset has been reused by another record.

        The value does not change when the record is read back from disk, even from a compressed segment.
        """
        if self.producer_times is not None and self.producer_times[index] == OMITTED_TIMESTAMP:
            return -1  # what the original run stored for "no timestamp", before it was joined with others
        timestamps = self.run.timestamps(index, index + 1)
        return timestamps[0] if timestamps else self.timestamp_ms


class Encodings(dict[tuple[str, int], bytes]):
    """Encoded response fragments for one run, keyed by (response format, index of the fragment's first record)."""

    __slots__ = ("size_bytes", "was_reused")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.was_reused = False
        """Whether any reader has reused an encoding made by another."""
