"""The part of the on-disk log store (``store.py``) that reads records, and decides what happens when a read finds damage.

Damage in a sealed, applied segment is repaired while the node runs (``broker/cleaning/repairing.py``). Any other damage makes a
cluster member exit, and truncate its log at the next start (``startup/damage.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TypeVar

from ayder.model.errors import CorruptLog, DamagedSegment
from ayder.storage.aof.startup import damage
from ayder.storage.capabilities import SkipsNoRecords
from ayder.storage.filesystem.files import Files, FreshReads, Poison
from ayder.storage.filesystem.hanging_reads import HangingFile
from ayder.storage.interface import RunEntry, RunRead, Scrub, SegmentInfo
from ayder.storage.known_damage import DamageMarkers, KnownDamage
from ayder.storage.segments import compaction, lookup
from ayder.storage.segments.lookup import View, Views
from ayder.storage.segments.packed_keys import PackedKeys, read_packed_keys
from ayder.storage.segments.retained import Retained, RetainedCounts
from ayder.storage.segments.sealed import MISSING, SealedSegment, SegmentReader
from ayder.storage.segments.segment import segment_id_in, segment_name
from ayder.storage.segments.verification import scrub_segment

_Result = TypeVar("_Result")


class AofReads(SkipsNoRecords):
    """The base class of ``AofLogStore``. Worker threads may call its methods concurrently."""

    def __init__(self, reader: SegmentReader, files: Files, poison: Poison, view: View, *, is_member: bool) -> None:
        self.known_damage = KnownDamage()
        self._reader = reader
        self._directory = reader.directory
        self._poison = poison
        self._damage_markers = DamageMarkers(reader.files, reader.directory, self.known_damage)
        self._files = files
        """File access for client writes, which must not use the reserved disk space. ``reader.files`` may use it."""
        self._is_member = is_member
        """Whether other nodes also hold the log, so that lost data can be repaired."""
        self._on_corruption: Callable[[], None] | None = None
        self._is_repairable: Callable[[SegmentInfo], bool] = lambda _: False
        self._views = Views(view)
        self._retained_counts = RetainedCounts()

    def segments(self) -> list[SegmentInfo]:
        view = self._views.current
        return [*view.sealed_infos, *(segment.info() for segment in view.unsealed)]

    def sealed_segments(self) -> tuple[SealedSegment, ...]:
        return self._views.current.sealed

    def read_runs(self, uid: int, offset: int, *, max_records: int, max_bytes: int) -> list[RunRead]:
        return self._despite_damage(
            lambda view, on_damage: lookup.read_runs(self._reader, view, uid, offset, max_records, max_bytes, on_damage)
        )

    def find_run(self, uid: int, offset: int) -> RunEntry | None:
        return self._despite_damage(lambda view, on_damage: lookup.find_run(view, uid, offset, on_damage))

    def read_packed_keys(self, uid: int, offset: int, gap: range) -> PackedKeys | int:
        return self._with_view(lambda view: read_packed_keys(view, uid, offset, gap))

    def packed_generations(self) -> Mapping[int, int]:
        return self._views.current.packed_generations

    def find_time(self, uid: int, time_ms: int) -> RunEntry | None:
        return self._with_view(lambda view: lookup.find_time(view, uid, time_ms))

    def find_bytes(self, uid: int, bytes_before: int) -> RunEntry | None:
        return self._with_view(lambda view: lookup.find_bytes(view, uid, bytes_before))

    def live_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """Return the size of a segment's retained records. It is counted afresh, because a result of 0 deletes the segment."""

        def count(view: View) -> int:
            return 0 if segment_id in view.copied else compaction.live_bytes(view.sealed_segment(segment_id), log_starts)

        return self._with_view(count)

    def dead_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        return self._with_view(lambda view: compaction.dead_bytes(*self._retained(view, segment_id, log_starts)))

    def compacted_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        def estimate(view: View) -> int:
            if segment_id in view.copied:
                return 0
            return compaction.compacted_bytes(*self._retained(view, segment_id, log_starts), len(log_starts))

        return self._with_view(estimate)

    def _retained(self, view: View, segment_id: int, log_starts: Mapping[int, int]) -> tuple[lookup.Segment, Retained]:
        segment = view.segment(segment_id)
        if isinstance(segment, SealedSegment):
            return segment, self._retained_counts.of(view, segment, log_starts)
        return segment, Retained(*segment.live_runs(log_starts))

    def _with_view(self, read: Callable[[View], _Result]) -> _Result:
        """Call ``read`` with the current list of segments, and report any corruption that it finds."""
        self._poison.check()
        with self._noting_damage():
            return self._views.read(read)

    def _despite_damage(self, read: Callable[[View, lookup.OnDamage], _Result]) -> _Result:
        """Like ``_with_view``, for a read that can find damage and still succeed. That damage is reported too."""

        def attempt(view: View) -> tuple[_Result, list[DamagedSegment]]:
            errors: list[DamagedSegment] = []
            result = read(view, errors.append)
            if errors and view is not self._views.current:
                raise errors[0]  # the segment may only have been replaced, so ``Views.read`` tries again
            return result, errors

        result, errors = self._with_view(attempt)
        for error in errors:
            if not isinstance(error, HangingFile):
                self._report_corruption(str(error))
        return result

    @contextmanager
    def _noting_damage(self) -> Iterator[None]:
        try:
            yield
        except HangingFile:
            raise
        except CorruptLog as error:
            awaits_repair = self._report_corruption(str(error))
            if isinstance(error, DamagedSegment):
                error.awaits_repair = awaits_repair
            raise

    def _report_corruption(self, reason: str) -> bool:
        """Record damage in the segment that ``reason`` names, and return whether peers will repair it while the node runs.

        A cluster member with any other damage exits, and truncates its log at the next start. An empty reason is ignored.
        """
        if not reason:
            return False
        segment_id = segment_id_in(reason)
        info = next((info for info in self.segments() if info.segment_id == segment_id), None)
        if info is not None:
            self.known_damage.note(segment_name(info.segment_id), reason)
            if self._is_repairable(info):
                self._damage_markers.update()
                return self._is_member
        self.give_up_repair(reason)
        return False

    def give_up_repair(self, reason: str) -> None:
        if self._is_member:
            damage.mark_corrupt(self._files, self._directory, reason)
            if self._on_corruption is not None:
                self._on_corruption()

    def repair_when(self, is_repairable: Callable[[SegmentInfo], bool]) -> None:
        self._is_repairable = is_repairable

    def on_rot(self, tell: Callable[[], None]) -> None:
        self._on_corruption = tell

    def scrubs(self) -> list[Scrub]:
        return [Scrub(segment.name, partial(self._scrub, segment)) for segment in self._views.current.sealed]

    def _scrub(self, segment: SealedSegment) -> Iterator[int]:
        """Verify one segment's checksums, yielding the number of bytes read at each step.

        The file is held open, so a concurrent rewrite cannot swap it partway through.
        """
        path = f"{self._directory}/{segment.name}"
        with ExitStack() as held:

            def borrow(view: View) -> int | None:
                if segment not in view.sealed:
                    return None
                return self._reader.borrow(segment, held)

            try:
                fd = self._views.read(borrow)
                if fd is not None and segment in self._views.current.sealed:
                    reads = FreshReads(self._files, path, fd)
                    held.callback(reads.forget)
                    yield from scrub_segment(reads, segment, path)
                    if segment.name in self.known_damage.files and segment.name not in self._files.listdir(self._directory):
                        raise CorruptLog(f"{path}: {MISSING}")  # the descriptor is intact, but the repair must go on
            except CorruptLog as error:
                if segment in self._views.current.sealed:
                    self._report_corruption(str(error))
                    raise CorruptLog(str(error)) from error
