"""Finds retained records that are missing between two sealed segments. Everything here blocks.

A merge moves records into the oldest of several segments, and lists the others as dropped. If that file is then replaced with
an older copy, every checksum is valid and every missing segment is accounted for::

    segment                  1          2, 3       4
    after the merge          0 to 29    dropped    30 to 39
    with the older copy      0 to 9     dropped    30 to 39

Only the checkpoint shows that offsets 10 to 29 are still retained. The segment before such a *gap* counts as damaged, and its
repair appends the missing records to it (``salvage.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest

from ayder.model.entries import LogIndex
from ayder.model.errors import DamagedSegment
from ayder.model.records import RecordRange
from ayder.storage.segments.lookup import View
from ayder.storage.segments.salvage import first_offsets
from ayder.storage.segments.sealed import SealedSegment


def mark_segments_before_gaps(
    segments: Sequence[SealedSegment],
    index: LogIndex,
    retained: Sequence[RecordRange],
    still_retained: Callable[[list[RecordRange]], list[RecordRange]],
) -> dict[SealedSegment, list[RecordRange]]:
    """Mark each segment that precedes a gap as damaged, and return the records that are missing after it.

    ``retained`` has each partition's records as of the checkpoint at ``index``. ``still_retained`` is called only if some of
    them are missing, and leaves out those that have been deleted since.
    """
    copied = View(tuple(segments)).copied
    segments = [segment for segment in segments if segment.trailer.end_index <= index and segment.segment_id not in copied]
    gaps: dict[RecordRange, SealedSegment] = {}
    for segment, following in zip_longest(segments, segments[1:]):
        next_index = index + 1 if following is None else following.trailer.first_index
        if segment.trailer.end_index + 1 < next_index:
            with suppress(DamagedSegment):  # the repair of that damage finds the gap as well
                gaps |= dict.fromkeys(_records_between(segment, following, retained), segment)
    if not gaps:
        return {}

    segment_by_end = {(records.uid, records.stop): segment for records, segment in gaps.items()}
    missing: dict[SealedSegment, list[RecordRange]] = {}
    for records in still_retained(list(gaps)):
        segment = segment_by_end[records.uid, records.stop]
        segment.precedes_gap = True
        missing.setdefault(segment, []).append(records)
    return missing


def _records_between(
    segment: SealedSegment, following: SealedSegment | None, retained: Sequence[RecordRange]
) -> Iterator[RecordRange]:
    """Yield the retained records after ``segment`` and before ``following``, or before the checkpoint if that is ``None``."""
    end_offsets = {end.uid: end.end_offset for end in segment.directory()}
    next_offsets = None if following is None else first_offsets(following)
    for partition in retained:
        first = max(partition.first, end_offsets.get(partition.uid, 0))
        stop = partition.stop if next_offsets is None else next_offsets.get(partition.uid, 0)
        if first < stop:
            yield RecordRange(partition.uid, first, stop)
