"""Chooses the history and the point in time for a restore, or rejects the request.

The operator gives a timestamp, which ``timeline.py`` translates to log time. ``histories.py`` relates the histories.

Invariant: no other history matches the request, and the chosen one is known to be complete up to the chosen time.
``reader.py`` then checks that no entry is missing between the snapshot and that time. All calls block and may raise
``BucketError``.
"""

from __future__ import annotations

import datetime

import attrs

from ayder.archive.histories import Histories, History
from ayder.archive.reader import SnapshotRef
from ayder.archive.timeline import Timeline
from ayder.model.errors import CorruptLog

_AMBIGUOUS = (
    "the archive has several histories that could be meant, for example because a node was started on an empty disk, or two "
    "clusters write to it. Choose one with --history"
)


class NotRestorable(CorruptLog):
    """No history in the archive matches the restore request, or several do. The message lists the available histories."""


@attrs.frozen
class RestorePoint:
    history: History
    snapshots: list[SnapshotRef]
    """The snapshots that the restore can start from, newest first."""
    notes: list[str]
    """Remarks for the operator."""
    log_time_ms: int | None = None
    """The last log time to restore, or ``None`` for all entries."""
    timeline: Timeline | None = None
    """The history's mapping between timestamps and log time, if a time was requested."""


def find_restore_point(histories: Histories, until_ms: int | None, name: str | None) -> RestorePoint:
    """Return the restore point for the timestamp ``until_ms``, or for the newest state if that is ``None``.

    ``name``, if given, selects the history. May raise ``NotRestorable``.
    """
    if not histories.all:
        raise NotRestorable(
            "no archive with a complete snapshot was found at this URL. Check that it equals the cluster's archive.url"
        )
    candidates = [history for history in histories.all if name in (None, str(history.name))]
    if not candidates:
        raise _not_restorable(f"the archive has no history {name!r}", histories)
    if until_ms is not None:
        return _point_at(histories, candidates, until_ms)
    history = candidates[0] if len(candidates) == 1 else histories.newest()
    if history is None:
        raise _not_restorable(_AMBIGUOUS, histories)
    if not history.snapshots:
        reason = f"history {history.name} has no complete snapshot, so its entries cannot be restored"
        raise _not_restorable(f"{reason}. To accept an older state, choose another history with --history", histories)
    snapshots = [SnapshotRef(history.name, snapshot) for snapshot in reversed(history.snapshots)]
    return RestorePoint(history, snapshots, _others(histories, history))


def _point_at(histories: Histories, candidates: list[History], until_ms: int) -> RestorePoint:
    timelines = {history: Timeline(history) for history in candidates}
    covering = {history: times for history in candidates if (times := timelines[history].log_times_at(until_ms))}
    if not covering:
        reason = (
            f"the state at {time_text(until_ms)} is not in the archive: that time is before its start, in a gap, after its end, "
            "or was skipped when the clock was set. Give an --until that a history covers, or none for the newest state"
        )
        raise _not_restorable(reason, histories)
    history = candidates[0] if len(candidates) == 1 else histories.at(until_ms, list(covering))
    if history is None:
        raise _not_restorable(_AMBIGUOUS, histories)
    log_time_ms, *other_times = covering[history]  # a timestamp matches several log times if the clock was set back
    newest = max(snapshot.index for snapshot, end in timelines[history].snapshots if end.log_time_ms <= log_time_ms)
    notes = _others(histories, history)
    if other_times:
        notes.append(f"the clock was set back and showed {time_text(until_ms)} more than once: check the result")
    snapshots = [SnapshotRef(history.name, snapshot) for snapshot in reversed(history.snapshots) if snapshot.index <= newest]
    return RestorePoint(history, snapshots, notes, log_time_ms, timelines[history])


def _others(histories: Histories, chosen: History) -> list[str]:
    others = ", ".join(str(other.name) for other in histories.all if other is not chosen)
    return [f"history {chosen.name}; the archive also has {others} (see --history)"] if others else []


def _not_restorable(reason: str, histories: Histories) -> NotRestorable:
    return NotRestorable(f"{reason}. Nothing was restored. Histories: " + "; ".join(map(_describe, histories.all)))


def _describe(history: History) -> str:
    timeline = Timeline(history)
    if history.newest is None or not timeline.snapshots:
        return f"{history.name} ({history.damage or 'no complete snapshot'}, last written {time_text(history.written_ms)})"
    first, last = map(time_text, timeline.span())
    return f"{history.name} (node {history.newest.backup.node_id!r}, {history.end.index} entries, from {first} to {last})"


def time_text(time_ms: int) -> str:
    """Format a time in the form that ``--until`` accepts."""
    moment = datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC).replace(microsecond=time_ms % 1000 * 1000)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
