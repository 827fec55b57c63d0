"""Stores a worker's statistics, and keeps them while that fails.

All workers add to one key for each hour, by compare-and-set. The number of keys therefore does not grow with the number of
workers, or with their restarts. An addition whose outcome is unknown is repeated with the same idempotency key before any other
is made, so it counts once.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from ayder.client.errors import Conflict, Refused
from ayder.client.kv import Keys
from ayder.client.requests.plans import Blocks
from ayder.client.tasks.statistics import stored
from ayder.client.tasks.statistics.stored import HOUR_MS, KEPT_HOURS, Figures, LastRun

_MAX_CONFLICTS = 20
_MAX_CONFLICT_PAUSE_S = 0.3

Hours = dict[int, dict[str, Figures]]
"""Figures by the start of their hour, in Unix milliseconds, and by task."""


class _Addition(NamedTuple):
    hours: Hours
    send: Callable[[], object]


class Writer:
    """For one thread. The methods that write raise ``AyderError``, and can then be called again."""

    def __init__(self, keys: Keys[Blocks], clock: Callable[[], float]) -> None:
        self._keys = keys
        self._clock = clock
        self._hours: Hours = {}
        self._last_runs: dict[str, LastRun] = {}
        self._unconfirmed: _Addition | None = None

    @property
    def has_figures(self) -> bool:
        return bool(self._hours or self._unconfirmed)

    def add(self, hours: Hours, last_runs: Mapping[str, LastRun]) -> None:
        self._last_runs.update(last_runs)
        for start_ms, tasks in hours.items():
            stored.add_figures(self._hours.setdefault(start_ms, {}), tasks)
        for start_ms in sorted(self._hours)[:-KEPT_HOURS]:
            del self._hours[start_ms]

    def write_last_runs(self) -> None:
        for task, run in list(self._last_runs.items()):
            with suppress(Conflict):  # the next call compares it with the other worker's run
                self._write_last_run(stored.PERIODIC_PREFIX + task, run)
                del self._last_runs[task]

    def _write_last_run(self, key: str, run: LastRun) -> None:
        """Store a run, unless a later one was stored first. A time in the future comes from a wrong clock, and does not count."""
        entry = self._keys.get(key)
        with suppress(*stored.MALFORMED):
            if entry is not None and run.at_ms < LastRun.decode(entry.value).at_ms <= self._clock() * 1000:
                return
        self._keys.put(key, run._asdict(), cas=0 if entry is None else entry.cas)

    def write_figures(self) -> None:
        """Add the figures to their hours. If other workers keep getting there first, some are left for the next call."""
        conflicts = 0
        while self.has_figures and conflicts < _MAX_CONFLICTS:
            try:
                self._write_oldest_hour()
            except Conflict:
                conflicts += 1
                time.sleep(random.uniform(0, _MAX_CONFLICT_PAUSE_S))  # noqa: S311 - no secret

    def _write_oldest_hour(self) -> None:
        addition = self._unconfirmed or self._take_hour(min(self._hours))
        if addition is None:
            return
        self._unconfirmed = addition
        try:
            addition.send()
        except Refused:
            self._unconfirmed = None
            self.add(addition.hours, {})
            raise
        self._unconfirmed = None

    def _take_hour(self, start_ms: int) -> _Addition | None:
        """Remove an hour's figures, and return the write that adds them, or ``None`` if they are too old."""
        key = f"{stored.HOUR_PREFIX}{start_ms}"
        entry = self._keys.get(key)
        tasks = self._hours.pop(start_ms)
        age_s = max(self._clock() - start_ms / 1000, 0)
        ttl = KEPT_HOURS * HOUR_MS / 1000 - age_s
        if ttl < 1:
            return None

        total: dict[str, Figures] = {}
        if entry is not None:
            with suppress(*stored.MALFORMED):
                total = stored.decode_hour(entry.value)
        stored.add_figures(total, tasks, stored.MAX_TASKS)
        version = 0 if entry is None else entry.cas
        send = partial(self._keys.put, key, stored.encode_hour(total), cas=version, ttl=ttl, idempotency_key=os.urandom(12).hex())
        return _Addition({start_ms: tasks}, send)
