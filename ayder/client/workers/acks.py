"""The buffer that batches the acknowledgements of finished jobs, for a ``Worker`` and for ``waiting_jobs.py``.

An acknowledgement also waits here for its job's output (``requests/buffered_sends.py``), so that the records of several jobs
share a request too. If that output fails, the job is nacked in its turn.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import Any, Protocol

from ayder.client.errors import AyderError, Conflict, Refused
from ayder.client.records import as_bytes
from ayder.client.requests.buffered_sends import Output, growing_pauses
from ayder.client.requests.plans import Event, Plan, Reply, Wait
from ayder.client.requests.retry_policy import RATE_LIMITED, Call, json_of
from ayder.client.requests.session import Session
from ayder.client.workers.lease_requests import MAX_RECEIPTS, Lease, Messages, OnUnknown, renew_if_due

ACK_DELAY_S = 0.05
"""Maximum time, in seconds, for which a ``Worker`` holds an acknowledgement back."""

logger = logging.getLogger("ayder.client")


class FinishedJob(Lease, Protocol):
    lost: bool
    is_settled: bool
    expected_rejections: frozenset[str]

    @property
    def output(self) -> Output | None: ...

    def note_unknown_outcome(self, endpoint: str) -> None: ...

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

    def add(self, job: FinishedJob, lease: float) -> bool:
        """Buffer the acknowledgement of a job leased for ``lease`` seconds. Return ``False`` instead if the buffer is closed."""
        with self._lock:
            if not self.is_open:
                return False
            self._jobs.append(job)
            self._lease = lease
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
                yield from self.send("ack", "receipts", {}, left)

    def send(
        self,
        endpoint: str,
        field: str,
        parameters: Mapping[str, object],
        limit_s: float,
        on_response: Callable[[Mapping[str, Any]], None] | None = None,
        on_unknown: OnUnknown = None,
    ) -> Plan[Messages]:
        """Acknowledge the buffered jobs with a request to ``endpoint``, and return any new records in the response.

        ``endpoint`` is ``ack``, or ``receive`` to fetch new records as well. The receipts go in the body field ``field``.
        ``on_response`` is called with a successful response, and ``on_unknown`` after an attempt with an unknown outcome.

        Nothing is sent if the buffer is empty or another request is in flight. An error is stored in ``failure``, not raised.
        """
        with self._lock:
            if self._is_sending or not self._jobs:
                return []
            jobs = self._next_jobs()
            self._is_sending = True

        def note_unknown_outcome() -> None:
            for job in jobs:
                job.note_unknown_outcome("ack")
            if on_unknown is not None:
                on_unknown()

        messages: Messages = []
        try:
            jobs = yield from self._with_stored_output(jobs, limit_s)
        except BaseException:
            self._set_timer()
            self._end_sending()
            raise
        if not jobs:
            self._end_sending()
            return []
        try:
            try:
                response = yield from self._post(
                    jobs, endpoint, field, parameters, min(limit_s, self._lease), note_unknown_outcome
                )
                messages = response.get("messages", [])
                if on_response is not None:
                    on_response(response)
            except AyderError as error:
                if "refused" in error.details:
                    self._note_outcomes(jobs, error.details["refused"])
                elif endpoint == "receive" and (isinstance(error, Refused) or error.code == RATE_LIMITED):
                    return []  # the node may have rejected only the receive, so keep the jobs for a later request
                else:
                    self._report(jobs, error)
            with self._lock:
                del self._jobs[: len(jobs)]
        except BaseException:  # cancelled or interrupted: the jobs stay in the buffer
            note_unknown_outcome()
            self._set_timer()
            raise
        finally:
            self._end_sending()
        return messages

    def _next_jobs(self) -> list[FinishedJob]:
        """Return the oldest jobs, as many as fit in one request."""
        return self._jobs[:MAX_RECEIPTS]

    def _post(
        self,
        jobs: Sequence[FinishedJob],
        endpoint: str,
        field: str,
        parameters: Mapping[str, object],
        timeout: float,
        on_unknown: OnUnknown,
    ) -> Plan[Mapping[str, Any]]:
        """Send the request that acknowledges ``jobs``, mark them as settled, and return the response."""
        body = as_bytes({field: [job.receipt for job in jobs]})
        request = Call("POST", f"{self._path}/{endpoint}", _ack_result, parameters, body, timeout=timeout, is_urgent=True)
        request.on_unknown = on_unknown
        request.first_silence_s = timeout / 2
        request.restarts_timeout = True
        request.final_codes = (RATE_LIMITED,) if endpoint == "receive" else ()
        response, rejections = yield from self._policy.execute(request)
        self._note_outcomes(jobs, rejections)
        return response

    def _end_sending(self) -> None:
        self._is_sending = False
        self._sent.set()

    def _with_stored_output(self, jobs: list[FinishedJob], limit_s: float) -> Plan[list[FinishedJob]]:
        """Wait for the output of the oldest jobs. Return those that can be acknowledged now, or nack the first."""
        deadline = self._policy.now() + limit_s
        outputs = [job.output for job in jobs if job.output is not None]
        for output in outputs:
            output.hurry()
        pauses = growing_pauses()
        for output in outputs:
            while output.is_pending:
                if self._policy.now() >= deadline:
                    self._set_timer()
                    return []
                yield from renew_if_due(self._policy, self._path, self._jobs[:MAX_RECEIPTS])
                yield next(pauses)

        stored = list(takewhile(lambda job: job.output is None or job.output.failure is None, jobs))
        if not stored:
            yield from jobs[0].report_lost_output()
            with self._lock:
                del self._jobs[0]
        return stored

    def _set_timer(self) -> None:
        if not self.is_timer_set:
            self.is_timer_set = True
            self._timer.set()

    def _note_outcomes(self, jobs: Sequence[FinishedJob], rejections: Messages) -> None:
        """Settle the jobs, and report those whose receipts were rejected, unless an earlier attempt had acknowledged them."""
        for job in jobs:
            job.is_settled = True
        if not rejections:
            return
        expected = {(job.receipt, reason) for job in jobs for reason in job.expected_rejections}
        lost = {entry["receipt"]: entry for entry in rejections if (entry["receipt"], entry["reason"]) not in expected}
        if lost:
            reasons = ", ".join(sorted({entry["reason"] for entry in lost.values()}))
            text = f"the lease was lost ({reasons}), so another worker may process the record too"
            error = Conflict(text, code="lease_lost", details={"refused": list(lost.values())})
            self._report([job for job in jobs if job.receipt in lost], error)

    def _report(self, jobs: Sequence[FinishedJob], error: AyderError) -> None:
        self.failure = self.failure or error
        for job in jobs:
            job.lost = True
        logger.warning("cannot acknowledge %d record(s) of topic %s: %s", len(jobs), self._topic, error)


def _ack_result(reply: Reply) -> tuple[Mapping[str, Any], Messages]:
    """Parse the response to an acknowledgement into its fields and the rejected receipts."""
    fields = json_of(reply)
    rejections = list(fields["refused"])
    return fields, rejections
