"""Holds requests during an election, so that a leader change delays clients instead of failing their requests.

A "no leader" error guarantees that the request was not applied, so it can be retried as soon as this node becomes the leader
or learns which node is. A forwarded request whose response was lost (``ResponseLost``) may have been applied, and is retried
only because ``repeats.py`` has found it safe to repeat.

Waiting requests resume one at a time in arrival order, which keeps each client's writes in order.

Invariants: at most ``MAX_REQUESTS`` requests wait, their bodies total at most ``http.max_bodies_in_flight_bytes``, and no
request waits beyond its time limit.
"""

from __future__ import annotations

import math
import time
from typing import Final

import trio

from ayder.broker.writing.proposer import Members
from ayder.config.settings import HttpConfig
from ayder.http.messages import Request
from ayder.http.middleware.forwarding import time_limit_s
from ayder.http.middleware.isolation import Isolated
from ayder.http.middleware.repeats import PositionLost, ResponseLost, polls_from_end
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.driver import Driver

MAX_REQUESTS: Final = 1_000


class LeaderWait:
    def __init__(self, driver: Driver, members: Members, config: HttpConfig) -> None:
        self._driver = driver
        self._members = members
        self._config = config
        self._waiters = trio.lowlevel.ParkingLot()
        self._scopes: set[trio.CancelScope] = set()
        self._latest = float("inf")
        self._held_bytes = 0
        self.changes = 0
        """The number of times that the leader has changed or this node has become ready to lead."""

    def __len__(self) -> int:
        return len(self._scopes)

    def is_retryable(self, error: AyderError) -> bool:
        """Return whether an error means that no leader is available, so that a retry may soon succeed."""
        if self._driver.alone or isinstance(error, PositionLost):
            return False
        if isinstance(error, ResponseLost):
            return True
        return error.code is ErrorCode.NO_QUORUM or (error.code is ErrorCode.NOT_LEADER and not error.details.get("leader_url"))

    def leader_changed(self) -> None:
        """Record that the term, role or leader has changed, or that this node has become ready to lead."""
        self.changes += 1
        self._wake_next()

    def end_by(self, latest: float) -> None:
        """End all current and future waits by ``latest``, a Trio clock time. Called at shutdown."""
        self._latest = latest
        for scope in self._scopes:
            scope.deadline = min(scope.deadline, latest)

    async def wait(self, request: Request, error: AyderError, since: int | None, max_wait_s: float = math.inf) -> bool:
        """Wait until the request can be retried. Return ``False`` if the caller should respond with ``error`` instead.

        ``since`` is the value of ``changes`` at the previous attempt, or ``None`` for the first wait. If the same leader is still
        known and the attempt reached it, a retry would fail in the same way, so the result is ``False`` at once.

        The wait ends at the request's time limit, or after ``max_wait_s``. If the limit has already passed and another node is
        the leader, the request is still retried once, so that the client learns the leader's address.

        Raises ``AyderError`` (invalid_request) if the request's time limit is invalid.
        """
        if isinstance(error, Isolated) and polls_from_end(request):
            return False  # the poll may have begun, and would begin again at a later end
        is_repeat = isinstance(error, ResponseLost)
        was_unreachable = is_repeat or error.details.get("leader_url")
        if self.changes == since and self._is_known and not was_unreachable:
            return False
        waited_s = (time.monotonic_ns() - request.received_ns) / 1e9
        left_s = time_limit_s(self._config, request, for_election=True) - waited_s
        if left_s <= 0:
            is_first_wait = since is None
            can_redirect = self._is_known and not self._driver.ready
            return is_first_wait and can_redirect and not is_repeat
        size = len(request.body)
        if len(self) >= MAX_REQUESTS or self._held_bytes + size > self._config.max_bodies_in_flight_bytes:
            return False
        with trio.CancelScope(deadline=min(self._latest, trio.current_time() + min(left_s, max_wait_s))) as scope:
            self._scopes.add(scope)
            self._held_bytes += size
            try:
                while self.changes == since or not self._is_known:
                    await self._waiters.park()
                return True
            finally:
                self._held_bytes -= size
                self._scopes.remove(scope)
                self._wake_next()
        return False

    @property
    def _is_known(self) -> bool:
        """Whether this node is a ready leader, knows the leader's URL, or has been removed from the cluster."""
        driver = self._driver
        leader_id = driver.consensus.leader_id
        if driver.ready or (leader_id != driver.consensus.node_id and leader_id in self._members.client_urls):
            return True
        return self._members.removal() is not None

    def _wake_next(self) -> None:
        """Wake the first waiting request. Each request wakes the next, which preserves their order."""
        if self._is_known:
            self._waiters.unpark()
