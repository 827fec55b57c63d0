"""Keeps a queue from bringing back an erased record when it copies records to or from its dead-letter topic.

An erasure removes only the records that precede it in the log. A record could be read, then erased, and then appended again as
a copy. To prevent that, the leader checks just before it appends a copy whether the original has been erased. If so, it appends
an emptied record instead, as if the erasure had come after the copy.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ayder.model.erasure import Erasure, Mask, emptied
from ayder.model.runs import Run


class Copy(NamedTuple):
    """A copied record: its index in the new batch (``place``), and the partition ``uid`` and ``offset`` of its original."""

    place: int
    uid: int
    offset: int


def without_erased(data: bytes, copies: Sequence[Copy], erasures: Sequence[Erasure]) -> bytes:
    """Return the encoded batch of records ``data``, emptying those of its ``copies`` whose originals have been erased."""
    if not copies or not erasures:
        return data
    mask = Mask(_later_erasures(copies, erasures))
    if not mask:
        return data
    run = Run(data)
    keys = run.keys(0, run.count)
    headers = run.headers(0, run.count)
    # A copy has the owners of its original, so it can stand in for that.
    erased = {place for place, uid, offset in copies if mask.erased_among(uid, offset, [keys[place]], [headers[place]])}
    return emptied(run, erased) if erased else data


def _later_erasures(copies: Sequence[Copy], erasures: Sequence[Erasure]) -> Iterator[Erasure]:
    """Yield the erasures that were applied to an original's partition after the original was written, newest first."""
    first_offsets: dict[int, int] = {}
    for copy in copies:
        first_offsets[copy.uid] = min(copy.offset, first_offsets.get(copy.uid, copy.offset))
    for erasure in reversed(erasures):
        ends = erasure.all_ends
        shared = ends.keys() & first_offsets.keys()
        if any(first_offsets[uid] < ends[uid] for uid in shared):
            yield erasure
        elif not erasure.copies and len(shared) == len(first_offsets):
            return  # this erasure predates all the originals, and so do all older ones
