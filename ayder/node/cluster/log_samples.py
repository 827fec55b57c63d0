"""Chooses the stored entries that a starting member compares with its peers' to detect unrelated logs (``raft/history.py``)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from ayder.model.entries import EntryKind, LogEntry, LogIndex
from ayder.model.errors import CorruptLog
from ayder.raft.raft_log import RaftLog
from ayder.storage.interface import LogStore
from ayder.storage.internal_capabilities import repairs_segments
from ayder.storage.segments.sealed_entries import read_entry

_MAX_SKIPPED_NOOPS: Final = 16


def mark_stored_entries(log: RaftLog, store: LogStore) -> None:
    """Add a few entries to ``log.history``: the oldest, the first of the last term, and the newest."""

    def read(index: LogIndex) -> LogEntry:
        return store.read_entries(index, index, 1)[0]

    before_last_term, _ = log.last_not_after(log.last_index, log.last_term - 1)
    for first in {log.first_index, max(log.first_index, before_last_term + 1), max(log.first_index, log.last_index)}:
        _mark_first_with_content(log, read, first, log.last_index)
    _mark_earlier_entries(log, store)


def _mark_earlier_entries(log: RaftLog, store: LogStore) -> None:
    """Add entries from the whole segments before ``log.first_index``.

    A log that was restored for a new cluster begins after all the restored entries (``offline/restore_counters.py``). Only those
    can show that the initial members were restored from different sources.
    """
    if not repairs_segments(store):
        return
    whole = [segment for segment in store.sealed_segments() if not segment.trailer.compacted]
    earlier = [segment for segment in whole if 0 < segment.trailer.last_index < log.first_index]
    if not earlier:
        return
    oldest = earlier[0]
    newest = earlier[-1]
    for segment, first in (
        (oldest, oldest.trailer.first_index),
        (newest, newest.trailer.first_index),
        (newest, newest.trailer.last_index),
    ):
        _mark_first_with_content(log, partial(read_entry, segment), first, segment.trailer.last_index)


def _mark_first_with_content(log: RaftLog, read: Callable[[LogIndex], LogEntry], first: LogIndex, last: LogIndex) -> None:
    # The sample is optional, so a read error must not prevent the start.
    with suppress(LookupError, CorruptLog, OSError):
        for index in range(first, min(first + _MAX_SKIPPED_NOOPS, last) + 1):
            entry = read(index)
            if entry.kind is not EntryKind.NOOP:
                log.history.add(entry)
                return
