"""Opens the event streams of tickets on a follower, so that browsers are spread over all nodes and need no forwarding."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from ayder.http.access.tickets import has_ticket
from ayder.http.context import Context
from ayder.http.execution.awaiting import response_of
from ayder.http.messages import Request, Response, Work
from ayder.http.middleware.forwarding import opens_event_stream
from ayder.model.errors import AyderError


def is_for_follower(context: Context, request: Request) -> bool:
    """Return whether this node is a follower, and the request opens a ticket's stream that it would otherwise forward."""
    if context.broker.driver.ready or context.read_index.leader() is None or context.broker.shutting_down:
        return False
    return has_ticket(request) and opens_event_stream(request) and context.read_index.forwarder.wants(request)


def open_on_follower(context: Context, open_stream: Callable[[], Response | Work]) -> Work:
    """Call ``open_stream`` once this follower has applied what the leader has committed.

    If it cannot catch up, or ``open_stream`` raises ``AyderError``, the request is left to the leader.
    """

    async def run() -> Response:
        if await context.read_index.catch_up():
            with suppress(AyderError):
                return await response_of(open_stream())
        raise context.broker.not_ready()

    return Work(run)
