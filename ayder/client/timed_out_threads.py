"""Slows down the replacement of threads that have timed out, because each may hold a resource such as a database connection."""

from __future__ import annotations

from ayder.client.attempts import Attempt

FIRST_WAIT_S = 1.0
MAX_WAIT_S = 60.0


class TimedOutThreads:
    """The handlers that still run after their timeout. Threads share it, so each change is one operation on a set or dict."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._attempts: set[Attempt] = set()
        self._waits: dict[object, float] = {}
        """Each slot's latest wait, in seconds, since a job last succeeded."""

    def count(self) -> int:
        for attempt in self._attempts.copy():
            if attempt.has_returned:
                self._attempts.discard(attempt)
        return len(self._attempts)

    def add(self, slot: object, attempt: Attempt) -> None:
        self._attempts.add(attempt)
        if self.count() > self._concurrency:
            doubled = 2 * self._waits.get(slot, 0.0)
            self._waits[slot] = min(max(FIRST_WAIT_S, doubled), MAX_WAIT_S)

    def wait_s(self, slot: object) -> float:
        """Return how long after its timeout the slot may take another job. This falls if threads return or a job succeeds."""
        if self.count() <= self._concurrency:
            return 0.0
        return self._waits.get(slot, FIRST_WAIT_S)

    def job_succeeded(self) -> None:
        self._waits.clear()
