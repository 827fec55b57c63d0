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
Until then it repeats the request, and starts none of them (``job_batch.py``).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeVar

from ayder.client.requests.plans import Plan

WORK_S = 0.02
HOLD_S = 0.1
MAX_SPARE = 768
MIN_LEASE_S = 5.0
"""Workers with shorter leases take no spare jobs, because a release could delay the cancellation of a job that is lost."""
MIN_ATTEMPTS = 3
"""A job that has lost one attempt to a kill can then still fail once."""
LEASES_BEFORE_EXPIRY = 2
"""One for the worker that is killed, and as long again for its successor to reach the job."""
_FIRST_JOBS = 10
"""Each epoch begins with this many jobs without spare ones, so that a worker whose jobs often fail seldom has any to release."""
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
    """Estimates how many jobs a slot finishes in ``WORK_S``. Threads share it without a lock, because a lost update does no harm.

    ``lifetime_s`` returns the age at which the worker would discard a job, or 0 if it may take no spare jobs now.
    """

    def __init__(self, lifetime_s: Callable[[], float]) -> None:
        self._lifetime_s = lifetime_s
        self._recent_jobs = 0.0
        """A count of finished jobs, which decays by a factor of e in each ``WORK_S`` that later jobs take."""
        self._jobs_in_epoch = 0
        self._interruptions = 0

    @property
    def epoch(self) -> int:
        return self._interruptions + QueueStops.count

    def interrupt(self) -> None:
        """Begin an epoch, in which the number of spare jobs grows from 0 again."""
        self._interruptions += 1
        self._recent_jobs = 0.0
        self._jobs_in_epoch = 0

    def note_job(self, seconds: float) -> None:
        self._recent_jobs = self._recent_jobs * math.exp(-seconds / WORK_S) + 1
        self._jobs_in_epoch += 1

    def parameters(self, free_slots: int) -> dict[str, object]:
        """Return the query parameters that ask for spare jobs, and that let the node lease a job as it is written."""
        lifetime_s = self._lifetime_s()
        if not lifetime_s:
            return {}
        parameters: dict[str, object] = {"expires_ms": math.ceil(min(lifetime_s, _MAX_EXPIRES_S) * 1000)}
        jobs_in_work_s = int(self._recent_jobs - 0.5)  # the newest job has not decayed yet
        spare = min((jobs_in_work_s - 1) * free_slots, MAX_SPARE)
        if spare > 0 and self._jobs_in_epoch >= _FIRST_JOBS:
            low_bits = max(0, spare.bit_length() - 3)
            parameters["spare"] = spare >> low_bits << low_bits  # so that the node's cache of parsed queries sees few values
        return parameters
