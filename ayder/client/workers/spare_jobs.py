"""Decides how many *spare* jobs a worker asks for: jobs that wait in a slot's batch until that slot is free.

A request costs far more than a quick job. A slot therefore asks for as many jobs as it will probably finish in ``WORK_S``. The
node grants them only if a kill of this worker could not make any of them dead or expired. The slot *holds* the jobs that it has
finished, and passes them to ``waiting_jobs.py`` together, so that they share one flush of the producers and one acknowledgement.

The slot does that when its batch is empty. It does it earlier, and releases the jobs that it has not started, in these cases:

* ``HOLD_S`` has passed, even if a handler is still running.
* A new *epoch* has begun, because this process has paused or held a queue, or because a job of any slot needs a report of its
  own. Usually that job has failed or was released.
* The worker is stopping.

A slot receives again only after the node has responded to that release, so that the released jobs keep their order.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeVar

from ayder.client.requests.plans import Plan

WORK_S = 0.02
HOLD_S = 0.1
MAX_SPARE = 256
MIN_LEASE_S = 5.0
"""Workers with shorter leases take no spare jobs, because a release could delay the renewal of a running job for too long."""
MIN_ATTEMPTS = 3
"""A job that has lost one attempt to a kill can then still fail once."""
_JOBS_IN_MEAN = 16
_LONGEST_JOB_S = 10.0
_MAX_EXPIRES_S = 366 * 86_400

T = TypeVar("T")


class QueueStops:
    """Counts this process's requests that pause or hold a queue. A handler may send them with any client."""

    count = 0


def stopping_queue(request: Plan[T]) -> Plan[T]:
    """Send such a request. It counts only once it has ended, because until then a receive may still get spare jobs."""
    try:
        return (yield from request)
    finally:
        QueueStops.count += 1


class Lookahead:
    """Estimates the duration of one worker's jobs. Threads share it without a lock, because a lost update does no harm.

    ``lifetime_s`` returns the age at which the worker would discard a job, or 0 if it may take no spare jobs now.
    """

    def __init__(self, lifetime_s: Callable[[], float]) -> None:
        self._lifetime_s = lifetime_s
        self._mean_s = WORK_S
        self._interruptions = 0

    @property
    def epoch(self) -> int:
        return self._interruptions + QueueStops.count

    def interrupt(self) -> None:
        """Begin an epoch, in which the number of spare jobs grows from 0 again."""
        self._interruptions += 1
        self._mean_s = max(self._mean_s, WORK_S)

    def note_job(self, seconds: float) -> None:
        self._mean_s += (min(seconds, _LONGEST_JOB_S) - self._mean_s) / _JOBS_IN_MEAN

    def parameters(self, free_slots: int) -> dict[str, object]:
        """Return the query parameters that ask for spare jobs, if any."""
        for_each_slot = int(WORK_S / max(self._mean_s, 1e-6)) - 1
        spare = min(for_each_slot * free_slots, MAX_SPARE)
        if spare <= 0 or not (lifetime_s := self._lifetime_s()):
            return {}
        return {
            "spare": 1 << (spare.bit_length() - 1),  # a power of two, so that the node's cache of parsed queries stays small
            "expires_ms": math.ceil(lifetime_s * 1000) if lifetime_s <= _MAX_EXPIRES_S else None,
        }
