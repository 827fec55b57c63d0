"""Requests that wait until somebody leads, so that a change of leaders costs clients time and no refusal.

Owns: the line of those that wait, its limits. Must not know: what a request asks for, how it is answered when its wait is over.

An error that says that nobody leads also says that nothing happened. So the request can be answered anew as soon as this node
leads, or knows who does. They go on one after the other, in the order in which they came: writes of one client stay in order.

Invariants: at most ``MAX_REQUESTS`` wait, with at most as many bytes of bodies as may be read at once; none longer than its time
limit. Source: docs/http/cluster.md.
"""

from __future__ import annotations

import time
from typing import Final

import trio

from ayder.broker.broker import Broker
from ayder.config.settings import HttpConfig
from ayder.http.forwarding import time_limit_s
from ayder.http.messages import Request
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["MAX_REQUESTS", "LeaderWait"]

MAX_REQUESTS: Final = 1_000


class LeaderWait:
    """The requests of one node that wait for a leader."""

    def __init__(self, broker: Broker, config: HttpConfig) -> None:
        self._broker = broker
        self._config = config
        self._line = trio.lowlevel.ParkingLot()
        self._scopes: set[trio.CancelScope] = set()
        self._latest = float("inf")
        self._held_bytes = 0
        self.moves = 0
        """How often the leader changed, or this node became ready to lead."""

    def __len__(self) -> int:
        return len(self._scopes)

    def concerns(self, error: AyderError) -> bool:
        """Whether an error says that this node knows no leader: another answer may be possible soon."""
        if self._broker.driver.alone:
            return False
        return error.code is ErrorCode.NO_QUORUM or (error.code is ErrorCode.NOT_LEADER and not error.details.get("leader_url"))

    def moved(self) -> None:
        """The term, the role or the leader changed, or this node became ready to lead."""
        self.moves += 1
        self._next()

    def end_by(self, latest: float) -> None:
        """The node stops: nobody waits beyond this time of Trio's clock."""
        self._latest = latest
        for scope in self._scopes:
            scope.deadline = min(scope.deadline, latest)

    async def over(self, request: Request, error: AyderError, since: int) -> bool:
        """Wait until the request may be answered anew. ``False``: it may not, and ``error`` stands.

        ``since``: ``moves`` when it was last tried, -1 before. When nothing moved, another try would fail the same way; only a
        leader that could not be reached may be replaced soon. When the time is over, the client still hears at once who leads.
        Raises ``AyderError`` (invalid_request) for a time limit that is none.
        """
        if self.moves == since and self._is_known and not error.details.get("leader_url"):
            return False
        waited_s = (time.monotonic_ns() - request.received_ns) / 1e9
        left_s = time_limit_s(self._config, request) - waited_s
        if left_s <= 0:
            return since < 0 and self._is_known and not self._broker.driver.ready
        size = len(request.body)
        if len(self) >= MAX_REQUESTS or self._held_bytes + size > self._config.max_bodies_in_flight_bytes:
            return False
        with trio.CancelScope(deadline=min(self._latest, trio.current_time() + left_s)) as scope:
            self._scopes.add(scope)
            self._held_bytes += size
            try:
                while self.moves == since or not self._is_known:
                    await self._line.park()
                return True
            finally:
                self._held_bytes -= size
                self._scopes.remove(scope)
                self._next()
        return False

    @property
    def _is_known(self) -> bool:
        """Whether this node leads and is ready, or knows whom clients should ask."""
        driver = self._broker.driver
        leader_id = driver.consensus.leader_id
        if driver.ready or (leader_id != driver.consensus.node_id and leader_id in self._broker.client_urls):
            return True
        return self._broker.removal() is not None

    def _next(self) -> None:
        """The first one may go on. It wakes the next, which so runs after it."""
        if self._is_known:
            self._line.unpark()
