"""Stops a queue's deliveries on a full disk once its jobs need space, so that they keep their attempts and results.

A backlog may be worked off on a full disk (``writing/disk_admission.py``). But a job that writes to ayder can only fail then, and
the leader cannot tell beforehand which jobs write. So a queue passes through these states:

* *Delivering*: the normal state.
* *Delivering after a rejection*: while jobs were running, a write with the token of one of the queue's workers was rejected for
  lack of space. The job may not need that write, so the queue continues until an attempt fails.
* *Waiting*: an attempt has failed since, or an outcome such as a task's result could not be stored. Receiving gets an error.

The last two states end when there is space again, or with ``queue resume``. Only the leader has them, so each new leader may
cost one more round of jobs an attempt.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from ayder.broker.state.queues import Queue


@attrs.define(eq=False, repr=False)
class SpaceGuard:
    """Decides whether one queue waits for space."""

    _queue: Queue
    _topic_name: str
    _has_space_for: Callable[[int], bool]
    """Returns whether the node expects a write of this many bytes to fit."""
    _failures_at_rejection: int | None = None
    """The queue's failed attempts when the first write was rejected, or ``None`` in the normal state."""
    _rejected_bytes: int = 0
    """The size of the largest rejected write. The disk may have space for smaller ones."""
    _cause: str = ""
    """Why the queue is waiting, or an empty string."""

    def write_rejected(self, size_bytes: int, now_ms: int) -> None:
        """Note that a running job may have tried to write, and found the disk full."""
        self._rejected_bytes = max(self._rejected_bytes, size_bytes)
        if self._failures_at_rejection is None:
            self._failures_at_rejection = self._failures(now_ms)

    def outcome_rejected(self, size_bytes: int, now_ms: int) -> None:
        """Note that a worker could not store the records or keys with which it ends a job."""
        self.write_rejected(size_bytes, now_ms)
        self._cause = "the outcome of a job could not be stored"

    def must_wait(self, now_ms: int) -> bool:
        """Return whether the queue may deliver nothing now."""
        if self._failures_at_rejection is None:
            return False
        if self._has_space_for(self._rejected_bytes):
            self.reset()
        elif not self._cause and self._failures(now_ms) > self._failures_at_rejection:
            self._cause = "an attempt failed after a write with its worker's token was rejected"
        return bool(self._cause)

    def _failures(self, now_ms: int) -> int:
        """Count the failed attempts. The queue's own count includes an expired lease only once its job is delivered again."""
        expired = sum(records.count_expired(now_ms) for records in self._queue.in_flight.values())
        return self._queue.attempts.failed + expired

    def reset(self) -> None:
        self._failures_at_rejection = None
        self._rejected_bytes = 0
        self._cause = ""

    def explanation(self) -> str:
        """Say why the queue is waiting, and what ends that."""
        return (
            f"the disk is full, and the queue waits for space because {self._cause}. It continues when there is space, and "
            f"`ayder queue resume {self._topic_name} {self._queue.group}` tries again now"
        )
