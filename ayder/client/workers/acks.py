"""The buffer that batches the acknowledgements of a ``Worker``.

An acknowledgement also waits here for its job's output (``requests/buffered_sends.py``), so that the records of several jobs
share a request too. If that output fails, the job is nacked in its turn.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Protocol

from ayder.client.errors import AyderError
from ayder.client.requests.buffered_sends import Output, growing_pauses
from ayder.client.requests.plans import Event, Plan, Wait
from ayder.client.requests.session import Session
from ayder.client.workers.job_state import Lease
from ayder.client.workers.lease_keeper import LeaseKeeper
from ayder.client.workers.lease_requests import (
    MAX_RECEIPTS,
    note_unknown_outcome,
    report_together,
    send_report,
)

ACK_DELAY_S = 0.05
"""Maximum time, in seconds, for which a ``Worker`` holds an acknowledgement back."""


class FinishedJob(Protocol):
    lease: Lease

    @property
    def output(self) -> Output | None: ...

    def report_lost_output(self) -> Plan[None]: ...


class AckBuffer:
    """The finished jobs that have not been acknowledged yet. Threads may share it.

    A job stays in the buffer from ``add`` until a request with its receipt has succeeded or failed. If the request is cancelled,
    the job remains and its receipt is sent again. Only one such request is in flight at a time, so the acknowledgements arrive
    in the order in which the jobs finished.
    """

    def __init__(self, session: Session, topic: str, path: str, timer: Event) -> None:
        self.is_open = False
        """Whether the worker's ``with`` block is running, and therefore also the timer that flushes this buffer."""
        self.is_timer_set = False
        """Whether the worker has been woken, through ``timer``, to flush this buffer after ``ACK_DELAY_S``."""
        self.failure: AyderError | None = None
        """The first failure that ``Worker.flush`` has not raised yet."""
        self._policy = session.policy
        self._topic = topic
        self._path = path
        self._lease = 0.0
        """The lease duration of the newest job, in seconds, which is also the timeout of a request."""
        self._timer = timer
        self._lock = session.backend.lock()
        self._sent = session.backend.event()
        self._jobs: list[FinishedJob] = []
        """The buffered jobs, oldest first, including those whose acknowledgements are in flight."""
        self._is_sending = False

    def add(self, job: FinishedJob) -> bool:
        """Buffer the acknowledgement of a job. Return ``False`` instead if the buffer is closed."""
        with self._lock:
            if not self.is_open:
                return False
            self._jobs.append(job)
            self._lease = job.lease.renewal.duration
        self._set_timer()
        return True

    def close(self) -> None:
        """Accept no more jobs."""
        with self._lock:
            self.is_open = False

    def flush(self, limit_s: float = math.inf) -> Plan[None]:
        """Acknowledge every job that is buffered now, or give up after ``limit_s`` seconds."""
        newest = self._jobs[-1:]  # a slice, because another thread may empty the list at any moment
        deadline = self._policy.now() + limit_s
        while newest and newest[0] in self._jobs and (left := deadline - self._policy.now()) > 0:
            if self._is_sending:
                yield Wait(self._sent, ACK_DELAY_S)
            else:
                yield from self.send(self._acknowledge, left)

    def send(self, request: Callable[[Sequence[Lease], float], Plan[None]], limit_s: float) -> Plan[None]:
        """Acknowledge the buffered jobs with ``request``, which takes their leases and a timeout.

        Nothing is sent if the buffer is empty or another request is in flight. An error is stored in ``failure``, not raised.
        """
        with self._lock:
            if self._is_sending or not self._jobs:
                return
            self._is_sending = True

        leases: list[Lease] = []
        try:
            leases = [job.lease for job in (yield from self._with_stored_output(self._jobs[:MAX_RECEIPTS], limit_s))]
            if leases:
                error = yield from report_together(leases, request(leases, min(limit_s, self._lease)), "acknowledge", self._topic)
                self.failure = self.failure or error
                del self._jobs[: len(leases)]
        except BaseException:  # cancelled or interrupted: the jobs stay in the buffer
            note_unknown_outcome(leases, "ack")
            self._set_timer()
            raise
        finally:
            self._is_sending = False
            self._sent.set()

    def _acknowledge(self, leases: Sequence[Lease], timeout: float) -> Plan[None]:
        return send_report(self._policy, self._path, "ack", leases, {}, timeout)

    def _with_stored_output(self, jobs: list[FinishedJob], limit_s: float) -> Plan[list[FinishedJob]]:
        """Wait for the output of the oldest jobs. Return those that can be acknowledged now, or nack the first."""
        deadline = self._policy.now() + limit_s
        outputs = [job.output for job in jobs if job.output is not None]
        for output in outputs:
            output.hurry()
        keeper = LeaseKeeper(self._policy, self._path, self._lease, lambda: [job.lease for job in self._jobs.copy()])
        pauses = growing_pauses()
        for output in outputs:
            while output.is_pending:
                if self._policy.now() >= deadline:
                    self._set_timer()
                    return []
                yield from keeper.renew_if_due()
                yield next(pauses)

        stored = list(takewhile(lambda job: job.output is None or job.output.failure is None, jobs))
        if not stored:
            yield from jobs[0].report_lost_output()
            del self._jobs[0]
        return stored

    def _set_timer(self) -> None:
        if not self.is_timer_set:
            self.is_timer_set = True
            self._timer.set()
