"""Where the writer of an archive stands, and what it does next.

Owns: which line is continued, which entries come next, when a new copy is due. Must not know: buckets, files, time (an argument),
how an object is written.

There is one entry for each index that is committed, so any node may continue what another one wrote. What may not happen is that
two histories are mixed: a node that was restored to an earlier moment has other entries under the same indices. So a line is
continued only by a node whose own log has the last entry in it. A line also belongs to one cluster: a new cluster that was
restored from it has other members and another id, so it begins a line of its own.

Invariant: the log objects of a line follow each other, without a gap and without an entry in two of them: whoever writes begins
where one ends, and a name is written once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs

from ayder.archive.layout import CopyName, LineName, Mark
from ayder.model.entries import LogIndex

__all__ = ["Course", "CourseLimits", "FoundLine"]

Recall = Callable[[LogIndex], Mark | None]
"""The entry at an index in this node's own log; ``None`` where it has none that can be read."""


@attrs.frozen(slots=True)
class FoundLine:
    """A line that is in the archive."""

    name: LineName
    end: Mark
    """Its last entry."""
    copies: tuple[CopyName, ...]
    log_bytes: int
    """Size of the log objects behind the newest copy."""
    cluster_id: str = ""
    """The cluster that made the newest copy; empty if there is no copy."""


@attrs.frozen(slots=True)
class CourseLimits:
    """When a new copy is due."""

    copy_bytes: int
    copy_interval_ms: int


@attrs.define(slots=True)
class Course:
    """The position of one writer in one line. ``Course.take_up`` finds it."""

    line: LineName
    end: Mark
    """The last entry that is archived, or the one before the line."""
    copy: CopyName | None
    """The newest whole copy of the line."""
    limits: CourseLimits
    log_bytes: int = 0
    """Bytes of log that were archived since that copy."""

    @classmethod
    def take_up(cls, lines: Sequence[FoundLine], recall: Recall, limits: CourseLimits) -> Course | None:
        """Continue the line that reaches furthest among those whose end this node's log has; ``None``: a new one must begin."""
        fitting = [one for one in lines if recall(one.end.index) == one.end]
        if not fitting:
            return None
        found = max(fitting, key=lambda one: (one.end.index, one.name))
        return cls(found.name, found.end, max(found.copies, default=None), limits, found.log_bytes)

    def follows(self, first_index: LogIndex) -> bool:
        """Whether the next entry can be read from a log that begins with ``first_index``; else the line has ended."""
        return self.end.index + 1 >= first_index

    def stored(self, end: Mark, size: int) -> None:
        """A log object that ends with the entry ``end`` is in the archive."""
        assert end.index > self.end.index
        self.end = end
        self.log_bytes += size

    def copy_is_due(self, timestamp_ms: int, applied_index: LogIndex) -> bool:
        """Whether a full copy shall be made now."""
        if self.copy is None:
            return True
        if applied_index <= self.copy.index:
            return False
        made_ms = max(self.copy.timestamp_ms, self.line.began_ms)  # the first entries of a log may have no time
        return self.log_bytes >= self.limits.copy_bytes or timestamp_ms - made_ms >= self.limits.copy_interval_ms

    def copied(self, copy: CopyName, log_bytes_before: int) -> None:
        """A copy is whole. ``log_bytes_before``: ``log_bytes`` when it was begun."""
        if self.copy is None or copy.index > self.copy.index:
            self.copy = copy
            self.log_bytes = max(0, self.log_bytes - log_bytes_before)
