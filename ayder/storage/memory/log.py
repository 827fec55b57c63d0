"""The in-memory log (``memory``): a ``LogStore`` on a simulated disk into which tests can inject faults.

The implementation is deliberately simple and independent of the on-disk store. If they shared code, the conformance suite
would compare that code with itself.

``MemoryDisk`` models durability: appended data is unsynced until the sync step, and ``power_cut`` loses any suffix of the
unsynced data. A store reopened on the same disk sees the data that survived. Nothing outlives the process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import attrs

from ayder.model.entries import HardState, LogEntry, LogIndex, NodeId, Placement, Term
from ayder.model.errors import CorruptLog, StoragePoisoned
from ayder.model.runs import Run
from ayder.storage.interface import RunEntry, RunRead, Scrub, SegmentInfo, StorageFull

_FRAME_OVERHEAD = 48
"""Bytes added to each entry's payload. It matches the on-disk format, so that segments fill at the same rate."""
_FIRST_POSITION = 64
_CLOSED = "the store is closed"


@attrs.frozen(kw_only=True)
class MemoryOptions:
    """Segment size limits."""

    segment_bytes: int = 64 << 20
    segment_blocks: int = 32_768


class _Bounds(NamedTuple):
    first_index: LogIndex
    last_index: LogIndex
    oldest_ms: int
    newest_ms: int


@attrs.define(eq=False)
class _Segment:
    segment_id: int
    next_index: LogIndex
    frames: list[LogEntry | HardState] = attrs.field(factory=list)
    """The frames on the simulated disk, in write order."""
    data: bytearray = attrs.field(factory=lambda: bytearray(_FIRST_POSITION))
    placed: dict[LogIndex, tuple[LogEntry, int]] = attrs.field(factory=dict)
    """The entries that no later append has replaced, by log index, each with the position of its payload."""
    runs: dict[int, list[RunEntry]] = attrs.field(factory=dict)
    blocks: int = 0
    sealed: bool = False
    compacted: bool = False
    bounds: _Bounds | None = None
    """The lowest and highest index and log time in ``placed``, kept in one tuple so that readers see them change together."""

    def info(self) -> SegmentInfo:
        first, last, oldest_ms, newest_ms = self.bounds or (self.next_index, 0, 0, 0)
        return SegmentInfo(self.segment_id, first, last, len(self.data), self.sealed, oldest_ms, newest_ms)

    def cut(self, index: LogIndex) -> None:
        """Forget the entries from ``index`` onwards, which have been replaced."""
        if self.bounds and self.bounds.last_index >= index:
            for replaced in [i for i in self.placed if i >= index]:
                del self.placed[replaced]
            times = [entry.log_time_ms for entry, _ in self.placed.values()]
            self.bounds = _Bounds(min(self.placed), max(self.placed), min(times), max(times)) if times else None
        if not self.placed:
            self.next_index = min(self.next_index, index)

    def place(self, entry: LogEntry) -> int:
        position = len(self.data) + _FRAME_OVERHEAD
        self.data += bytes(_FRAME_OVERHEAD) + entry.payload
        self.placed[entry.index] = (entry, position)
        index = entry.index
        time_ms = entry.log_time_ms
        first, last, oldest_ms, newest_ms = self.bounds or (index, index, time_ms, time_ms)
        self.bounds = _Bounds(min(first, index), max(last, index), min(oldest_ms, time_ms), max(newest_ms, time_ms))
        self.blocks += 1
        return position


class MemoryDisk:
    """The contents of a simulated disk, and the faults that a test has injected."""

    def __init__(self) -> None:
        self.segments: list[_Segment] = []
        self.unsynced = 0
        """Number of unsynced frames at the end of the newest segment."""
        self.fail_sync = False
        """If true, the next sync fails and poisons the store."""
        self.full = False
        """If true, appends raise ``StorageFull``."""

    def power_cut(self, keep: int = 0) -> None:
        """Discard all but the first ``keep`` unsynced frames. The store using this disk must not be used afterwards."""
        lost = max(0, self.unsynced - keep)
        if lost:
            del self.segments[-1].frames[-lost:]
        self.unsynced = 0


class MemoryLogStore:
    """The in-memory log store. The protocols in ``interface`` document its methods."""

    def __init__(
        self,
        disk: MemoryDisk,
        options: MemoryOptions,
        *,
        node_id: NodeId = "node-1",
        cluster_id: str = "0" * 32,
        incarnation: int = 0,
    ) -> None:
        """Load the log from ``disk``. ``incarnation`` rises whenever a cluster member loses its log, and is 0 if standalone."""
        self._disk = disk
        self._options = options
        self.node_id = node_id
        self.cluster_id = cluster_id
        self.incarnation = max(1, incarnation)
        self.damaged = incarnation > 0  # a member loses an in-memory log at every restart, so it must be repaired
        self.founders = ""
        self.had_log = False
        self.opening_warnings: tuple[str, ...] = ()
        self._poisoned: str | None = None
        self.hard_state = HardState()
        self.last_index: LogIndex = 0
        disk.unsynced = 0
        for segment in disk.segments:
            if not segment.sealed:
                self._replay(segment)
            self.last_index = max(segment.placed, default=self.last_index)
        if not disk.segments:
            disk.segments.append(_Segment(1, 1))

    @classmethod
    def open(
        cls, path: Path | str | None = None, options: MemoryOptions | None = None, *,
        monotonic_ns: Callable[[], int] | None = None, node_id: NodeId = "node-1", cluster_id: str = "0" * 32,
        disk: MemoryDisk | None = None, incarnation: int = 0, start_over: bool = False,
    ) -> MemoryLogStore:  # fmt: skip
        """Open a store on ``disk`` or on a new disk. Unused arguments are accepted to match ``LogStoreClass.open``."""
        del path, monotonic_ns, start_over
        return cls(
            disk or MemoryDisk(), options or MemoryOptions(), node_id=node_id, cluster_id=cluster_id, incarnation=incarnation
        )

    def record_founders(self, founders: str) -> None:
        self.founders = founders

    def join_cluster(self, cluster_id: str) -> None:
        self._check()
        self.cluster_id = cluster_id

    def serve_member(self, is_member: bool) -> None:
        """Ignore whether the node is a cluster member. That affects only the repair of files, and this log has none."""

    def on_rot(self, tell: Callable[[], None]) -> None:
        """Ignore the corruption callback: this log has no files that could be corrupted."""

    def mark_damaged(self, incarnation: int) -> None:
        self._check()
        self.incarnation = incarnation
        self.damaged = True

    def mark_repaired(self) -> None:
        self._check()
        self.damaged = False

    def _replay(self, segment: _Segment) -> None:
        """Rebuild a segment's entry index from its frames. Record runs are indexed later, through ``note_run``."""
        segment.data = bytearray(_FIRST_POSITION)
        segment.placed.clear()
        segment.bounds = None
        segment.runs.clear()
        segment.blocks = 0
        for frame in segment.frames:
            if isinstance(frame, HardState):
                self.hard_state = frame
                continue
            for other in self._disk.segments:
                other.cut(frame.index)
            segment.place(frame)

    # -- memory ---------------------------------------------------------------------------------------------------
    @property
    def survives_restart(self) -> bool:
        return False

    @property
    def first_index(self) -> LogIndex:
        first = self.last_index + 1  # go back from the newest segment until one is missing or compacted
        expected = self._disk.segments[-1].segment_id
        for segment in reversed(self._disk.segments):
            if segment.compacted or segment.segment_id != expected:
                break
            if bounds := segment.bounds:
                first = bounds.first_index
            expected -= 1
        return first

    @property
    def unsealed_first_index(self) -> LogIndex:
        unsealed = (segment.bounds for segment in self._disk.segments if not segment.sealed)
        return min((bounds.first_index for bounds in unsealed if bounds), default=self.last_index + 1)

    def _find(self, index: LogIndex) -> tuple[_Segment, LogEntry, int]:
        for segment in reversed(self._disk.segments):
            if index in segment.placed:
                return segment, *segment.placed[index]
        raise LookupError(f"entry {index} is not in the log")

    def term_at(self, index: LogIndex) -> Term:
        if index and not self.first_index <= index <= self.last_index:
            raise LookupError(f"entry {index} is not in {self.first_index}..{self.last_index}")
        return self._find(index)[1].term if index else 0

    def placement(self, index: LogIndex) -> Placement:
        segment, _, position = self._find(index)
        if segment.sealed:
            raise LookupError(f"entry {index} is not in an unsealed segment")
        return Placement(segment.segment_id, position)

    def segments(self) -> list[SegmentInfo]:
        return [segment.info() for segment in self._disk.segments]

    def end_segment(self) -> None:
        """Ignore the request to start a new segment: an in-memory log gains nothing from sealing one early."""

    def note_run(self, segment_id: int, uid: int, entry: RunEntry) -> None:
        for segment in self._disk.segments:
            if segment.segment_id == segment_id and not segment.sealed:
                segment.runs.setdefault(uid, []).append(entry)

    def forget_partition(self, uid: int) -> None:
        for segment in self._disk.segments:
            if not segment.sealed:
                segment.runs.pop(uid, None)

    # -- writer ---------------------------------------------------------------------------------------------------
    def _check(self) -> None:
        if self._poisoned is not None:
            raise StoragePoisoned(self._poisoned)

    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None) -> list[Placement]:
        self._check()
        self._check_follows(entries)
        if self._disk.full:
            raise StorageFull("the simulated disk is full")
        segment = self._disk.segments[-1]
        if len(segment.data) >= self._options.segment_bytes or segment.blocks >= self._options.segment_blocks:
            segment = _Segment(segment.segment_id + 1, self.last_index + 1, [self.hard_state])
            self._disk.segments.append(segment)
        frames: list[LogEntry | HardState] = [hard_state, *entries] if hard_state else [*entries]
        segment.frames += frames
        self._disk.unsynced = len(frames)
        if self._disk.fail_sync:
            self._poisoned = "syncing the simulated disk: injected failure"
            self._check()
        self._disk.unsynced = 0
        if hard_state is not None:
            self.hard_state = hard_state
        placements = []
        for entry in entries:
            for other in self._disk.segments:
                other.cut(entry.index)
            placements.append(Placement(segment.segment_id, segment.place(entry)))
            self.last_index = entry.index
        return placements

    def _check_follows(self, entries: Sequence[LogEntry]) -> None:
        if not entries:
            return
        first = entries[0].index
        if not 1 <= first <= self.last_index + 1:
            raise ValueError(f"entry {first} cannot follow entry {self.last_index}")
        if [entry.index for entry in entries] != list(range(first, first + len(entries))):
            raise ValueError("the entries of one append must be contiguous")
        if first <= self.last_index and first < self.unsealed_first_index:
            raise ValueError(f"cannot replace entry {first}: it is in a sealed segment, so it has already been applied")

    def release_reserve(self) -> bool:
        return False

    def idle(self) -> None:
        self._check()

    def close(self) -> None:
        try:
            if self._poisoned != _CLOSED:
                self._check()
        finally:
            self._poisoned = self._poisoned or _CLOSED

    # -- worker ---------------------------------------------------------------------------------------------------
    def _sealed(self, segment_id: int) -> _Segment:
        self._check()
        for segment in self._disk.segments:
            if segment.segment_id == segment_id and segment.sealed:
                return segment
        raise LookupError(f"there is no sealed segment {segment_id}")

    def seal(self, segment_id: int, end_offsets: Mapping[int, int]) -> None:
        self._check()
        unsealed = [segment for segment in self._disk.segments if not segment.sealed]
        if len(unsealed) < 2 or unsealed[0].segment_id != segment_id:
            raise ValueError(f"cannot seal segment {segment_id}: it is not the oldest full, unsealed segment")
        segment = unsealed[0]
        segment.runs = {uid: runs for uid, runs in segment.runs.items() if uid in end_offsets}
        segment.sealed = True

    def read_entries(self, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        self._check()
        if not self.first_index <= first <= last <= self.last_index:
            raise LookupError(f"entries {first}..{last} are not within {self.first_index}..{self.last_index}")
        entries: list[LogEntry] = []
        size = 0
        for index in range(first, last + 1):
            entry = self._find(index)[1]
            size += len(entry.payload)
            if entries and size > max_bytes:
                break
            entries.append(entry)
        return entries

    def _runs(self, uid: int) -> Iterator[tuple[_Segment, RunEntry]]:
        self._check()
        for segment in list(self._disk.segments):
            for entry in list(segment.runs.get(uid, ())):
                yield segment, entry

    def read_runs(self, uid: int, offset: int, *, max_records: int, max_bytes: int) -> list[RunRead]:
        reads: list[RunRead] = []
        records = size = 0
        for segment, entry in self._runs(uid):
            if entry.base_offset + entry.count <= offset:
                continue
            size += entry.length
            if reads and size > max_bytes:
                break
            data = bytes(segment.data[entry.position : entry.position + entry.length])
            run = Run(data)
            run.verify()
            if run.uid != uid or run.count != entry.count:
                raise CorruptLog(
                    f"expected {entry.count} records of partition {uid}, but found {run.count} of partition {run.uid}"
                )
            reads.append(RunRead(entry, data))
            records += entry.base_offset + entry.count - max(offset, entry.base_offset)
            if records >= max_records:
                break
        return reads

    def find_run(self, uid: int, offset: int) -> RunEntry | None:
        return next((entry for _, entry in self._runs(uid) if entry.base_offset + entry.count > offset), None)

    def find_time(self, uid: int, time_ms: int) -> RunEntry | None:
        return next((entry for _, entry in self._runs(uid) if entry.log_time_ms >= time_ms), None)

    def find_bytes(self, uid: int, bytes_before: int) -> RunEntry | None:
        last = None
        for _, entry in self._runs(uid):
            if entry.bytes_before > bytes_before:
                break
            last = entry
        return last

    def live_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        runs = _live(self._sealed(segment_id), log_starts)
        return sum(entry.length for entries in runs.values() for entry in entries)

    def drop_segment(self, segment_id: int) -> int:
        segment = self._sealed(segment_id)
        self._disk.segments.remove(segment)
        return len(segment.data)

    def rewrite_segment(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """Drop the runs that are no longer retained from a segment's index, and return their size in bytes."""
        segment = self._sealed(segment_id)
        before = sum(entry.length for entries in segment.runs.values() for entry in entries)
        segment.runs = _live(segment, log_starts)
        segment.compacted = True
        return before - self.live_bytes(segment_id, log_starts)

    def start_over_next(self, reason: str) -> bool:
        """Ignore the request to restart with an empty log, and return false: this log is empty after every restart."""
        return False

    def scrubs(self) -> list[Scrub]:
        return []

    def verify(self) -> list[str]:
        self._check()
        problems = []
        for uid in {uid for segment in self._disk.segments for uid in segment.runs}:
            for segment, entry in self._runs(uid):
                try:
                    Run(bytes(segment.data[entry.position : entry.position + entry.length])).verify()
                except CorruptLog as error:
                    problems.append(f"segment {segment.segment_id}, byte {entry.position}: {error}")
        return problems


def _live(segment: _Segment, log_starts: Mapping[int, int]) -> dict[int, list[RunEntry]]:
    return {
        uid: [entry for entry in entries if entry.base_offset + entry.count > log_starts[uid]]
        for uid, entries in segment.runs.items()
        if uid in log_starts
    }
