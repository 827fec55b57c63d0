"""Times the jobs of a client of ``bench/real_clients.py``. ``meter.mjs`` does the same in JavaScript."""

from __future__ import annotations

import itertools
import os
import sys
import threading
import time
from statistics import median
from typing import NamedTuple, NoReturn

WARM_UP_SHARE = 0.4


class Arguments(NamedTuple):
    mode: str
    url: str
    topic: str
    group: str
    seconds: float
    max_jobs: int
    """The size of the backlog."""


def arguments() -> Arguments:
    *names, seconds, max_jobs = sys.argv[1:]
    return Arguments(*names, float(seconds), int(max_jobs))


class Meter:
    """Prints one figure for the jobs that follow a warm-up, and ends the process.

    The warm-up starts with the first job. It ends early after a quarter of the backlog, and the measurement at its end.
    """

    def __init__(self, seconds: float, max_jobs: int) -> None:
        self._seconds = seconds
        self._max_jobs = max_jobs
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self._next_s = 0.0
        self._next_job = 0
        """The current phase ends at this time or at this job."""
        self._starts: list[tuple[int, float]] = []
        """The job and time at which the warm-up started, and then those of the measurement."""
        self._delays_s: list[float] = []

    def count(self) -> None:
        """Count a job. The figure is the jobs a second."""
        number = next(self._numbers)
        now = time.monotonic()
        if now >= self._next_s or number >= self._next_job:
            self._end_phase(number, now)

    def count_delivery(self, sent_at: float) -> None:
        """Count a job that was sent at this time. The figure is the median delay in milliseconds."""
        self._delays_s.append(time.monotonic() - sent_at)
        self.count()

    def _end_phase(self, number: int, now: float) -> None:
        with self._lock:
            if now < self._next_s and number < self._next_job:  # another thread was first
                return
            if len(self._starts) == 2:
                self._report(number, now)
            self._next_s = now + self._seconds * (1 if self._starts else WARM_UP_SHARE)
            self._next_job = self._max_jobs if self._starts else self._max_jobs // 4
            self._starts.append((number, now))

    def _report(self, last: int, now: float) -> NoReturn:
        first, began = self._starts[1]
        print(1000 * median(self._delays_s[first:]) if self._delays_s else (last - first) / (now - began), flush=True)
        os._exit(0)
