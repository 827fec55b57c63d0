"""Decides which archive objects are no longer needed.

Any point in the last ``keep_ms`` must be restorable, so a history keeps its newest snapshot from before that period and all
the log after it. A history that is no longer written is deleted once its last write is older than ``keep_ms`` and the current
history has a complete snapshot. Pieces are deleted when no remaining snapshot references them.

Two nodes may safely prune at once, even with stale listings, because snapshots and time only move forward. A snapshot that is
being uploaded has no manifest yet, so pieces younger than ``GRACE_PERIOD_MS`` are kept. An upload is abandoned before that
period ends, and reuses pieces only from snapshots that will not be pruned in the meantime.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import Final

import attrs

from ayder.archive.bucket import INCOMPLETE_SUFFIX, ObjectInfo
from ayder.archive.layout import HistoryId, SnapshotId, erasure_time_of, log_index_of

GRACE_PERIOD_MS: Final = 24 * 3600 * 1000


@attrs.frozen
class HistoryListing:
    name: HistoryId
    snapshots: Sequence[SnapshotId]
    log: Sequence[ObjectInfo]
    heads: Sequence[ObjectInfo] = ()

    @property
    def last_written_ms(self) -> int:
        snapshot_times = [snapshot.timestamp_ms for snapshot in self.snapshots]
        object_times = [info.modified_ms for info in (*self.log, *self.heads)]
        return max(self.name.began_ms, *snapshot_times, *object_times, 0)


def expired_histories(histories: Sequence[HistoryListing], current: HistoryId, oldest_ms: int) -> list[HistoryId]:
    """Return the archived logs last written before ``oldest_ms``, provided that the ``current`` one has a snapshot."""
    if not any(history.snapshots for history in histories if history.name == current):
        return []
    return [history.name for history in histories if history.name != current and history.last_written_ms < oldest_ms]


def expired_snapshots(snapshots: Sequence[SnapshotId], oldest_ms: int) -> list[SnapshotId]:
    """Return the snapshots that precede the newest one taken at or before ``oldest_ms``."""
    older = sorted(snapshot for snapshot in snapshots if snapshot.timestamp_ms <= oldest_ms)
    return older[:-1]


def obsolete_log(log: Sequence[ObjectInfo], kept: Sequence[SnapshotId]) -> list[str]:
    """Return the log objects that have no entry after the oldest retained snapshot."""
    if not kept:
        return []
    first = min(kept).index + 1  # an object is obsolete if the following one starts at or before this index
    objects = [(index, info.name) for info in log if (index := log_index_of(info.name)) is not None]
    return [name for (_, name), (following, _) in pairwise(objects) if following <= first]


def old_heads(heads: Sequence[ObjectInfo], now_ms: int) -> list[str]:
    """Return the names in ``heads`` that can be deleted: all but the newest, plus the old files of interrupted writes."""
    return [info.name for info in heads if not info.name.endswith(INCOMPLETE_SUFFIX)][:-1] + temporary_files(heads, now_ms)


def replaced_log(log: Sequence[ObjectInfo]) -> list[str]:
    """Return the archived batches of log entries that an erasure has replaced with a newer version."""
    objects = [(log_index_of(info.name), info.name) for info in log]
    return [name for (index, name), (next_index, _) in pairwise(objects) if index is not None and index == next_index]


def old_lists(lists: Sequence[ObjectInfo], kept: Sequence[SnapshotId], oldest_ms: int) -> list[str]:
    """Return the lists of pending erasures that are older than all retained data. Normally they are deleted long before."""
    first_ms = min([oldest_ms, *(snapshot.timestamp_ms for snapshot in kept)])
    return [info.name for info in lists if (time_ms := erasure_time_of(info.name)) is not None and time_ms < first_ms]


def unreferenced_pieces(objects: Sequence[ObjectInfo], needed: Collection[str], now_ms: int) -> list[str]:
    """Return the snapshot data objects that are not in ``needed`` and are too old to belong to an upload in progress."""
    return [info.name for info in objects if info.name not in needed and info.modified_ms < now_ms - GRACE_PERIOD_MS]


def temporary_files(objects: Sequence[ObjectInfo], now_ms: int) -> list[str]:
    """Return the temporary files of interrupted writes that are past their grace period."""
    cutoff_ms = now_ms - GRACE_PERIOD_MS
    return [info.name for info in objects if info.name.endswith(INCOMPLETE_SUFFIX) and info.modified_ms < cutoff_ms]


def may_refer_to(snapshot: SnapshotId, newest: SnapshotId, now_ms: int, keep_ms: int) -> bool:
    """Return whether ``snapshot`` is safe from pruning during an upload, so that a new snapshot may reuse its pieces."""
    return snapshot == newest or snapshot.timestamp_ms > now_ms - keep_ms + GRACE_PERIOD_MS
