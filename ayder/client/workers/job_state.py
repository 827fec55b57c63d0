"""The state of a job in its worker, from the response that leased it until a node knows its outcome.

A job is in one of seven states:

* *spare*: it waits in a batch (``job_batch.py``), as a spare or prefetched record.
* *running*: its handler or ``with`` block has it.
* *in transaction*: an open transaction includes its acknowledgement, so the worker sends none.
* *storing*: its handler has returned. It waits for its output to be stored, or for other jobs to share its acknowledgement.
* *reporting*: its outcome is being sent. After a request without a response it stays here, so it never starts or goes on.
* *done*: a node has accepted the outcome.
* *lost*: the worker has given it up, and another may get it.

``Lease.apply`` alone changes the state, by ``TRANSITIONS``. An event that the table does not list for a state changes nothing, so
of two threads the first wins. *Done* and *lost* are final. In all other states the lease is renewed (``lease_keeper.py``).

A refused renewal loses a job only until its handler has ended. After that the response to the report decides, because a node
may still accept a late acknowledgement.

If the response to a request is lost, the node refuses its retry, because the first attempt has used the receipt. A refusal that
the job's own request can explain (``maybe_applied``) therefore counts as success.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from enum import StrEnum, auto
from typing import Any

from ayder.client.errors import AyderError, Conflict
from ayder.client.requests.plans import Event
from ayder.client.requests.renewal import Renewal


class JobState(StrEnum):
    """The module docstring describes each state."""

    SPARE = auto()
    RUNNING = auto()
    IN_TRANSACTION = auto()
    STORING = auto()
    REPORTING = auto()
    DONE = auto()
    LOST = auto()


class JobEvent(StrEnum):
    START = "a handler or the application's loop takes the job"
    RETURN = "the handler returns, and the job needs no other attempt"
    BEGIN = "a transaction takes over the acknowledgement"
    ROLL_BACK = "that transaction ends, and is not known to be applied"
    REPORT = "the worker begins to send the outcome"
    ACCEPT = "a node accepts the outcome"
    DISTRUST = "a renewal is refused, or the worker stops relying on one that is overdue"
    GIVE_UP = "the report is refused, or is not retried any more"


TRANSITIONS: Mapping[JobState, Mapping[JobEvent, JobState]] = {
    JobState.SPARE: {
        JobEvent.START: JobState.RUNNING,
        JobEvent.REPORT: JobState.REPORTING,
        JobEvent.DISTRUST: JobState.LOST,
    },
    JobState.RUNNING: {
        JobEvent.RETURN: JobState.STORING,
        JobEvent.BEGIN: JobState.IN_TRANSACTION,
        JobEvent.REPORT: JobState.REPORTING,
        JobEvent.ACCEPT: JobState.DONE,  # a workflow releases its job itself
        JobEvent.DISTRUST: JobState.LOST,
    },
    JobState.IN_TRANSACTION: {
        JobEvent.ROLL_BACK: JobState.RUNNING,
        JobEvent.REPORT: JobState.REPORTING,  # the attempt has failed before the transaction's end
        JobEvent.ACCEPT: JobState.DONE,
        JobEvent.DISTRUST: JobState.LOST,
    },
    JobState.STORING: {JobEvent.REPORT: JobState.REPORTING},
    JobState.REPORTING: {JobEvent.ACCEPT: JobState.DONE, JobEvent.GIVE_UP: JobState.LOST},
    JobState.DONE: {},
    JobState.LOST: {},
}

_FINISHED = frozenset({"finished"})
_RETURNED = frozenset({"given_back", "taken_over", "finished"})
_REFUSALS_AFTER = {"ack": _FINISHED, "dead-letter": _FINISHED, "nack": _RETURNED, "release": _RETURNED, "extend": frozenset()}
"""By endpoint, the reasons for which a node can refuse a receipt once a request has succeeded with it."""


class Lease:
    """One delivery of a record to the worker named ``worker``, and its state. Threads may share it."""

    maybe_applied: frozenset[str] = frozenset()
    """The reasons for a refusal that this job's own requests with unknown outcomes would explain."""
    is_overdue = False
    """Whether a renewal has timed out while the handler ran. That alone does not lose the job, because it may still be leased."""
    error: AyderError | None = None
    """Why the latest renewal or report that has failed did so."""
    wakeup: Event | None = None
    """Set when a renewal has changed ``error``."""

    def __init__(self, receipt: str, worker: str, renewal: Renewal, lock: AbstractContextManager[Any]) -> None:
        self.state = JobState.SPARE
        self.receipt = receipt
        self.worker = worker
        self.renewal = renewal
        self._lock = lock

    @property
    def is_final(self) -> bool:
        return not TRANSITIONS[self.state]

    def apply(self, event: JobEvent) -> bool:
        """Make the transition for ``event``, and return whether the state has one."""
        with self._lock:
            following = TRANSITIONS[self.state].get(event)
            self.state = following or self.state
        return following is not None

    def note_unknown_outcome(self, endpoint: str) -> None:
        """Note that a request to ``endpoint`` with this receipt may have taken effect."""
        self.maybe_applied |= _REFUSALS_AFTER[endpoint]

    def note_report(self, error: AyderError | None) -> None:
        """End the report: it was accepted, or it has failed for good with ``error``."""
        if error is None or refusal_reason(error) in self.maybe_applied:
            self.apply(JobEvent.ACCEPT)
        elif self.apply(JobEvent.GIVE_UP):
            self.error = error

    def note_renewal(self, sent_at: float, error: AyderError | None) -> None:
        """Note the response to a renewal. The next is scheduled after a refusal too, which may leave the state as it is."""
        self.renewal.renewed_at = sent_at
        explained = _FINISHED if self.state is JobState.IN_TRANSACTION else frozenset()
        if error is not None and refusal_reason(error) not in explained | self.maybe_applied and not self.is_final:
            self.apply(JobEvent.DISTRUST)
            self._tell_handler(error)

    def note_renewal_timeout(self, error: AyderError) -> None:
        if self.state in (JobState.RUNNING, JobState.IN_TRANSACTION) and not self.is_overdue:
            self.is_overdue = True
            self._tell_handler(error)

    def _tell_handler(self, error: AyderError) -> None:
        self.error = error
        if self.wakeup is not None:
            self.wakeup.set()


def lease_lost(refusals: list[Mapping[str, Any]]) -> Conflict:
    """Return the error for these entries of a response's list ``refused``."""
    reasons = ", ".join(sorted({refusal["reason"] for refusal in refusals}))
    text = f"the lease was lost ({reasons}), so another worker may process the record too"
    return Conflict(text, code="lease_lost", status=409, details={"refused": refusals})


def refusal_reason(error: AyderError) -> str:
    """Return why a node refused a receipt, or an empty string for any other error."""
    return next((str(refusal["reason"]) for refusal in error.details.get("refused", ())), "")
