"""The jobs of ``Queue.run`` whose handlers have returned, but whose output is still in a producer's buffer.

Such a job *waits* here, still leased, while its slot goes on, so that the records of several jobs share a request. One background
plan, which runs while there are any, renews their leases and reports each job once its output is stored or has failed.

A job waits in its slot instead, as if its handler were still running, in these cases:

* It has fewer than ``SPARE_ATTEMPTS`` left, or the queue's settings are unknown. A kill costs every leased job an attempt.
* Its queue is ordered by partition, where later jobs must not run before its outcome is known.
* ``MAX_WAITING_JOBS`` are waiting already.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic

from ayder.client.errors import AyderError
from ayder.client.requests.buffered_sends import Output, growing_pauses
from ayder.client.requests.plans import Event, Plan
from ayder.client.requests.session import Session
from ayder.client.workers.acks import AckBuffer
from ayder.client.workers.background_plan import BackgroundPlan, StartPlan
from ayder.client.workers.job_batch import RELEASE_S
from ayder.client.workers.job_source import J
from ayder.client.workers.lease_requests import renew_if_due, send_receipts
from ayder.client.workers.receiver import Receiver

MAX_WAITING_JOBS = 1000
SPARE_ATTEMPTS = 2
"""After a kill, a job that was waiting can still fail once without becoming a dead letter."""
MAX_LINGER_S = 0.1
"""Maximum time, in seconds, for which a producer's ``linger`` delays a job's acknowledgement."""
SETTINGS_MAX_AGE_S = 5.0

logger = logging.getLogger("ayder.client")


@dataclass(slots=True)
class _Waiting:
    output: Output
    hurry_at: float


class WaitingJobs(Generic[J]):
    """Threads share this object.

    ``report`` sends a job's outcome. ``on_error`` gets an exception of the background plan, and ``ended`` is set after that plan.
    """

    def __init__(
        self,
        session: Session,
        receiver: Receiver[J],
        report: Callable[[J, Exception | None], Plan[None]],
        is_grace_over: Callable[[], bool],
        on_error: Callable[[BaseException], None],
        ended: Event,
    ) -> None:
        self.start: StartPlan | None = None
        """Set by the backend to run a plan in a new thread or task."""
        self.background: BackgroundPlan | None = None
        """The plan, from before the first job is added until after the last has been reported."""
        self._session = session
        self._now = session.policy.now
        self._receiver = receiver
        self._report = report
        self._is_grace_over = is_grace_over
        self._on_error = on_error
        self._ended = ended
        self._lock = session.backend.lock()
        self._jobs: dict[J, _Waiting] = {}
        self._acks = AckBuffer(session, receiver.topic, receiver.path, session.backend.event())
        self._acks.is_open = True
        self._max_attempts = 0.0
        self._settings_expire_at = -math.inf

    def offer(self, job: J, output: Output) -> Plan[bool]:
        """Take over a job from its slot if it may wait here, and return whether it does."""
        if job.partitions is not None or self.start is None:
            return False
        if self._now() >= self._settings_expire_at:
            yield from self._ask_for_max_attempts(job)
        if job.attempt + SPARE_ATTEMPTS > job.attempt_limit(self._max_attempts):
            return False

        with self._lock:
            if len(self._jobs) >= MAX_WAITING_JOBS or not self._ensure_running(self.start):
                return False
            job.leave_slot(self._acks)
            self._jobs[job] = _Waiting(output, self._now() + MAX_LINGER_S)
            self._receiver.has_waiting_jobs = True
        return True

    def _ask_for_max_attempts(self, job: J) -> Plan[None]:
        self._settings_expire_at = self._now() + SETTINGS_MAX_AGE_S
        with suppress(AyderError):
            settings = yield from self._receiver.settings(min(1.0, job.renewal.timeout / 4))
            self._max_attempts = settings["max_attempts"] or math.inf

    def _ensure_running(self, start: StartPlan) -> bool:
        if self.background is None:
            background = BackgroundPlan("ayder waiting jobs", self._run(), self._abandon_jobs, self._ended)
            try:
                start(background)
            except RuntimeError:  # the system's limit on threads is reached
                return False
            self.background = background
        return True

    def _abandon_jobs(self, error: BaseException) -> None:
        """Leave the leases to expire, because the plan has failed or was cancelled."""
        with self._lock:
            self._jobs.clear()
            self._note_end()
        self._on_error(error)

    def _note_end(self) -> None:
        self.background = None
        self._receiver.note_no_waiting_jobs()

    def _run(self) -> Plan[None]:
        pauses = growing_pauses()
        while jobs := self._jobs_or_end():
            finished = [job for job, waiting in jobs.items() if not waiting.output.is_pending]
            if finished:
                yield from self._report_all(finished)
                pauses = growing_pauses()
            elif self._is_grace_over():
                yield from self._release(list(jobs))
            else:
                self._hurry_overdue(jobs)
                yield from self._renew()
                yield next(pauses)

    def _jobs_or_end(self) -> dict[J, _Waiting]:
        with self._lock:
            if not self._jobs:
                self._note_end()
            return self._jobs.copy()

    def _hurry_overdue(self, jobs: dict[J, _Waiting]) -> None:
        now = self._now()
        for waiting in jobs.values():
            if waiting.hurry_at <= now:
                waiting.hurry_at = math.inf
                waiting.output.hurry()

    def _renew(self) -> Plan[None]:
        return renew_if_due(self._session.policy, self._receiver.path, list(self._jobs.copy()))

    def _report_all(self, jobs: list[J]) -> Plan[None]:
        """Report jobs. Their plain acknowledgements share a request."""
        yield from self._renew()
        for job in jobs:
            if job.renewal.due_in == 0:  # the earlier reports were slow
                yield from self._renew()
            yield from self._report(job, self._jobs[job].output.failure)
            del self._jobs[job]
        yield from self._acks.flush()

    def _release(self, jobs: list[J]) -> Plan[None]:
        logger.warning("%d job(s) are released, because the worker is stopping and their output is not stored yet", len(jobs))
        receipts = [job.receipt for job in jobs]
        try:
            yield from send_receipts(self._session.policy, self._receiver.path, None, "release", receipts, {}, RELEASE_S)
        except AyderError as error:
            logger.warning("cannot release %d job(s), so their leases will expire: %s", len(jobs), error)
        for job in jobs:
            job.release()
            job.is_settled = True  # so that ``end`` sends nothing
            yield from job.end(None)
            del self._jobs[job]
