"""Archive a growing log without a node, one pass at a time."""

from __future__ import annotations

from collections.abc import Iterator

from ayder.archive.erasure.rewrite import ErasurePass
from ayder.archive.histories import Histories
from ayder.archive.layout import HistoryId, SnapshotId
from ayder.archive.reader import LogEnd, entries_after
from ayder.archive.restore_point import find_restore_point
from ayder.model.entries import LogEntry
from tests.archive.fakes import HOUR, Log, World, entry

KEEP_MS = 72 * HOUR


def state_at(world: World, until_ms: int | None) -> tuple[int, list[LogEntry], str]:
    """Return the snapshot position, the later entries and any damage that a restore would find."""
    point = find_restore_point(Histories(world.archived), until_ms, None)
    best = point.snapshots[0]
    manifest = world.archived.read_snapshot(best.history_id, best.name)
    for piece in manifest.pieces:
        world.archived.envelope.decode(piece, world.bucket.get(piece))
    end = LogEnd(manifest.last_entry, best.name.timestamp_ms, point.history.end.index)
    behind = [one for block in entries_after(world.archived, best, end, point.log_time_ms) for one in block]
    return best.name.index, behind, end.damage


class LogPass(ErasurePass):
    """Stand in for segment rewriting, because the fake segments are not real ones."""

    def _erase_snapshot(self, line: HistoryId, copy: SnapshotId) -> Iterator[None]:
        yield


def archive_all(world: World, log: Log) -> None:
    writer = world.writer(log)
    log.applied = len(log.history)
    while writer.write_next(log.position):
        pass
    assert writer.cursor is not None
    if writer.cursor.snapshot_is_due(world.now_ms, log.applied):
        copy = world.copy(writer.cursor.history_id, log)
        while copy.step():
            pass


def grow(world: World, log: Log, entries: int, term: int) -> None:
    for _ in range(entries):
        world.now_ms += 1_000
        log.history.append(entry(len(log.history) + 1, term, world.now_ms))
