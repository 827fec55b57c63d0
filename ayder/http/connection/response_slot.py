"""The entry of one pending response in a connection's response queue.

A handler without an immediate response returns a ``Deferred``, which a callback resolves later, or a ``Work`` to run in a task.
"""

from __future__ import annotations

import time
from typing import Protocol

import msgspec
import trio

from ayder.http.messages import Deferred, Request, Response, Work

_HALF_CLOSE_SECONDS = 0.25


class _Queue(Protocol):
    """The methods of ``ResponseQueue`` that its slots call."""

    def work_on(self, slot: Slot, work: Work) -> None: ...

    def slot_ready(self, slot: Slot) -> None: ...

    def count_held(self, size: int) -> None: ...


class Slot(msgspec.Struct, eq=False):
    """One pending response. It is a msgspec struct for speed."""

    queue: _Queue
    request: Request | None
    keep_alive: bool
    http11: bool
    deferred: Deferred | None = None
    response: Response | None = None
    held_bytes: int = 0
    """Bytes of this response that are counted in ``ServerState.held_response_bytes`` while it waits for earlier responses."""
    scope: trio.CancelScope | None = None
    streaming: bool = False

    @property
    def head_only(self) -> bool:
        """Whether the response is sent without its body."""
        return self.request is not None and self.request.method == "HEAD"

    def resolved(self) -> None:
        """Handle the result of this slot's ``Deferred``, which calls this method once it has one.

        A ``Response`` is ready to be sent. A ``Work`` holds an async function that returns one, so a task must run it first.
        """
        assert self.deferred is not None
        result, self.deferred = self.deferred.response, None
        if isinstance(result, Work):
            self.queue.work_on(self, result)
        else:
            self.response = result
            self.queue.slot_ready(self)

    def hang_up(self) -> None:
        """Cancel a long poll whose client has closed its side of the connection, before it leases records to that client.

        A client that half-closes right after sending its request still reads the response, so the poll may run until it
        is ``_HALF_CLOSE_SECONDS`` old.
        """
        request = self.request
        if self.scope is not None and request is not None and request.route is not None and request.route.route.long_poll:
            age_s = (time.monotonic_ns() - request.received_ns) / 1e9
            self.scope.deadline = trio.current_time() + _HALF_CLOSE_SECONDS - age_s

    def abandon(self) -> None:
        """Drop the response and cancel its task, because the connection is closing."""
        if self.deferred is not None:
            self.deferred.abandon()
            self.deferred = None
        if self.scope is not None:
            self.scope.cancel()
        self.release()

    def hold(self, response: Response) -> None:
        """Keep a response that may have to wait for earlier ones."""
        self.response = response
        self.held_bytes = len(response.body)
        self.queue.count_held(self.held_bytes)

    def release(self) -> None:
        """Stop counting the response's bytes, because it is being sent or was dropped."""
        self.queue.count_held(-self.held_bytes)
        self.held_bytes = 0
