"""The outcome of a job. The executor returns it to the worker, if necessary from a child process.

Two things reach the worker in other ways, as in any queue. An exception propagates. A call of the job's ``retry``, ``release``
or ``dead_letter`` takes effect on the job at once, so that it survives a crash.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from ayder.client.tasks import results
from ayder.client.tasks.definitions import Definition
from ayder.client.worker_job import WorkerJob
from ayder.client.workers.attempts import reject_unfinished


class Kind(Enum):
    RAN = auto()
    """The task was called."""
    NOT_RUN = auto()
    """The job was ended or postponed instead."""
    SENT_STEPS = auto()
    """A workflow's function was called, and has begun a round."""
    IDLE = auto()
    """A workflow had nothing to do, because its round is unfinished or it has ended."""


class Outcome(NamedTuple):
    kind: Kind
    cause: str = ""
    """Why the job was not run: one of the causes in ``docs/reference/task-statistics.md``."""
    result: bytes | None = None
    """The value to store with the acknowledgement."""
    claim_version: int | None = None
    """The version of the job's claim on its unique name: 0 if it has none, and ``None`` if that is unknown."""
    error_type: str = ""
    """The class name of an exception that has failed the attempt, but could not be left to propagate."""


RAN = Outcome(Kind.RAN)


class UnstorableResult(TypeError):
    """A task's value cannot be encoded."""


def outcome_of_value(job: WorkerJob, definition: Definition, value: object, *, is_kept: bool) -> Outcome:
    """Return the outcome of a task that has returned, or else dead-letter its job and raise ``UnstorableResult``."""
    if type(value) is Outcome:  # from an adapter, such as Django's backend
        return value
    reject_unfinished(value)
    if not is_kept or job.is_returned:
        return RAN
    try:
        return Outcome(Kind.RAN, result=results.succeeded(definition.plain_result(value)))
    except TypeError as error:
        job.dead_letter(f"the task has run, but its result cannot be stored: {error}")
        raise UnstorableResult(str(error)) from error
