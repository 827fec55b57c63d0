"""Tracks a worker's receive requests whose responses were lost.

Such a request may have leased records. Its retry does not get them, so they stay hidden until their leases expire. Meanwhile an
empty response does not show that the queue is drained. The doubt ends when the queue has no job that could be one of them, or
when their leases must have expired.
"""

from __future__ import annotations

import math

from ayder.client.errors import NotFound
from ayder.client.requests.plans import Pause, Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of

_POLL_S = 0.25
_LEASES_TO_WAIT = 2
"""One would not be enough, because a restart or an election can delay the expiry of a lease."""


class LostReceives:
    """The slots of one worker share this object."""

    def __init__(self, policy: RetryPolicy, path: str, lease: float) -> None:
        self._policy = policy
        self._path = path
        self._lease = lease
        self._expired_at = -math.inf
        """When all the lost leases will have expired. It is infinite from a loss until the next response."""

    @property
    def may_hide_jobs(self) -> bool:
        return self._policy.now() < self._expired_at

    def note_loss(self) -> None:
        self._expired_at = math.inf

    def note_response(self) -> None:
        """Start to count the time after a loss. An outage must not count, because the log's clock may have stood still."""
        if self._expired_at == math.inf:
            self._expired_at = self._policy.now() + _LEASES_TO_WAIT * self._lease

    def wait(self) -> Plan[None]:
        """Pause before another poll, or clear ``may_hide_jobs`` if the queue's counts show that no job is hidden."""
        expired_at = self._expired_at
        try:
            has_jobs = yield from self._policy.execute(Call("GET", self._path, _has_jobs, {"limit": 1}, changes=False))
        except NotFound:
            has_jobs = False

        if has_jobs:
            yield Pause(_POLL_S)
        elif self._expired_at == expired_at:  # otherwise another slot has just lost a response
            self._expired_at = -math.inf


def _has_jobs(reply: Reply) -> bool:
    counts = json_of(reply)
    # Until its lease has been committed, a job still counts as ready or due.
    return bool(counts["in_flight"] or counts["ready"] or counts.get("due"))
