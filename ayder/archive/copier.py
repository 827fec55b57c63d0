"""Makes a full copy of a node in its archive, beside the log that goes on, and prunes the archive after it.

Owns: the order of pinning, writing and pruning, and when a copy is given up. Must not know: what a piece is, when a copy is due.

The files of the copy are pinned until it is whole, so removed segments take disk space meanwhile. When the bucket does not answer
for ``_GIVE_UP_S``, they are released. The next copy refers to the segments that this one had written.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from ayder.archive.archived_node import ArchivedNode
from ayder.archive.bucket import BucketError
from ayder.archive.copy_writer import CopyWriter, KnownSegments, known_segments, still_there
from ayder.archive.course import Course
from ayder.archive.layout import CopyName, LineName
from ayder.archive.pruner import Pruner
from ayder.archive.pruning_rules import YOUNG_MS
from ayder.archive.survey import Archived
from ayder.model.errors import AyderError, CorruptLog

__all__ = ["Copier"]

logger = logging.getLogger("ayder.archive")

_LIMIT_S: Final = YOUNG_MS / 2000
"""A copy takes half as long as young pieces are kept, or it is given up."""
_GIVE_UP_S: Final = 600.0
_RETRY_S: Final = 5.0
_PAUSE_S: Final = 60.0
"""After a copy that was given up: each one ends a segment of the log."""
_PRUNE_INTERVAL_S: Final = 24 * 3600
_REST_SHARE: Final = 4
"""After a piece that took a second, the next one waits a quarter of one."""


class Copier:
    """Makes the copies of one node, one at a time. ``clock_ms`` is the wall clock; ``new_nonce`` draws 8 hexadecimal digits."""

    def __init__(
        self,
        node: ArchivedNode,
        archived: Archived,
        keep_ms: int,
        *,
        clock_ms: Callable[[], int],
        new_nonce: Callable[[], str],
    ) -> None:
        self._node = node
        self._archived = archived
        self._keep_ms = keep_ms
        self._clock_ms = clock_ms
        self._new_nonce = new_nonce
        self._pruner = Pruner(archived, keep_ms, clock_ms)
        self._threads = trio.CapacityLimiter(1)
        self._whole: tuple[Course, CopyName, int] | None = None
        """A copy that its course has not been told of."""
        self._unfinished: tuple[float, KnownSegments] = (0.0, {})
        """The segments that a copy had written when it was given up, and when it had begun."""
        self._pruned_at: float | None = None
        self.busy = False
        self.problem = ""
        """Why the last copy failed; empty: it did not."""

    @property
    def unrelated(self) -> list[LineName]:
        """See ``Pruner.unrelated``."""
        return self._pruner.unrelated

    def note_copy(self) -> None:
        """Tell its course of a copy that became whole."""
        if self._whole is not None:
            course, name, log_bytes = self._whole
            self._whole = None
            course.copied(name, log_bytes)

    async def copy(self, course: Course) -> None:
        """Make a copy in the line of ``course``, then prune. An error is logged: the next copy is due at once."""
        try:
            with trio.fail_after(_LIMIT_S):
                await self._copy(course)
            self.problem = ""
        except (AyderError, BucketError, CorruptLog, LookupError, OSError, trio.TooSlowError) as error:
            self.problem = str(error) or type(error).__name__
            logger.error("a full copy was given up; another one is begun later", extra={"reason": self.problem})
            await trio.sleep(_PAUSE_S)
        finally:
            self.busy = False

    async def _copy(self, course: Course) -> None:
        began, log_bytes = trio.current_time(), course.log_bytes
        keep = partial(known_segments, self._archived, self._node.node_id, self._clock_ms(), self._keep_ms)
        known: KnownSegments = await self._in_thread(keep)
        if began - self._unfinished[0] < _LIMIT_S:
            known |= await self._in_thread(partial(still_there, self._archived, self._unfinished[1]))
        async with self._node.pinned() as (backup, pinned):
            timestamp_ms = backup.log_time_ms + self._node.position().correction_ms
            name = CopyName(backup.index, timestamp_ms, self._new_nonce())
            writer = CopyWriter(self._archived, course.line, name, backup, pinned, known, self._clock_ms)
            try:
                is_whole = await self._write(writer)
            finally:
                self._unfinished = (began, writer.segments)
        if is_whole:
            self._whole = (course, name, log_bytes)
            seconds = round(trio.current_time() - began, 1)
            logger.info("full copy archived", extra={"index": name.index, "bytes": writer.written_bytes, "seconds": seconds})
            await self._prune(course)

    async def _write(self, writer: CopyWriter) -> bool:
        """Write the copy; False when another node leads before it is whole."""
        answered = trio.current_time()
        while self._node.leads:
            began = trio.current_time()
            try:
                if not await self._in_thread(writer.step):
                    return True
                answered = trio.current_time()
                await trio.sleep((answered - began) / _REST_SHARE)
            except BucketError:
                if trio.current_time() - answered > _GIVE_UP_S:
                    raise
                await trio.sleep(_RETRY_S)
        return False

    def prune_is_due(self) -> bool:
        """Whether the last pruning was long ago: what is kept goes by time, also where nothing is written."""
        if self._pruned_at is None:
            self._pruned_at = trio.current_time()
        return trio.current_time() - self._pruned_at > _PRUNE_INTERVAL_S

    async def prune(self, course: Course) -> None:
        """Prune without a new copy."""
        try:
            await self._prune(course)
        finally:
            self.busy = False

    async def _prune(self, course: Course) -> None:
        self._pruned_at = trio.current_time()
        try:
            removed = await self._in_thread(partial(self._pruner.prune, course.line))
            logger.info("archive pruned", extra={"objects": removed})
        except BucketError as error:  # the next copy prunes again
            logger.warning("the archive was not pruned", extra={"reason": str(error)})

    async def _in_thread(self, call: Callable[[], Any]) -> Any:
        return await trio.to_thread.run_sync(call, limiter=self._threads, abandon_on_cancel=True)
