"""Lets a follower find out that it has applied everything that the leader had committed (ReadIndex, Raft thesis section 6.4).

A follower does so before it opens the event stream of a ticket. The stream then contains no record whose erasure had been
acknowledged, and ``from=latest`` starts after every acknowledged write.

In a *check*, the follower requests the leader's ``/ready`` with the header ``Ayder-Read-Index``. The leader confirms with a
majority that it still leads, and returns its applied index in the same header. The follower waits until it has applied that
index.

Invariants: one check runs at a time. A caller gets the result of a check that began after its call, and shares it with all others
that arrived while the previous one was running.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.http.messages import Request, Response
from ayder.http.middleware.forwarding import Forwarder
from ayder.http.middleware.leader_probe import Leader
from ayder.http.upstream.connection import UpstreamError
from ayder.model.errors import AyderError
from ayder.runtime.slices import SlicedEvent

_HEADER: Final = b"ayder-read-index"
_TIMEOUT_S: Final = 1.5
"""Maximum duration of a check. After that, forwarding serves the client sooner."""
_POLL_S: Final = 0.02
"""Interval for noticing entries that are applied from disk, which does not change the state of consensus."""


def asks_for_read_index(request: Request) -> bool:
    return request.header(_HEADER) is not None


async def with_read_index(broker: Broker, respond: Callable[[], Response]) -> Response:
    """Return the result of ``respond``, with the read index if a majority confirms that this node is the leader."""
    is_confirmed = False
    if broker.driver.ready and not broker.driver.alone:
        with suppress(AyderError):
            await broker.proposer.read_barrier()
            is_confirmed = True
    response = respond()
    if is_confirmed:
        response.headers += ((_HEADER, b"%d" % broker.applied_index),)
    return response


@attrs.define(eq=False)
class _Check:
    finished: SlicedEvent = attrs.field(factory=SlicedEvent)
    has_passed: bool = False


class ReadIndex:
    """A follower's checks. ``leader`` returns ``None`` unless this node follows another."""

    forwarder: Forwarder
    """Set once the application exists."""

    def __init__(self, broker: Broker, leader: Callable[[], Leader | None]) -> None:
        self.leader = leader
        self._broker = broker
        self._running = trio.Lock()
        self._next: _Check | None = None

    async def catch_up(self) -> bool:
        """Wait briefly until this follower has applied all that is committed now, and return whether it has."""
        check = self._next
        if check is not None:
            await check.finished.wait()
            return check.has_passed
        check = self._next = _Check()
        try:
            with trio.move_on_after(2 * _TIMEOUT_S, shield=True):  # the other callers need the result even if this client leaves
                async with self._running:
                    self._next = None
                    check.has_passed = await self._check()
        finally:
            if self._next is check:
                self._next = None
            check.finished.set()
        return check.has_passed

    async def _check(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        with trio.move_on_after(_TIMEOUT_S), suppress(UpstreamError):
            headers = dict((await self.forwarder.fetch(leader.url, b"/ready", ((_HEADER, b"1"),))).headers)
            index = headers.get(_HEADER, b"")
            if not index.isdigit() or headers.get(b"ayder-node") != leader.node_id.encode():
                return False
            while self._broker.applied_index < int(index):
                with trio.move_on_after(_POLL_S):
                    await self._broker.driver.wait_changed()
            return True
        return False
