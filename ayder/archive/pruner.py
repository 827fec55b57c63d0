"""Deletes the objects that ``pruning_rules.py`` selects. All calls block and run in worker threads.

Manifests are deleted first, so that a restore never finds a snapshot whose chunks are gone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from ayder.archive import pruning_rules
from ayder.archive.bucket import MissingObject
from ayder.archive.histories import Histories
from ayder.archive.layout import COPIES, ERASURES, HEADS, LOG, PIECES, CopyName, LineName
from ayder.archive.pruning_rules import LineContent
from ayder.archive.survey import Archived, copies_of, lines_of, log_of
from ayder.model.errors import CorruptLog

__all__ = ["Pruner"]

logger = logging.getLogger("ayder.archive")


class Pruner:
    """Prunes one archive. ``clock_ms`` is the wall clock."""

    def __init__(self, archived: Archived, keep_ms: int, clock_ms: Callable[[], int]) -> None:
        self._archived = archived.allowing_unencrypted()
        self._keep_ms = keep_ms
        self._clock_ms = clock_ms
        self._pieces: dict[str, set[str]] = {}
        """The chunks that each snapshot references, by manifest name."""
        self.unrelated: list[LineName] = []
        """Histories of unrelated data.

        They are never pruned: after a start on an empty disk, they are the only copy of that data.
        """

    def prune(self, current: LineName) -> int:
        """Delete obsolete objects and return their number.

        ``current`` is the history being written. May raise ``BucketError``.
        """
        bucket, now_ms = self._archived.bucket, self._clock_ms()
        oldest_ms = now_ms - self._keep_ms
        found = [
            LineContent(line, copies_of(bucket, line), log_of(bucket, line, 0), list(bucket.objects(f"{line}/{HEADS}")))
            for line in lines_of(bucket)
        ]
        self.unrelated = Histories(self._archived).unrelated_to(current) if len(found) > 1 else []
        lines = [line for line in found if line.name not in self.unrelated]
        ended = set(pruning_rules.old_lines(lines, current, oldest_ms))
        manifests: list[str] = []
        others: list[str] = []
        kept = [(line.name, copy) for line in found if line.name in self.unrelated for copy in line.copies]
        for line in lines:
            old = line.copies if line.name in ended else pruning_rules.old_copies(line.copies, oldest_ms)
            staying = sorted(set(line.copies) - set(old))
            manifests += [f"{line.name}/{COPIES}/{copy}" for copy in old]
            kept += [(line.name, copy) for copy in staying]
            others += [one.name for one in line.log] if line.name in ended else pruning_rules.needless_log(line.log, staying)
            others += [one.name for one in line.heads] if line.name in ended else pruning_rules.old_heads(line.heads, now_ms)
            log = list(bucket.objects(f"{line.name}/{LOG}"))
            others += pruning_rules.replaced_log(log)
            others += pruning_rules.remains([*log, *bucket.objects(f"{line.name}/{COPIES}")], now_ms)
        lists = list(bucket.objects(ERASURES))
        others += pruning_rules.old_lists(lists, [copy for _, copy in kept], oldest_ms) + pruning_rules.remains(lists, now_ms)
        bucket.delete(manifests)
        others += self._needless_pieces([line.name for line in lines], kept, now_ms)
        bucket.delete(others)
        return len(manifests) + len(others)

    def _needless_pieces(self, lines: list[LineName], kept: list[tuple[LineName, CopyName]], now_ms: int) -> list[str]:
        known, self._pieces = self._pieces, {}
        for line, copy in kept:
            name = f"{line}/{COPIES}/{copy}"
            try:
                self._pieces[name] = known.get(name) or self._archived.read_copy(line, copy).pieces
            except (CorruptLog, MissingObject) as unknown:  # encrypted with an older key, or pruned by another node
                if line not in self.unrelated:  # unrelated histories are never removed, so they must not block pruning
                    logger.warning(
                        "cannot prune old snapshot chunks, because a snapshot's manifest is unreadable",
                        extra={"reason": str(unknown)},
                    )
                    return []
        needed = set().union(*self._pieces.values())
        objects = [one for line in lines for one in self._archived.bucket.objects(f"{line}/{PIECES}")]
        return pruning_rules.needless_pieces(objects, needed, now_ms)
