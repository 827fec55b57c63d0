"""Changes of whole segments while the log is open: sealing, removal, compaction, joining, and the disk space reserved for them.

Owns: the order of these changes, one at a time, and undoing them on a full disk. Must not know: appending, the content of
segments (``segments/sealing.py``, ``segments/compaction.py``).

Worker threads call these methods. A lock lets one change run at a time: two at once would each put a view in place that lacks the
other's result.

Joined segments take the name of the oldest in one step. The others are removed after that, oldest first, and until then the log
has their runs twice, which no look-up notices (``segments/lookup.py``). What a crash or a full disk leaves is removed like any
segment without retained runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from threading import Lock
from typing import TypeVar

import attrs

from ayder.model.entries import LogIndex
from ayder.model.erasing import Mask
from ayder.storage.files import NO_SPACE, TEMPORARY_SUFFIX, Poison, remove_if_there
from ayder.storage.interface import StorageFull
from ayder.storage.meta import DROPPED_FILE, DroppedSegments
from ayder.storage.recovery import RESERVE_FILE, TermStarts
from ayder.storage.segments import compaction, sealing
from ayder.storage.segments.footer import Trailer
from ayder.storage.segments.lookup import View, Views
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.verification import verify_sealed, verify_unsealed

__all__ = ["SegmentChanges"]

_Result = TypeVar("_Result")
_NO_MASK = Mask()
_SMALL_RESERVE_BYTES = 1 << 20
"""A reserve beyond this size takes at most half of the free disk space."""


class SegmentChanges:
    """Seals, removes and compacts the segments of one log store. Worker threads."""

    def __init__(
        self,
        reader: SegmentReader,
        views: Views,
        poison: Poison,
        *,
        dropped: DroppedSegments,
        terms: TermStarts,
        reserve_bytes: int,
    ) -> None:
        self._reader = reader
        self._files = reader.files
        self._directory = reader.directory
        self._views = views
        self._poison = poison
        self._dropped = dropped
        self._terms = terms
        self._reserve_bytes = reserve_bytes
        self._reserved = 0
        self.reserve_is_lent = False
        """Whether the reserve was freed and there is no room to take it again: what is left is for the work that makes room."""
        self.is_reserve_in_use = False
        """See ``CompactingLogStore.lend_reserve``."""
        self._reserve_lock = Lock()
        """The writer thread frees the reserve while a worker changes segments."""
        self._lock = Lock()

    def seal(self, segment_id: int, end_offsets: Mapping[int, int]) -> str:
        """See ``LogStore.seal``. Raises ``StorageFull`` (the segment stays as it is), ``ValueError``, ``StoragePoisoned``.

        Returns a sentence about damage that was found in the footer of the segment before, empty when there is none: such damage
        does not keep the node from sealing.
        """
        with self._lock:
            self._poison.check()
            view = self._views.current
            if len(view.unsealed) < 2 or view.unsealed[0].segment_id != segment_id:
                raise ValueError(f"segment {segment_id} is not the oldest full one that is not sealed")
            segment = view.unsealed[0]
            path = f"{self._directory}/{segment.name}"
            older, damage = view.sealed[-1].readable_directory() if view.sealed else ([], "")
            terms = self._terms.within(segment.start, segment.last_index)
            trailer, size = self._change(
                f"sealing {path}",
                lambda: sealing.seal_file(self._files, path, segment, terms, end_offsets, older, all_known=not damage),
                undo=partial(self._cut, path, segment.tail),
            )
            self._files.fsync_dir(self._directory)
            sealed = SealedSegment(self._reader, segment.name, trailer, size)
            self._views.swap(lambda view: View((*view.sealed, sealed), view.unsealed[1:]))
            self._reader.handles.forget(segment.name, segment.generation)
            return damage

    def _cut(self, path: str, tail: int) -> None:
        fd = self._files.open(path)
        try:
            self._files.ftruncate(fd, tail)
            self._files.fsync(fd)
        finally:
            self._files.close(fd)

    def drop(self, segment_id: int) -> int:
        """See ``LogStore.drop_segment``."""
        with self._lock:
            self._poison.check()
            segment = self._views.current.sealed_segment(segment_id)
            self._drop(segment)
            self.make_reserve()
            return segment.size_bytes

    def _drop(self, segment: SealedSegment) -> None:
        path = f"{self._directory}/{segment.name}"
        self._change(f"removing {path}", partial(self._remove, segment, path))
        self._views.swap(lambda view: attrs.evolve(view, sealed=tuple(one for one in view.sealed if one is not segment)))
        self._reader.handles.forget(segment.name, segment.generation)

    def _remove(self, segment: SealedSegment, path: str) -> None:
        self._reader.handles.pin(segment.name, segment.generation)
        self._dropped.add(segment.segment_id)
        self._files.unlink(path)
        self._files.fsync_dir(self._directory)

    def rewrite(self, segment_ids: Sequence[int], log_starts: Mapping[int, int], mask: Mask = _NO_MASK) -> int:
        """See ``LogStore.rewrite_segment``, ``CompactingLogStore.join_segments`` and ``ErasingLogStore.erase_records``.

        Raises ``ValueError`` for segments that are no neighbours, ``StorageFull``, ``CorruptLog`` (the old files stay),
        ``StoragePoisoned``.
        """
        with self._lock:
            self._poison.check()
            view = self._views.current
            first, *others = group = [view.sealed_segment(segment_id) for segment_id in segment_ids]
            at = view.sealed.index(first)
            if list(view.sealed[at : at + len(group)]) != group or (others and segment_ids[0] in view.copied):
                raise ValueError(f"segments {list(segment_ids)} do not follow each other, or are to be removed")
            sources = [one for one in group if one is first or one.segment_id not in view.copied]
            path = f"{self._directory}/{first.name}"
            trailer, size = self._change(
                f"rewriting {path}",
                partial(self._compact, sources, path, log_starts, mask),
                undo=partial(remove_if_there, self._files, path + TEMPORARY_SUFFIX),
            )
            new = SealedSegment(self._reader, first.name, trailer, size)
            self._views.swap(lambda view: attrs.evolve(view, sealed=tuple(new if one is first else one for one in view.sealed)))
            self._reader.handles.forget(first.name, first.generation)
            for segment in others:
                self._drop(segment)
            self.make_reserve()
            return sum(segment.size_bytes for segment in group) - size

    def _compact(
        self, segments: Sequence[SealedSegment], path: str, log_starts: Mapping[int, int], mask: Mask
    ) -> tuple[Trailer, int]:
        aside = path + TEMPORARY_SUFFIX
        self._reader.handles.pin(segments[0].name, segments[0].generation)
        remove_if_there(self._files, aside)  # of an attempt that met a damaged run
        result = compaction.rewrite_into(self._files, aside, segments, log_starts, mask)
        self._files.rename(aside, path)
        self._files.fsync_dir(self._directory)
        return result

    def pin(self, last_index: LogIndex, link: Callable[[str, int], None]) -> LogIndex:
        """See ``Pinnable.pin``."""
        with self._lock:
            self._poison.check()
            last = 0
            for segment in self._views.current.sealed:
                if segment.trailer.end_index <= last_index:
                    link(segment.name, segment.generation)
                    last = max(last, segment.trailer.last_index)
            if last and len(self._dropped):
                link(DROPPED_FILE, 0)
            return last

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Inside the block, no segment is sealed, removed, compacted, pinned or read."""
        with self._lock, self._views.closed():
            yield

    def begin_again(self, dropped: DroppedSegments, terms: TermStarts) -> None:
        """The directory has another log now."""
        self._dropped, self._terms = dropped, terms

    def verify(self) -> list[str]:
        """See ``LogStore.verify``."""
        with self._lock:
            self._poison.check()
            view = self._views.current
            found = [damage for segment in view.sealed for damage in verify_sealed(segment)]
            for segment in view.unsealed:
                found += verify_unsealed(self._files, f"{self._directory}/{segment.name}", segment.tail)
            return found

    def _change(self, what: str, change: Callable[[], _Result], undo: Callable[[], None] = lambda: None) -> _Result:
        """Call ``change``; on a full disk call ``undo``, free the reserve and try once more.

        Raises ``StorageFull`` (nothing was changed), ``StoragePoisoned``.
        """
        try:
            try:
                return change()
            except OSError as error:
                self._undo(what, error, undo)
                if not self.give_reserve():
                    raise StorageFull(f"{what}: {error}") from error
            try:
                return change()
            except OSError as error:
                self._undo(what, error, undo)
                raise StorageFull(f"{what}: {error}") from error
        except OSError as error:
            self._poison.raise_for(what, error)

    def _undo(self, what: str, error: OSError, undo: Callable[[], None]) -> None:
        if error.errno not in NO_SPACE:
            self._poison.raise_for(what, error)
        undo()

    # -- the reserve ------------------------------------------------------------------------------------------------
    def give_reserve(self) -> bool:
        """Free the reserved disk space. ``False``: there was none."""
        with self._reserve_lock:
            if not self._reserved:
                return False
            self._reserved, self.reserve_is_lent = 0, True
            try:
                self._files.unlink(f"{self._directory}/{RESERVE_FILE}")
                self._files.fsync_dir(self._directory)
            except FileNotFoundError:  # somebody needed the room
                return False
            return True

    def lend_reserve(self) -> None:
        """See ``CompactingLogStore.lend_reserve``."""
        self.is_reserve_in_use = self.reserve_is_lent = True
        self.give_reserve()

    def make_reserve(self) -> bool:
        """Reserve disk space again, a quarter of it at least. ``False``: there is no room, or it is in use.

        The file has no content, so it needs no sync.
        """
        with self._reserve_lock:
            if self.is_reserve_in_use:
                return False
            if self._reserved < self._reserve_bytes:
                self._reserve(f"{self._directory}/{RESERVE_FILE}")
            self.reserve_is_lent = self._reserved == 0 < self._reserve_bytes
            return not self.reserve_is_lent

    def _reserve(self, path: str) -> None:
        try:
            fd = self._open_reserve(path)
        except OSError:
            return  # there is no room for a name
        try:
            wanted = self._reserve_bytes
            if wanted > _SMALL_RESERVE_BYTES:  # a reserve that does not fit would make an empty disk count as full
                wanted = min(wanted, max(_SMALL_RESERVE_BYTES, (self._files.free_bytes(self._directory) + self._reserved) // 2))
            for size in (wanted, wanted // 2, wanted // 4):
                if size <= self._reserved:
                    break
                try:
                    self._files.fallocate(fd, 0, size)
                except OSError as error:
                    self._files.ftruncate(fd, self._reserved)  # some file systems keep what they had found
                    if error.errno not in NO_SPACE:
                        self._reserve_bytes = 0  # this one cannot reserve
                        break
                else:
                    self._reserved = size
        finally:
            self._files.close(fd)
            if not self._reserved:
                self._files.unlink(path)

    def _open_reserve(self, path: str) -> int:
        try:
            return self._files.open(path)
        except FileNotFoundError:
            return self._files.open(path, create=True)
