"""Decides which archive objects are no longer needed.

Any point in the last ``keep_ms`` must be restorable, so a history keeps its newest snapshot from before that period and all
the log after it. A history that is no longer written is deleted once its last write is older than ``keep_ms`` and the current
history has a complete snapshot. Chunks are deleted when no remaining snapshot references them.

Two nodes may safely prune at once, even with stale listings, because snapshots and time only move forward. A snapshot that is
being uploaded has no manifest yet, so chunks younger than ``GRACE_PERIOD_MS`` are kept. An upload is abandoned before that
period ends, and reuses chunks only from snapshots that will not be pruned in the meantime.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import Final

import attrs

from ayder.archive.bucket import ObjectInfo
from ayder.archive.layout import HistoryId, SnapshotId, erasure_time_of, log_index_of

GRACE_PERIOD_MS: Final = 24 * 3600 * 1000
_TEMPORARY_SUFFIX: Final = ".part"
"""Suffix of a file left by an interrupted write, in an archive that is a directory."""


@attrs.frozen
class HistoryListing:
    """The listed objects of one history."""

    name: HistoryId
    snapshots: Sequence[SnapshotId]
    log: Sequence[ObjectInfo]
    heads: Sequence[ObjectInfo] = ()

    @property
    def last_written_ms(self) -> int:
        """The time of the last write to this history."""
        snapshot_stored = [snapshot.timestamp_ms for snapshot in self.snapshots]
        return max(self.name.began_ms, *snapshot_stored, *(one.modified_ms for one in (*self.log, *self.heads)), 0)


def expired_histories(histories: Sequence[HistoryListing], current: HistoryId, oldest_ms: int) -> list[HistoryId]:
    """Return the histories that can be deleted entirely. ``current`` is the one being written."""
    if not any(history_id.snapshots for history_id in histories if history_id.name == current):
        return []
    return [history_id.name for history_id in histories if history_id.name != current and history_id.last_written_ms < oldest_ms]


def expired_snapshots(snapshots: Sequence[SnapshotId], oldest_ms: int) -> list[SnapshotId]:
    """Return the snapshots that precede the newest one taken at or before ``oldest_ms``."""
    older = sorted(snapshot for snapshot in snapshots if snapshot.timestamp_ms <= oldest_ms)
    return older[:-1]


def obsolete_log(log: Sequence[ObjectInfo], kept: Sequence[SnapshotId]) -> list[str]:
    """Return the log objects that have no entry after the oldest retained snapshot."""
    if not kept:
        return []
    first = min(kept).index + 1
    objects = [(index, one.name) for one in log if (index := log_index_of(one.name)) is not None]
    return [name for (_, name), (following, _) in pairwise(objects) if following <= first]


def old_heads(heads: Sequence[ObjectInfo], now_ms: int) -> list[str]:
    """Return the obsolete heads (completeness markers): all but the newest, plus the files of interrupted writes."""
    return [one.name for one in heads if not one.name.endswith(_TEMPORARY_SUFFIX)][:-1] + temporary_files(heads, now_ms)


def replaced_log(log: Sequence[ObjectInfo]) -> list[str]:
    """Return the log objects that have a newer revision."""
    return [one.name for one, following in pairwise(log) if log_index_of(one.name) == log_index_of(following.name) is not None]


def old_lists(lists: Sequence[ObjectInfo], kept: Sequence[SnapshotId], oldest_ms: int) -> list[str]:
    """Return the erasure lists that are older than all retained data. Normally they were applied and deleted long before."""
    first_ms = min([oldest_ms, *(snapshot.timestamp_ms for snapshot in kept)])
    return [one.name for one in lists if (time_ms := erasure_time_of(one.name)) is not None and time_ms < first_ms]


def unreferenced_chunks(objects: Sequence[ObjectInfo], needed: Collection[str], now_ms: int) -> list[str]:
    """Return the chunks that are not in ``needed`` and are past their grace period."""
    return [one.name for one in objects if one.name not in needed and one.modified_ms < now_ms - GRACE_PERIOD_MS]


def temporary_files(objects: Sequence[ObjectInfo], now_ms: int) -> list[str]:
    """Return the temporary files of interrupted writes that are past their grace period."""
    return [one.name for one in objects if one.name.endswith(_TEMPORARY_SUFFIX) and one.modified_ms < now_ms - GRACE_PERIOD_MS]


def may_refer_to(snapshot: SnapshotId, newest: SnapshotId, now_ms: int, keep_ms: int) -> bool:
    """Return whether a new snapshot may reuse the chunks of ``snapshot``, because that will not be pruned during the upload."""
    return snapshot == newest or snapshot.timestamp_ms > now_ms - keep_ms + GRACE_PERIOD_MS
