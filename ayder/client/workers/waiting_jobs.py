"""The jobs of ``Queue.run`` whose handlers have returned, and which have left their slots before their acknowledgement.

Such a job *waits* here, still leased, while its slot goes on. One background plan, which runs while there are any, renews their
leases. It acknowledges the jobs whose output is stored in one request (``acks.py``), and fails those whose output is lost.

The finished jobs of a batch with spare jobs (``spare_jobs.py``) always come here. Any other job comes only while its output is
in a producer's buffer, so that the records of several jobs share a request. It waits in its slot instead in these cases:

* It is not on its first attempt of at least ``MIN_ATTEMPTS``. A kill costs every leased job an attempt.
* It could expire within two leases: as a task, or because the queue's oldest job is that close to the topic's time limit.
* The settings of the queue or the topic are unknown.
* Its queue is ordered by partition, where later jobs must not run before its outcome is known.
* ``MAX_WAITING_JOBS`` are waiting already.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic

from ayder.client.errors import AyderError
from ayder.client.requests.buffered_sends import Output, growing_pauses
from ayder.client.requests.plans import Event, Pause, Plan
from ayder.client.requests.session import Session
from ayder.client.workers.acks import AckBuffer
from ayder.client.workers.background_plan import BackgroundPlan, StartPlan
from ayder.client.workers.job_batch import RELEASE_S
from ayder.client.workers.job_source import J
from ayder.client.workers.lease_requests import before_pauses, renew_if_due, send_receipts
from ayder.client.workers.receiver import Receiver
from ayder.client.workers.spare_jobs import LEASES_BEFORE_EXPIRY, MIN_ATTEMPTS

MAX_WAITING_JOBS = 1000
MAX_LINGER_S = 0.1
"""Maximum time, in seconds, for which a producer's ``linger`` delays a job's acknowledgement."""
SETTINGS_MAX_AGE_S = 5.0
_HEAD_START_S = 0.002
"""Lets a slot's next receive reach the log before the acknowledgement, which the slot does not wait for."""

logger = logging.getLogger("ayder.client")


@dataclass(slots=True)
class _Waiting:
    output: Output
    hurry_at: float


class WaitingJobs(Generic[J]):
    """Threads share this object.

    ``new_acks`` returns the buffer for a shared acknowledgement, and ``report`` ends a job, sending its outcome if that is still
    needed. ``on_error`` gets an exception of the background plan, and ``ended`` is set after that plan.
    """

    def __init__(
        self,
        session: Session,
        receiver: Receiver[J],
        new_acks: Callable[[], AckBuffer],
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
        self._new_acks = new_acks
        self._report = report
        self._is_grace_over = is_grace_over
        self._on_error = on_error
        self._ended = ended
        self._lock = session.backend.lock()
        self._jobs: dict[J, _Waiting] = {}
        self._max_attempts = 0.0
        self._safe_until = -math.inf
        """When the topic's time limit comes too close to the queue's oldest job."""
        self._settings_expire_at = -math.inf

    @property
    def is_full(self) -> bool:
        return len(self._jobs) >= MAX_WAITING_JOBS

    def offer(self, job: J, output: Output) -> Plan[bool]:
        """Take over a job from its slot if it may wait here, and return whether it does."""
        if job.partitions is not None or job.attempt > 1:
            return False
        if self._now() >= self._settings_expire_at:
            yield from self._ask_for_settings(job)
        if job.attempt_limit(self._max_attempts) < MIN_ATTEMPTS or self._now() >= self._safe_until:
            return False

        with self._lock:
            if self.is_full or not self._ensure_running():
                return False
            job.leave_slot()
            self._jobs[job] = _Waiting(output, self._now() + MAX_LINGER_S)
            self._receiver.has_waiting_jobs = True
        return True

    def take_over(self, held: Mapping[J, Output], *, in_background: bool = True) -> Plan[None]:
        """Flush the output of a slot's held jobs, and report them. The caller does so if no background plan can."""
        for output in held.values():
            if output.is_pending:
                output.hurry()
        jobs = {job: _Waiting(output, math.inf) for job, output in held.items()}
        with self._lock:
            if in_background and self._ensure_running():
                self._jobs.update(jobs)
                self._receiver.has_waiting_jobs = True
                return
        yield from self._run(jobs)

    def interrupted(self, _error: BaseException) -> Plan[None]:
        """Continue the background plan after a cancellation, as when asyncio shuts down."""
        if self.background is not None and not self.background.is_abandoned:
            yield from self._run(self._jobs)

    def _ask_for_settings(self, job: J) -> Plan[None]:
        asked_at = self._now()
        self._settings_expire_at = asked_at + SETTINGS_MAX_AGE_S
        timeout = min(1.0, job.renewal.timeout / 4)
        with suppress(AyderError):
            settings = yield from self._receiver.settings(timeout)
            time_limit_s = yield from self._receiver.time_limit_s(timeout)
            # A job's own timestamp may be its producer's, whereas retention goes by the time of storage.
            oldest_s = (settings["oldest_ms"] or 0) / 1000
            self._safe_until = asked_at + time_limit_s - oldest_s - LEASES_BEFORE_EXPIRY * self._receiver.lease
            self._max_attempts = settings["max_attempts"] or math.inf

    def _ensure_running(self) -> bool:
        if self.start is None:
            return False
        if self.background is None:
            background = BackgroundPlan("ayder waiting jobs", self._run(self._jobs), self._abandon_jobs, self._ended)
            try:
                self.start(background)
            except RuntimeError as error:  # the system's limit on threads is reached
                self._receiver.thread_shortage.note_refusal(error)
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

    def _run(self, jobs: dict[J, _Waiting]) -> Plan[None]:
        """Report ``jobs`` and remove them, until there are none."""
        yield Pause(_HEAD_START_S)
        pauses = growing_pauses()
        while current := self._copy_or_end(jobs):
            finished = [job for job, waiting in current.items() if not waiting.output.is_pending]
            if finished:
                yield from self._report_all(jobs, finished)
                pauses = growing_pauses()
            elif self._is_grace_over():
                yield from self._release(jobs, list(current))
            else:
                self._hurry_overdue(current)
                yield from self._renew(jobs)
                yield next(pauses)

    def _copy_or_end(self, jobs: dict[J, _Waiting]) -> dict[J, _Waiting]:
        with self._lock:
            if not jobs and jobs is self._jobs:
                self._note_end()
            return jobs.copy()

    def _hurry_overdue(self, jobs: dict[J, _Waiting]) -> None:
        now = self._now()
        for waiting in jobs.values():
            if waiting.hurry_at <= now:
                waiting.hurry_at = math.inf
                waiting.output.hurry()

    def _renew(self, jobs: dict[J, _Waiting]) -> Plan[None]:
        return renew_if_due(self._session.policy, self._receiver.path, [job for job in jobs.copy() if not job.is_settled])

    def _report_all(self, jobs: dict[J, _Waiting], finished: list[J]) -> Plan[None]:
        """Report the ``finished`` ones of ``jobs``. After the shared acknowledgement, most have nothing more to send."""
        yield from self._renew(jobs)
        acks = self._new_acks()
        acks.is_open = True
        for job in finished:
            if job.can_share_ack and jobs[job].output.failure is None:
                acks.add(job, job.renewal.duration)
        yield from acks.flush()

        for job in finished:
            failure = jobs[job].output.failure
            if job.is_settled:
                yield from self._report(job, failure)
            else:
                if job.renewal.due_in == 0:  # the earlier reports were slow
                    yield from self._renew(jobs)
                yield from before_pauses(self._report(job, failure), lambda _seconds: self._renew(jobs))
            del jobs[job]

    def _release(self, jobs: dict[J, _Waiting], pending: list[J]) -> Plan[None]:
        logger.warning("%d job(s) are released, because the worker is stopping and their output is not stored yet", len(pending))
        receipts = [job.receipt for job in pending]
        try:
            yield from send_receipts(self._session.policy, self._receiver.path, None, "release", receipts, {}, RELEASE_S)
        except AyderError as error:
            logger.warning("cannot release %d job(s), so their leases will expire: %s", len(pending), error)
        for job in pending:
            job.release()
            job.is_settled = True  # so that ``end`` sends nothing
            yield from job.end(None)
            del jobs[job]
