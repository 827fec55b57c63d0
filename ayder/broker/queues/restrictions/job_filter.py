"""Apply a queue's filter, which decides which of a topic's records are its jobs.

The filter is checked once, when the queue reads a record. A new filter therefore applies only to unread records.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import Final

from ayder.broker.reading.record_reader import Slice
from ayder.model.commands import QueueFilter
from ayder.model.matching import Matcher, parse_matcher, without_spaces
from ayder.model.redriven import redriven_indexes

_CACHED_MATCHERS: Final = 1024


def checked_filter(*, key_prefix: str | None = None, header: str | None = None) -> QueueFilter | None:
    """Return the filter with these conditions, or ``None`` if none is given. Raises ``AyderError`` (invalid_request)."""
    if not parse_matcher(key_prefix=key_prefix, header=header):
        return None
    return QueueFilter(key_prefix or "", without_spaces((header or "").encode()).decode())


@lru_cache(_CACHED_MATCHERS)
def _matcher(wanted: QueueFilter) -> Matcher:
    return parse_matcher(key_prefix=wanted.key_prefix or None, header=wanted.header or None, is_stored=True)


def passing_indexes(wanted: QueueFilter, piece: Slice) -> Collection[int]:
    """Return the indexes, within their run, of the records in ``piece`` that pass the filter.

    Redriven copies always pass. The queue's own were its jobs before, and it skips those of other queues anyway.
    """
    run = piece.cached.run
    first = piece.first
    last = piece.last
    matching = _matcher(wanted).indexes(run, first, last)
    if len(matching) == last - first:
        return range(first, last)
    return {*matching, *redriven_indexes(run, first, last)}
