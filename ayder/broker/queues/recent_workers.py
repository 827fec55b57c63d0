"""The workers that have recently asked a queue for records. Only the leader knows them, so a new leader starts with none."""

from __future__ import annotations

from typing import Final, NamedTuple

RECENT_MS: Final = 300_000
MAX_WORKERS: Final = 1000


class WorkerPoll(NamedTuple):
    """A worker's latest poll. The field names are also JSON fields."""

    worker: str | None
    """The worker's name, or ``None`` for all the workers that give none."""
    polled_ms_ago: int


class RecentWorkers:
    """The log time at which each worker last polled."""

    __slots__ = ("_polled_at",)

    def __init__(self) -> None:
        self._polled_at: dict[str, int] = {}

    def polled(self, worker: str, now_ms: int) -> None:
        """Record a poll. Short-lived workers use random names, so the older half is forgotten when there are too many."""
        self._polled_at[worker] = now_ms
        if len(self._polled_at) > MAX_WORKERS:
            self._polled_at = dict(sorted(self._polled_at.items(), key=lambda poll: poll[1])[MAX_WORKERS // 2 :])

    def recent(self, now_ms: int) -> list[WorkerPoll]:
        """Return the polls of the last five minutes, most recent first."""
        polls = [WorkerPoll(worker or None, max(0, now_ms - at_ms)) for worker, at_ms in self._polled_at.items()]
        return sorted([poll for poll in polls if poll.polled_ms_ago <= RECENT_MS], key=lambda poll: poll.polled_ms_ago)
