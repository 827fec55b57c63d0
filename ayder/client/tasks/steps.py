"""The steps of a workflow, as one pass through its function sees them. ``replay.py`` explains the terms."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from ayder.client.tasks.definitions import Definition
from ayder.client.tasks.messages import TaskMessage, plain_json
from ayder.client.tasks.sending import SendOptions
from ayder.client.tasks.store import EVENT_STEP, SLEEP_STEP, WORKFLOW_SUFFIX

NEVER = math.inf

logger = logging.getLogger("ayder.client")


class WorkflowError(Exception):
    """A workflow cannot go on, so it is dead at once."""


class EventTimeout(TimeoutError):
    """The event that a workflow has waited for did not arrive in time."""


class Step(NamedTuple):
    """A step of the next round."""

    message: TaskMessage
    options: SendOptions
    fingerprint: str

    @property
    def task(self) -> str:
        return self.message.task

    @property
    def is_wait(self) -> bool:
        return self.task in (SLEEP_STEP, EVENT_STEP)

    @property
    def is_workflow(self) -> bool:
        return self.message.id.endswith(WORKFLOW_SUFFIX)

    @property
    def event(self) -> str:
        return str(self.message.args[0]) if self.task == EVENT_STEP else ""


@dataclass(slots=True, eq=False)
class EndedStep:
    """A step with a stored outcome, and how one pass has used it.

    A pass numbers its steps from 1. The fields that end in ``_at`` hold the number of steps that it had enqueued by then, so
    ``a.read_at < b.number`` means that the function read the failure of ``a`` before it enqueued ``b``.
    """

    id: str
    fields: Mapping[str, Any]
    task: str
    definition: Definition | None
    """``None`` if the task is no longer declared."""
    number: int = 0
    """0 until the pass enqueues the step."""
    ended_at: float = NEVER
    """When the function waited for the step's round."""
    read_at: float = NEVER
    """When it first read this step's failure."""
    covered_at: float = NEVER
    """When it first read any failure of the same task, having enqueued this step."""

    @property
    def seen_at(self) -> float:
        return self.covered_at if self.read_at == NEVER else self.read_at

    @property
    def has_failed(self) -> bool:
        return bool(self.fields["state"] != "succeeded")

    @property
    def is_wait(self) -> bool:
        return self.task in (SLEEP_STEP, EVENT_STEP)

    @property
    def is_workflow(self) -> bool:
        return self.id.endswith(WORKFLOW_SUFFIX)

    @property
    def has_effect(self) -> bool:
        """Whether it has succeeded, or is a workflow, of which some steps may have."""
        return not self.has_failed or self.is_workflow

    @property
    def lacks_fingerprint(self) -> bool:
        return "job" in self.fields and "call" not in self.fields

    def was_sent_before(self, other: EndedStep) -> bool:
        """Return whether their jobs show that. Those in different partitions show nothing."""
        partition, _, offset = self.fields.get("job", "").rpartition(":")
        other_partition, _, other_offset = other.fields.get("job", "").rpartition(":")
        return bool(partition) and partition == other_partition and int(offset) < int(other_offset)

    def has(self, mark: str) -> bool:
        """Return whether a redrive has left this mark on the outcome."""
        return bool(self.fields.get(mark))


def outcome_of_wait(event: str, value: bytes | None, number: int) -> bytes:
    """A timeout is stored as a success, so that a redrive cannot take the other branch.

    A wait has no job that shows when it was sent, so its ``number`` places it among the other steps.
    """
    if not event:
        return plain_json({"state": "succeeded", "task": SLEEP_STEP, "value": [], "number": number})
    try:
        values = [] if value is None else [json.loads(value)]
        return plain_json({"state": "succeeded", "task": EVENT_STEP, "event": event, "value": values, "number": number})
    except (ValueError, TypeError, RecursionError):
        raise WorkflowError("the value of its event is not plain JSON; replace it, and redrive the workflow") from None


def check_delays(workflow: str, steps: Iterable[Step], expires_in_s: float) -> None:
    """Reject a wait that would outlast the run. A delayed job only gets a warning, because it runs even after that."""
    longest = max(steps, key=lambda step: step.options.delay_s)
    delay_s = longest.options.delay_s
    if not delay_s or delay_s < expires_in_s:
        return
    if longest.is_wait:
        raise WorkflowError(f"it would expire during a wait of {delay_s:.0f} s; raise its expires")
    text = "%s will expire in %.0f s, but its step %s is delayed for %.0f s; raise its expires"
    logger.warning(text, workflow, expires_in_s, longest.task, delay_s)
