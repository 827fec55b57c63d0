"""Stores a worker's statistics, and keeps them while that fails.

A task has one key in each hour, to which all workers add by compare-and-set. A worker thus writes only the tasks that it has run,
and the number of keys does not grow with the number of workers, or with their restarts.

An *addition* is one transaction, whose values do not reach the log if another worker was first. One whose outcome is unknown is
repeated with the same idempotency key before any other is made, so it counts once.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from ayder.client.errors import Conflict, Refused
from ayder.client.kv import Keys
from ayder.client.requests.plans import Blocks
from ayder.client.requests.session import Session
from ayder.client.tasks.statistics import stored
from ayder.client.tasks.statistics.stored import HOUR_MS, KEPT_HOURS, Figures, LastPeriodicRun
from ayder.client.transactions import Transaction

_MAX_TASKS_PER_ADDITION = 100
"""Limits the size of a transaction, and of the result that a node keeps with its idempotency key."""
_MAX_CONFLICTS = 20
_MAX_CONFLICT_PAUSE_S = 0.3

Hours = dict[int, dict[str, Figures]]
"""Figures by the start of their hour, in Unix milliseconds, and by task."""


class _Addition(NamedTuple):
    hours: Hours
    values: dict[str, bytes]
    versions: dict[str, int]
    """The versions of those keys that exist."""
    ttl_s: float
    idempotency_key: str


class Writer:
    """For one thread. The methods that write raise ``AyderError``, and can then be called again."""

    def __init__(self, session: Session, keys: Keys[Blocks], clock: Callable[[], float]) -> None:
        self._session = session
        self._keys = keys
        self._clock = clock
        self._hours: Hours = {}
        self._last_runs: dict[str, LastPeriodicRun] = {}
        self._unconfirmed: _Addition | None = None

    @property
    def has_figures(self) -> bool:
        return bool(self._hours or self._unconfirmed)

    def add(self, hours: Hours, last_runs: Mapping[str, LastPeriodicRun]) -> None:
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

    def _write_last_run(self, key: str, run: LastPeriodicRun) -> None:
        """Store a run, unless a later one was stored first. A time in the future comes from a wrong clock, and does not count."""
        entry = self._keys.get(key)
        with suppress(*stored.MALFORMED):
            if entry is not None and run.at_ms < LastPeriodicRun.decode(entry.value).at_ms <= self._clock() * 1000:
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
        addition = self._unconfirmed or self._take_from_hour(min(self._hours))
        if addition is None:
            return
        self._unconfirmed = addition
        try:
            self._send(addition)
        except Refused:
            self._unconfirmed = None
            self.add(addition.hours, {})
            raise
        self._unconfirmed = None

    def _send(self, addition: _Addition) -> None:
        with Transaction[Blocks](self._session, addition.idempotency_key, None) as changes:
            for key, value in addition.values.items():
                changes.put(self._keys.namespace, key, value, cas=addition.versions.get(key, 0), ttl=addition.ttl_s)

    def _take_from_hour(self, start_ms: int) -> _Addition | None:
        """Remove figures from an hour, and return the write that adds them, or ``None`` if they are too old."""
        age_s = max(self._clock() - start_ms / 1000, 0)
        ttl_s = KEPT_HOURS * HOUR_MS / 1000 - age_s
        if ttl_s < 1:
            del self._hours[start_ms]
            return None

        unwritten = self._hours[start_ms]
        keys = {task: stored.hour_key(start_ms, task) for task in islice(unwritten, _MAX_TASKS_PER_ADDITION)}
        totals, versions = self._read(set(keys.values()))
        taken = {task: unwritten.pop(task) for task in keys}
        if not unwritten:
            del self._hours[start_ms]

        for task, figures in taken.items():
            stored.add_figures(totals[keys[task]], {task: figures}, stored.MAX_TASKS)
        values = {key: stored.encode_hour(tasks) for key, tasks in totals.items()}
        return _Addition({start_ms: taken}, values, versions, ttl_s, self._session.new_key())

    def _read(self, keys: set[str]) -> tuple[dict[str, dict[str, Figures]], dict[str, int]]:
        """Return the figures and versions of some keys of an hour. One listing is faster than a request for each."""
        totals: dict[str, dict[str, Figures]] = {key: {} for key in keys}
        versions = {}
        for entry in self._keys.items(_common_prefix(keys)):
            if entry.key in keys:
                versions[entry.key] = entry.cas
                with suppress(*stored.MALFORMED):
                    totals[entry.key] = stored.decode_hour(entry.value)
        return totals, versions


def _common_prefix(keys: set[str]) -> str:
    prefix = min(keys)
    last = max(keys)  # whatever the first and the last key share, those between them share too
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    return prefix
