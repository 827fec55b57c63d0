"""Deletes the objects that ``pruning_rules.py`` selects. All calls block and run in worker threads.

Manifests are deleted first, so that a restore never finds a snapshot whose chunks are gone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ayder.archive import pruning_rules
from ayder.archive.bucket import MissingObject
from ayder.archive.catalog import ArchiveCatalog, histories_of, log_of, snapshots_of
from ayder.archive.histories import Histories
from ayder.archive.layout import CHUNKS, ERASURES, HEADS, LOG, SNAPSHOTS, HistoryId, SnapshotId
from ayder.archive.pruning_rules import HistoryListing
from ayder.model.errors import CorruptLog

logger = logging.getLogger("ayder.archive")


class Pruner:
    """Prunes one archive. ``clock_ms`` is the wall clock."""

    def __init__(self, catalog: ArchiveCatalog, keep_ms: int, clock_ms: Callable[[], int]) -> None:
        self._catalog = catalog.allowing_unencrypted()
        self._keep_ms = keep_ms
        self._clock_ms = clock_ms
        self._chunks: dict[str, set[str]] = {}
        """The chunks that each snapshot references, by manifest name."""
        self.unrelated: list[HistoryId] = []
        """The histories that share no ancestry with the current one.

        They are never pruned: after a start on an empty disk, they are the only copy of the earlier data.
        """

    def prune(self, current: HistoryId) -> int:
        """Delete obsolete objects and return their number.

        ``current`` is the history being written. May raise ``BucketError``.
        """
        bucket, now_ms = self._catalog.bucket, self._clock_ms()
        oldest_ms = now_ms - self._keep_ms
        found = [
            HistoryListing(
                history_id,
                snapshots_of(bucket, history_id),
                log_of(bucket, history_id, 0),
                list(bucket.objects(f"{history_id}/{HEADS}")),
            )
            for history_id in histories_of(bucket)
        ]
        self.unrelated = Histories(self._catalog).unrelated_to(current) if len(found) > 1 else []
        histories = [history_id for history_id in found if history_id.name not in self.unrelated]
        ended = set(pruning_rules.expired_histories(histories, current, oldest_ms))
        manifests: list[str] = []
        others: list[str] = []
        kept = [
            (history_id.name, snapshot)
            for history_id in found
            if history_id.name in self.unrelated
            for snapshot in history_id.snapshots
        ]
        for history_id in histories:
            old = (
                history_id.snapshots
                if history_id.name in ended
                else pruning_rules.expired_snapshots(history_id.snapshots, oldest_ms)
            )
            staying = sorted(set(history_id.snapshots) - set(old))
            manifests += [f"{history_id.name}/{SNAPSHOTS}/{snapshot}" for snapshot in old]
            kept += [(history_id.name, snapshot) for snapshot in staying]
            others += (
                [one.name for one in history_id.log]
                if history_id.name in ended
                else pruning_rules.obsolete_log(history_id.log, staying)
            )
            others += (
                [one.name for one in history_id.heads]
                if history_id.name in ended
                else pruning_rules.old_heads(history_id.heads, now_ms)
            )
            log = list(bucket.objects(f"{history_id.name}/{LOG}"))
            others += pruning_rules.replaced_log(log)
            others += pruning_rules.temporary_files([*log, *bucket.objects(f"{history_id.name}/{SNAPSHOTS}")], now_ms)
        lists = list(bucket.objects(ERASURES))
        others += pruning_rules.old_lists(lists, [snapshot for _, snapshot in kept], oldest_ms) + pruning_rules.temporary_files(
            lists, now_ms
        )
        bucket.delete(manifests)
        others += self._unreferenced_chunks([history_id.name for history_id in histories], kept, now_ms)
        bucket.delete(others)
        return len(manifests) + len(others)

    def _unreferenced_chunks(
        self, histories: list[HistoryId], kept: list[tuple[HistoryId, SnapshotId]], now_ms: int
    ) -> list[str]:
        known, self._chunks = self._chunks, {}
        for history_id, snapshot in kept:
            name = f"{history_id}/{SNAPSHOTS}/{snapshot}"
            try:
                self._chunks[name] = known.get(name) or self._catalog.read_snapshot(history_id, snapshot).pieces
            except (CorruptLog, MissingObject) as unknown:  # encrypted with an older key, or pruned by another node
                if history_id not in self.unrelated:  # unrelated histories are never removed, so they must not block pruning
                    logger.warning(
                        "cannot prune old snapshot chunks, because a snapshot's manifest is unreadable",
                        extra={"reason": str(unknown)},
                    )
                    return []
        needed = set().union(*self._chunks.values())
        objects = [one for history_id in histories for one in self._catalog.bucket.objects(f"{history_id}/{CHUNKS}")]
        return pruning_rules.unreferenced_chunks(objects, needed, now_ms)
