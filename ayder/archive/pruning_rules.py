"""Decides which archive objects are no longer needed.

Any point in the last ``keep_ms`` must be restorable, so a history keeps its newest snapshot from before that period and all
the log after it. An ended history is deleted once its last write is older than that and the current history has a complete
snapshot. Chunks are deleted when no remaining snapshot references them.

Two nodes may safely prune at once, even with stale listings, because snapshots and time only move forward. A snapshot that is
being uploaded has no manifest yet, so chunks younger than ``GRACE_PERIOD_MS`` are kept. Such a snapshot references only older
snapshots that will last as long, and is abandoned before the grace period ends.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import Final

import attrs

from ayder.archive.bucket import Stored
from ayder.archive.layout import CopyName, LineName, erasure_time_of, log_index_of

__all__ = [
    "YOUNG_MS",
    "LineContent",
    "may_refer_to",
    "needless_log",
    "needless_pieces",
    "old_copies",
    "old_heads",
    "old_lines",
    "old_lists",
    "remains",
    "replaced_log",
]

YOUNG_MS: Final = 24 * 3600 * 1000
_REMAINS: Final = ".part"
"""Suffix of a file left by an interrupted write, in an archive that is a directory."""


@attrs.frozen
class LineContent:
    """The listed objects of one history."""

    name: LineName
    copies: Sequence[CopyName]
    log: Sequence[Stored]
    heads: Sequence[Stored] = ()

    @property
    def last_written_ms(self) -> int:
        """The time of the last write to this history."""
        copied = [copy.timestamp_ms for copy in self.copies]
        return max(self.name.began_ms, *copied, *(one.modified_ms for one in (*self.log, *self.heads)), 0)


def old_lines(lines: Sequence[LineContent], current: LineName, oldest_ms: int) -> list[LineName]:
    """Return the histories that can be deleted entirely. ``current`` is the one being written."""
    if not any(line.copies for line in lines if line.name == current):
        return []
    return [line.name for line in lines if line.name != current and line.last_written_ms < oldest_ms]


def old_copies(copies: Sequence[CopyName], oldest_ms: int) -> list[CopyName]:
    """Return the snapshots that precede the newest one taken at or before ``oldest_ms``."""
    older = sorted(copy for copy in copies if copy.timestamp_ms <= oldest_ms)
    return older[:-1]


def needless_log(log: Sequence[Stored], kept: Sequence[CopyName]) -> list[str]:
    """Return the log objects that have no entry after the oldest retained snapshot."""
    if not kept:
        return []
    first = min(kept).index + 1
    objects = [(index, one.name) for one in log if (index := log_index_of(one.name)) is not None]
    return [name for (_, name), (following, _) in pairwise(objects) if following <= first]


def old_heads(heads: Sequence[Stored], now_ms: int) -> list[str]:
    """Return all heads except the newest, plus the temporary files of interrupted head writes."""
    return [one.name for one in heads if not one.name.endswith(_REMAINS)][:-1] + remains(heads, now_ms)


def replaced_log(log: Sequence[Stored]) -> list[str]:
    """Return the log objects that have a newer revision."""
    return [one.name for one, following in pairwise(log) if log_index_of(one.name) == log_index_of(following.name) is not None]


def old_lists(lists: Sequence[Stored], kept: Sequence[CopyName], oldest_ms: int) -> list[str]:
    """Return the erasure lists that are older than all retained data. Normally they were applied and deleted long before."""
    first_ms = min([oldest_ms, *(copy.timestamp_ms for copy in kept)])
    return [one.name for one in lists if (time_ms := erasure_time_of(one.name)) is not None and time_ms < first_ms]


def needless_pieces(objects: Sequence[Stored], needed: Collection[str], now_ms: int) -> list[str]:
    """Return the chunks that are not in ``needed`` and are past their grace period."""
    return [one.name for one in objects if one.name not in needed and one.modified_ms < now_ms - YOUNG_MS]


def remains(objects: Sequence[Stored], now_ms: int) -> list[str]:
    """Return the temporary files of interrupted writes that are past their grace period."""
    return [one.name for one in objects if one.name.endswith(_REMAINS) and one.modified_ms < now_ms - YOUNG_MS]


def may_refer_to(copy: CopyName, newest: CopyName, now_ms: int, keep_ms: int) -> bool:
    """Return whether a new snapshot may reference the chunks of ``snapshot``, which must outlast its upload."""
    return copy == newest or copy.timestamp_ms > now_ms - keep_ms + YOUNG_MS
