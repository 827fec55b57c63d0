"""Finds the followers that report being ready, although their disks store none of the leader's entries.

Such a follower still serves reads, so its ``/ready`` only warns. But it cannot help to commit, and stopping another member may
then stop all writes. The leader's metrics show its progress in every release, which matters during an upgrade.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from ayder.cli.parsing.metrics_text import labels_of

REASON: Final = "this follower stores no log entries, so it does not count towards a majority"
_DISK_WARNINGS: Final = ("the disk is full", "this node's disk has not responded")
_POLL_S: Final = 0.25
_POLLS: Final = 8
"""Together, these last for two of a full follower's attempts to write."""

Metrics = Mapping[tuple[str, str], float]


class _Progress(NamedTuple):
    stored_index: float
    lag_entries: float


def warns_of_disk(warnings: Iterable[str]) -> bool:
    return any(warning.startswith(_DISK_WARNINGS) for warning in warnings)


def peers_of(metrics: Metrics) -> set[str]:
    return set(_by_peer(metrics, "ayder_raft_peer_connected"))


def stalled(suspects: set[str], scrape_leader: Callable[[], Metrics]) -> set[str]:
    """Return those of the ``suspects`` that lack entries, and store none while this function watches them."""
    first = _progress(scrape_leader())
    waiting = {name for name in suspects & first.keys() if first[name].lag_entries > 0}
    for _ in range(_POLLS):
        if not waiting:
            break
        time.sleep(_POLL_S)
        for name, progress in _progress(scrape_leader()).items():
            if name in waiting and progress.stored_index > first[name].stored_index:
                waiting.remove(name)
    return waiting


def _progress(metrics: Metrics) -> dict[str, _Progress]:
    stored = _by_peer(metrics, "ayder_raft_peer_match_index")
    lags = _by_peer(metrics, "ayder_raft_peer_lag_entries")
    return {name: _Progress(stored[name], lags[name]) for name in stored.keys() & lags.keys()}


def _by_peer(metrics: Metrics, metric: str) -> dict[str, float]:
    return {labels_of(labels)["peer"]: value for (name, labels), value in metrics.items() if name == metric}
