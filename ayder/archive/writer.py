"""Keeps the archive of a node up to date while the node leads: the log every few seconds, full copies when they are due.

Owns: the tasks, their pace, what an outage means for them, the lag. Must not know: objects and names (``log_writer.py``,
``copy_writer.py``), HTTP, Raft. Everything that blocks runs in worker threads, and every wait is bounded.

Clients never wait for the archive. An error of the bucket is logged once, and tried again; only the lag grows.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, TypeVar

import trio

from ayder.archive.archived_node import ArchivedNode
from ayder.archive.bucket import BucketError
from ayder.archive.copier import Copier
from ayder.archive.course import Course
from ayder.archive.eraser import ArchiveEraser
from ayder.archive.layout import LineName, Position
from ayder.archive.log_writer import LogWriter
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog

__all__ = ["ArchiveWriter"]

logger = logging.getLogger("ayder.archive")

_Result = TypeVar("_Result")

_REST_SHARE: Final = 4
"""After an object that took a second, the next one of a backlog waits a quarter of one: the node has clients to serve."""
_LONGEST_RETRY_S: Final = 10.0
_MIN_HEAD_INTERVAL_S, _MAX_HEAD_INTERVAL_S, _HEAD_BACKOFF = 1.0, 60.0, 8
"""While the log is idle, a head is written after an eighth of the idle time, within these bounds."""


class ArchiveWriter:
    """Writes the archive of one node, every ``interval_s``."""

    def __init__(self, node: ArchivedNode, log: LogWriter, eraser: ArchiveEraser, copier: Copier, interval_s: float) -> None:
        self._node = node
        self._log = log
        self._eraser = eraser
        self._copier = copier
        self._interval_s = interval_s
        self._threads = trio.CapacityLimiter(1)
        """A call that hangs, because the bucket does, takes no thread from the node."""
        self._failures = 0
        self._complete_at: float | None = None
        """When the archive had everything last; ``None`` while this node does not write it."""
        self._restorable: LogIndex | None = None
        """The last entry that a restore would find; ``None``: this node has not looked yet."""
        self._seen_archived: LogIndex | None = None
        """On a follower, how far the leader had archived when this node last looked."""
        self._head: tuple[tuple[LineName, LogIndex], float, float] | None = None
        """The line and entry of the last head, and when a head was first and last written for them."""
        self.problem = ""
        """Why the last attempt failed; empty: it did not."""

    # -- what others see ------------------------------------------------------------------------------------------
    @property
    def lag_entries(self) -> int:
        """Entries that are applied and that a restore would lack; 0 on a node that does not write the archive."""
        return max(0, self._node.position().mark.index - (self._restorable or 0)) if self._node.leads else 0

    @property
    def lag_seconds(self) -> float:
        """How long ago the archive had everything that was applied then; 0 on a node that does not write it."""
        is_complete = self._restorable is not None and not self.lag_entries
        return 0.0 if self._complete_at is None or is_complete else trio.current_time() - self._complete_at

    def reach(self) -> LogIndex | None:
        """The entry after which this node must keep its log for the archive; ``None``: it need not keep any.

        A node that could not read the archive yet, for example after a restart during an outage, keeps as much as it may. A
        follower only holds back erasures: they rewrite the newest segments, which it needs if it becomes the leader.
        """
        if (course := self._log.course) is not None:
            return course.end.index
        if not self._node.is_following:
            return self._node.oldest_held()
        return max(self._node.oldest_held(), self._seen_archived or 0) if self._node.is_erasing else None

    def has_erased(self, index: LogIndex) -> bool:
        """Whether nothing is left of an erasure in the archive; False too while this node does not know."""
        course = self._log.course
        return course is not None and course.end.index >= index and not self._log.erasures.has(index)

    def warnings(self) -> list[str]:
        """What an operator should know."""
        problems = (
            ("the archive is not written", self.problem),
            ("no full copy can be archived", self._copier.problem),
            ("the archive still has what was erased", self._eraser.problem),
            ("the archive holds unrelated histories, which are never pruned", ", ".join(map(str, self._copier.unrelated))),
        )
        return [f"{what}: {problem}" for what, problem in problems if problem]

    # -- tasks ----------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Write until cancelled. No error of the archive ends the node."""
        async with trio.open_nursery() as nursery:
            while True:
                if self._node.leads:
                    await self._write_log(nursery)
                else:
                    self._log.course = self._complete_at = self._restorable = None
                    self.problem, self._failures = "", 0
                    if self._node.is_following and self._node.is_erasing:
                        await self._watch_leader()
                await trio.sleep(min(max(_LONGEST_RETRY_S, self._interval_s), self._interval_s * 2 ** min(self._failures, 10)))

    async def _watch_leader(self) -> None:
        try:
            self._seen_archived = await self._in_thread(self._log.archived_by_leader, self._node.position())
        except (BucketError, CorruptLog, OSError) as error:
            self.problem = f"an erasure waits until this node can read it: {error}"

    async def _in_thread(self, call: Callable[[Position], _Result], applied: Position) -> _Result:
        return await trio.to_thread.run_sync(call, applied, limiter=self._threads, abandon_on_cancel=True)

    async def _write_head(self, applied: Position) -> None:
        """Write a head after new entries, and at growing intervals while there are none."""
        if self._log.course is None:
            return
        place, now = (self._log.course.line, applied.mark.index), trio.current_time()
        first_at = now
        if self._head is not None and self._head[0] == place:
            _, first_at, last_at = self._head
            if now - last_at < min(max(_MIN_HEAD_INTERVAL_S, (now - first_at) / _HEAD_BACKOFF), _MAX_HEAD_INTERVAL_S):
                return
        await self._in_thread(self._log.write_head, applied)
        self._head = place, first_at, now

    async def _write_log(self, nursery: trio.Nursery) -> None:
        """Archive what is applied, and begin a copy if one is due."""
        if self._complete_at is None:
            self._complete_at = trio.current_time()
        try:
            while self._node.leads:
                applied, began = self._node.position(), trio.current_time()
                if not await self._in_thread(self._log.write_next, applied):
                    await self._write_head(applied)
                    break
                await trio.sleep((trio.current_time() - began) / _REST_SHARE)
        except (BucketError, CorruptLog, OSError) as error:
            self._failed(error)
            return
        self._recovered()
        course = self._log.course
        if course is not None:
            self._copier.note_copy()  # here no thread uses the course
            if course.copy is not None:  # without one nothing can be made of the log
                self._restorable, self._complete_at = course.end.index, began
            elif self._restorable is None:
                self._restorable = 0
            self._eraser.has_to_wait = course.copy_is_due(applied.timestamp_ms, applied.mark.index)
            if not (self._copier.busy or self._eraser.busy):
                self._tend_copies(nursery, course)

    def _tend_copies(self, nursery: trio.Nursery, course: Course) -> None:
        """Begin a copy, write anew what was erased, or prune, if that is due."""
        if self._eraser.has_to_wait:
            self._copier.busy = True
            nursery.start_soon(self._copier.copy, course)
        elif self._eraser.is_due(course):
            self._eraser.busy = True
            nursery.start_soon(self._eraser.run, course)
        elif self._copier.prune_is_due():
            self._copier.busy = True
            nursery.start_soon(self._copier.prune, course)

    def _failed(self, error: Exception) -> None:
        self._failures += 1
        if str(error) != self.problem:
            logger.error("the archive is not written; it is tried again", extra={"reason": str(error)})
        self.problem = str(error) or type(error).__name__

    def _recovered(self) -> None:
        if self.problem:
            logger.info("the archive is written again")
        self.problem, self._failures = "", 0
