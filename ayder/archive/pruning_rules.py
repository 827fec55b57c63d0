"""Decides which objects of an archive are no longer needed.

Owns: the rule. Must not know: buckets, manifests' encoding, the clock (``now_ms``).

Any moment of the last ``keep_ms`` can be restored. For that a line needs the newest copy that is older, and all log behind it.
A line that was ended goes when its last entry is older, and a line that is written now has a whole copy. Pieces go when no copy
that stays needs them.

Two nodes may prune at the same time, and one of them may have looked long ago: what it removes, the other one would remove too,
because copies and time only go forward. Pieces of a copy that is being written are in no manifest yet, so young pieces stay, and
it refers only to pieces of copies that will stay as long; one that takes longer than ``YOUNG_MS`` is given up.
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
"""The end of the name of a file whose writing was interrupted, in an archive that is a directory."""


@attrs.frozen
class LineContent:
    """What is listed of one line."""

    name: LineName
    copies: Sequence[CopyName]
    log: Sequence[Stored]
    heads: Sequence[Stored] = ()

    @property
    def last_written_ms(self) -> int:
        """When the line was written last."""
        copied = [copy.timestamp_ms for copy in self.copies]
        return max(self.name.began_ms, *copied, *(one.modified_ms for one in (*self.log, *self.heads)), 0)


def old_lines(lines: Sequence[LineContent], current: LineName, oldest_ms: int) -> list[LineName]:
    """The lines that go as a whole; ``current`` is the one that is written."""
    if not any(line.copies for line in lines if line.name == current):
        return []
    return [line.name for line in lines if line.name != current and line.last_written_ms < oldest_ms]


def old_copies(copies: Sequence[CopyName], oldest_ms: int) -> list[CopyName]:
    """The copies of a line that go: those before the newest one that is older than the kept time."""
    older = sorted(copy for copy in copies if copy.timestamp_ms <= oldest_ms)
    return older[:-1]


def needless_log(log: Sequence[Stored], kept: Sequence[CopyName]) -> list[str]:
    """The log objects of a line that hold nothing behind the oldest copy that is kept."""
    if not kept:
        return []
    first = min(kept).index + 1
    objects = [(index, one.name) for one in log if (index := log_index_of(one.name)) is not None]
    return [name for (_, name), (following, _) in pairwise(objects) if following <= first]


def old_heads(heads: Sequence[Stored], now_ms: int) -> list[str]:
    """All heads of a line except the newest, and what interrupted writes of heads left."""
    return [one.name for one in heads if not one.name.endswith(_REMAINS)][:-1] + remains(heads, now_ms)


def replaced_log(log: Sequence[Stored]) -> list[str]:
    """The log objects of a line of which there is a newer edition."""
    return [one.name for one, following in pairwise(log) if log_index_of(one.name) == log_index_of(following.name) is not None]


def old_lists(lists: Sequence[Stored], kept: Sequence[CopyName], oldest_ms: int) -> list[str]:
    """The lists of erasures that mean nothing which is still there. Nearly always they have been carried out long before."""
    first_ms = min([oldest_ms, *(copy.timestamp_ms for copy in kept)])
    return [one.name for one in lists if (time_ms := erasure_time_of(one.name)) is not None and time_ms < first_ms]


def needless_pieces(objects: Sequence[Stored], needed: Collection[str], now_ms: int) -> list[str]:
    """The pieces that no copy needs; ``needed`` are those of all copies that stay."""
    return [one.name for one in objects if one.name not in needed and one.modified_ms < now_ms - YOUNG_MS]


def remains(objects: Sequence[Stored], now_ms: int) -> list[str]:
    """What interrupted writes left."""
    return [one.name for one in objects if one.name.endswith(_REMAINS) and one.modified_ms < now_ms - YOUNG_MS]


def may_refer_to(copy: CopyName, newest: CopyName, now_ms: int, keep_ms: int) -> bool:
    """Whether a copy that is begun now may use pieces of ``copy``: they stay for as long as it may take."""
    return copy == newest or copy.timestamp_ms > now_ms - keep_ms + YOUNG_MS
