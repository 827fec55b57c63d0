"""The worker's side of a ``Job``: it stores the outcome that the handler requests, and reports it.

When a handler or ``with`` block ends, the job reports the first of these outcomes that applies:

* nothing, if its state is final (``workers/job_state.py``), because its lease is lost or a transaction has acknowledged it.
  A renewal that only timed out does not lose the lease, unless the handler was cancelled for it or has read ``Job.lost``;
* *dead-letter*, after ``Job.dead_letter``;
* *release*, which does not count as an attempt, after ``Job.release``, Ctrl-C or an orderly exit;
* *nack*, which counts as a failed attempt, after any other exception or ``Job.retry``.
  If ``retry`` was given a delay, it applies whatever exception follows;
* *ack* otherwise. A ``Worker`` buffers it (``workers/acks.py``), and an open transaction that includes the job sends it instead.

An ack or a dead letter first waits for the job's *output*, the records that the handler has given to producers. If they cannot
be stored, the ack becomes a nack.
"""

from __future__ import annotations

import logging
import math
import sys
import warnings
import weakref
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from ayder.client import tracing
from ayder.client.errors import AyderError, Invalid, NotFound
from ayder.client.records import Record, seconds_of
from ayder.client.requests.background import BackgroundContext
from ayder.client.requests.buffered_sends import Sends, current_call, growing_pauses
from ayder.client.requests.plans import Plan, Wait
from ayder.client.requests.session import Session
from ayder.client.workers.acks import AckBuffer
from ayder.client.workers.failures import (
    CAUSE_DISK_FULL,
    CAUSE_OTHER,
    ChildFailure,
    describe,
    describe_with_frames,
    failure_cause,
    is_shutdown,
    shown,
)
from ayder.client.workers.job_batch import JobBatch
from ayder.client.workers.job_state import JobEvent, JobState, Lease, refusal_reason
from ayder.client.workers.lease_keeper import LeaseKeeper
from ayder.client.workers.lease_requests import nack_fields, send_report

MAX_RETRY_DELAY = timedelta(days=366)

logger = logging.getLogger("ayder.client")


class JobOutcome(NamedTuple):
    """A request that ends an attempt."""

    endpoint: str
    fields: Mapping[str, object]
    cause: str = ""
    """What a nack or a dead letter states in the header ``Ayder-Failure-Cause``, if anything."""


ACK = JobOutcome("ack", {})


class WorkerJob(BackgroundContext[Any]):
    """A record that has started. ``Job`` describes the members that it passes on to the application."""

    # These rarely change, so they have class defaults. CPython makes objects with 30 or more attributes larger and slower.
    outcome = ACK
    """What the handler has asked for. An exception may still change what is reported."""
    failure: AyderError | None = None
    output: Sends | None = None
    """What the ``with`` block has given to producers."""
    is_managed = False
    """Whether a pool reports the job's outcome, so that it must have no ``with`` block."""
    has_outlived_attempt = False
    """Whether the handler still ran when the attempt was reported, as a thread does after its timeout."""
    task_name = ""
    result_id = ""
    tenant: str | None = None
    is_eager = False
    is_in_shared_loop = False
    """Whether the task's thread has passed a coroutine to the event loop, and can therefore cancel it."""
    on_dropped: weakref.finalize[Any, Any] | None = None
    """From when a loop gets the job until it enters the block: releases the record if the loop ends meanwhile."""
    _reports_frames = False
    _logged_error: AyderError | None = None
    _span: tracing.ProcessSpan | None = None

    def __init__(
        self,
        session: Session,
        queue: Any,
        lease: Lease,
        record: Record,
        attempt: int,
        acks: AckBuffer | None = None,
        batch: JobBatch | None = None,
    ) -> None:
        super().__init__(session)
        self.queue = queue
        self.lease = lease
        self.record = record
        self.attempt = attempt
        self.partitions = None if batch is None else batch.partitions
        self._acks = acks
        """The buffered acknowledgements of the ``Worker`` that received this job, if any."""
        self._batch = batch
        """The prefetched records that follow this job."""
        lease.wakeup = self.wakeup

    def __del__(self) -> None:
        """Warn if ``with job:`` was forgotten. Such a loop seems to work, but every record is redelivered later."""
        if self.on_dropped is not None:
            text = (
                f"a record of topic {self.record.topic!r} was not acknowledged and will be redelivered: write `with job:` "
                "around the work"
            )
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    @property
    def value(self) -> bytes:
        return self.record.value

    @property
    def key(self) -> bytes:
        return self.record.key

    @property
    def log_name(self) -> str:
        place = f"job {self.record.partition}:{self.record.offset} of topic {self.record.topic}"
        return f"{shown(self.task_name)} ({place})" if self.task_name else place

    @property
    def lost(self) -> bool:
        if self.lease.is_overdue:
            self.lease.apply(JobEvent.DISTRUST)
        return self.lease.state is JobState.LOST or self.has_outlived_attempt

    # -- the requested outcome ---------------------------------------------------------------------------------------
    def request(self, outcome: JobOutcome) -> None:
        self.outcome = outcome

    def retry(self, after: float | timedelta | None = None, reason: str = "") -> None:
        self.request(_failure("nack", after, reason))

    def dead_letter(self, reason: str = "") -> None:
        self.request(_failure("dead-letter", None, reason))

    def release(self, after: float | timedelta = 0) -> None:
        seconds = _delay_seconds(after)
        self.request(JobOutcome("release", nack_fields(seconds, "")))

    @property
    def is_returned(self) -> bool:
        """Whether ``retry``, ``release`` or ``dead_letter`` has been called."""
        return self.outcome is not ACK

    @property
    def is_dead(self) -> bool:
        return self.outcome.endpoint == "dead-letter"

    @property
    def given_reason(self) -> str:
        """The reason that ``retry`` or ``dead_letter`` was called with."""
        return str(self.outcome.fields.get("reason", ""))

    def endpoint_after(self, error: BaseException | None) -> str:
        """Return where the job is reported, given the exception of its handler, if any."""
        endpoint, fields, _ = self.outcome
        if error is None or endpoint in ("dead-letter", "release"):
            return endpoint
        return "release" if is_shutdown(error) and "delay_ms" not in fields else "nack"

    def _outcome_after(self, error: BaseException | None) -> JobOutcome:
        endpoint = self.endpoint_after(error)
        _, asked, cause = self.outcome
        if endpoint == "release":
            return JobOutcome(endpoint, asked if asked.get("delay_ms") else {})
        if error is not None and cause != CAUSE_DISK_FULL:
            cause = failure_cause(error)
        if endpoint == "dead-letter":  # a delay applies only if the queue has no dead-letter topic
            return JobOutcome(endpoint, {name: asked[name] for name in asked if name != "delay_ms"}, cause)
        if error is None:
            return self.outcome
        delay = None if isinstance(error, Exception) else 0  # a cancelled job is redelivered without the queue's backoff
        reason = describe_with_frames(error) if self._reports_frames else describe(error)
        return JobOutcome(endpoint, {**nack_fields(delay, reason), **(asked if "delay_ms" in asked else {})}, cause)

    # -- in a pool ---------------------------------------------------------------------------------------------------
    def hand_to_pool(self, *, reports_frames: bool) -> None:
        """``reports_frames`` says whether the reason for an exception includes the handler's frames."""
        self.is_managed = True
        self._reports_frames = reports_frames
        self._start_span()

    @property
    def can_share_ack(self) -> bool:
        """Whether all that is left to send is an acknowledgement, which may wait for those of other jobs."""
        return self.outcome is ACK and self.lease.state is JobState.STORING

    def attempt_limit(self, of_queue: float) -> float:
        """Return how many attempts this job has in all, given the queue's limit."""
        return of_queue

    def leave_slot(self) -> None:
        """Let the job's slot go on to other records before the job is reported."""
        self._batch = None
        if self._span is not None:
            self._span.detach()

    def check_lease(self) -> Plan[bool]:
        """While the handler runs, log a renewal that has newly failed, and return whether it has lost the job.

        Async code does not wait for an overdue renewal, so that it has a third of the lease for its cleanup.
        """
        yield from ()  # makes this method a generator
        error = self.lease.error
        if error is None or error is self._logged_error:
            return False
        self._logged_error = error
        self._warn("renew the lease on", error)
        if self.backend.is_async and not self.stopping:
            self.lease.apply(JobEvent.DISTRUST)
        return self.lease.state is JobState.LOST

    # -- in the application's loop -----------------------------------------------------------------------------------
    def mark_entered(self) -> None:
        """Note that a block or a transaction has taken the job."""
        if self.on_dropped is not None:
            self.on_dropped.detach()
            self.on_dropped = None

    def begin(self) -> Plan[None]:
        if self.is_managed:
            raise RuntimeError("run() acknowledges the job when the handler returns: remove `with job:`")
        self.mark_entered()
        self._start_span()
        self.output = Sends(current_call())
        self.output.open()
        yield from ()  # makes this method a generator

    def work(self) -> Plan[bool]:
        keeper = self.new_keeper()
        while True:
            yield Wait(self.wakeup, keeper.due_in)
            if self.stopping:
                return False
            yield from keeper.renew_if_due()
            if (yield from self.check_lease()):
                return True

    def _idle_s(self) -> float:
        return self.lease.renewal.due_in

    def new_keeper(self) -> LeaseKeeper:
        """Return a keeper of this lease, and those of the prefetched records."""

        def leases() -> list[Lease]:
            return [self.lease, *(self._batch.leases() if self._batch else ())]

        return LeaseKeeper(self._session.policy, self.queue.path, self.lease.renewal.duration, leases)

    # -- in a transaction --------------------------------------------------------------------------------------------
    def join_transaction(self) -> None:
        self.mark_entered()  # the job now needs no ``with`` block of its own
        self.lease.apply(JobEvent.BEGIN)

    def prepare_transaction(self) -> Plan[None]:
        """Send the buffered acknowledgements before a transaction acknowledges this job, as an ordered queue requires."""
        self.lease.apply(JobEvent.BEGIN)  # again, if an earlier block of this transaction has failed
        if self._acks is not None:
            yield from self._acks.flush(self.at_most(self.lease.renewal.duration))

    # -- the report --------------------------------------------------------------------------------------------------
    def note_end_of_handler(self, error: BaseException | None) -> None:
        """Only a job that will not run again has to wait for its output."""
        will_run_again = error is not None or self.outcome.endpoint in ("nack", "release")
        self.lease.apply(JobEvent.REPORT if will_run_again else JobEvent.RETURN)

    def end(self, error: BaseException | None) -> Plan[None]:
        lease = self.lease
        if self.output is not None:
            self.output.close_block(self.backend)
        try:
            if not lease.is_final:
                self.note_end_of_handler(error)
                if lease.state is not JobState.REPORTING:
                    yield from self._finish_output()
                yield from self._report(error)
        finally:
            self._end_span(error)
        if not self._batch:
            return
        # An exception will probably end the loop. After a lost lease, the later records would break the queue's order.
        if error is not None or lease.state is JobState.LOST:
            yield from self._batch.release(self.at_most(lease.renewal.duration / 3))
        elif self.is_returned:
            self._batch.check_before_next()

    def report_lost_output(self) -> Plan[None]:
        """Nack a job whose acknowledgement is in a ``Worker``'s buffer, because its output has failed."""
        self._acks = None
        yield from self._finish_output()
        yield from self._report(None)
        if self._batch:
            self._batch.check_before_next()

    def _finish_output(self) -> Plan[None]:
        """Wait for the output of a block that has succeeded, unless the worker's buffer will do so."""
        output = self.output
        if output is None:
            return
        if output.is_pending:
            if self.can_share_ack and self._acks is not None and self._acks.is_open:
                return
            yield from self._wait_for_output(output)
        if (failure := output.failure) is not None:
            text = "%s failed in attempt %d, because its output is not stored: %s"
            logger.error(text, self.log_name, self.attempt, failure)
            if self.outcome is ACK:
                self.request(JobOutcome("nack", nack_fields(None, describe(failure)), failure_cause(failure)))

    def _wait_for_output(self, output: Sends) -> Plan[None]:
        output.hurry()
        deadline = self._session.policy.now() + self.at_most(math.inf) / 2  # a release needs the rest
        keeper = self.new_keeper()
        pauses = growing_pauses()
        while output.is_pending:
            if self._session.policy.now() >= deadline:  # the end of the block was cancelled
                self.release()
                return
            yield from keeper.renew_if_due()
            yield next(pauses)

    def _report(self, error: BaseException | None) -> Plan[None]:
        """Send the job's outcome to a node, given the exception of its handler, if any."""
        lease = self.lease
        outcome = self._outcome_after(error)
        if outcome is ACK and (lease.state is JobState.IN_TRANSACTION or (self._acks is not None and self._acks.add(self))):
            return  # a transaction or the worker's buffer will send the acknowledgement
        lease.apply(JobEvent.REPORT)
        if lease.is_final:
            return
        if self._acks is not None:  # an ordered queue needs the earlier jobs' acks first
            yield from self._acks.flush(self.at_most(lease.renewal.duration))
        try:
            yield from self.send_outcome(outcome)
        except AyderError as problem:
            lease.note_report(problem)
        if lease.state is JobState.LOST and lease.error is not None:
            self._warn("acknowledge or release", lease.error)  # the record is redelivered when its lease expires
            self.failure = lease.error

    def send_outcome(self, outcome: JobOutcome) -> Plan[None]:
        """Make the state final, or raise. This falls back to a nack if the record cannot be dead-lettered."""
        try:
            yield from self._send(outcome)
        except (NotFound, Invalid) as rejection:  # the queue has no dead-letter topic
            if outcome.endpoint != "dead-letter":
                raise
            logger.warning("cannot dead-letter %s, so it will be retried: %s", self.log_name, rejection)
            yield from self._send(JobOutcome("nack", self.outcome.fields, outcome.cause))

    def report_timeout(self) -> float:
        """Return the seconds for which the report of the outcome is retried."""
        return self.at_most(self.lease.renewal.duration)

    def _send(self, outcome: JobOutcome) -> Plan[None]:
        endpoint, fields, cause = outcome
        if cause:
            fields = {**fields, "cause": cause}
        if self._batch is None:
            return send_report(self._session.policy, self.queue.path, endpoint, [self.lease], fields, self.report_timeout())
        return self._batch.send_report(endpoint, [self.lease], fields, self.report_timeout())

    def _warn(self, action: str, error: AyderError) -> None:
        cause = f"the lease was lost ({reason})" if (reason := refusal_reason(error)) else error
        consequence = "which is already finished" if reason == "finished" else "so it may be redelivered"
        logger.warning("cannot %s %s, %s: %s", action, self.log_name, consequence, cause)

    # -- tracing -----------------------------------------------------------------------------------------------------
    def _start_span(self) -> None:
        if tracing.is_enabled(self.record.headers):
            self._span = tracing.ProcessSpan(self.record, self.queue.group, shown(self.task_name))

    def _end_span(self, error: BaseException | None, error_type: str = "") -> None:
        span = self._span
        if span is None:
            return
        self._span = None
        if isinstance(error, ChildFailure) and isinstance(error.__cause__, Exception):
            error = error.__cause__
        if self.outcome.endpoint == "release" or is_shutdown(error):
            span.end(None)
        elif self.lease.state is JobState.LOST:
            span.end(error, "lease_lost")
        else:
            span.end(error, (error_type or "nacked") if self.is_returned else "")


def _failure(endpoint: str, after: float | timedelta | None, reason: str) -> JobOutcome:
    """Return the outcome of a failed attempt. Its cause is the exception that the caller is handling, if any."""
    if not isinstance(reason, str):
        raise TypeError(f"reason must be a str, not {type(reason).__name__}")
    fields = nack_fields(None if after is None else _delay_seconds(after), reason)
    if (handled := sys.exception()) is not None:
        return JobOutcome(endpoint, fields, failure_cause(handled))
    return JobOutcome(endpoint, fields, CAUSE_OTHER if reason else "")


def _delay_seconds(after: float | timedelta) -> float:
    seconds = max(0.0, seconds_of("after", after))
    if seconds > MAX_RETRY_DELAY.total_seconds():
        raise ValueError(f"after must be at most {MAX_RETRY_DELAY.days} days")
    return seconds
