"""Ends a client's event streams, with a final event, when its token is removed or loses a scope."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from ayder.http.auth import TokenValidity
from ayder.http.messages import ChunkSender, Response
from ayder.http.middleware.revocation import Revoked, until_revoked

__all__ = ["end_with_token"]

_EVENT_STREAM: Final = b"text/event-stream"
_END: Final = b'event: end\ndata: {"reason":"unauthorized"}\n\n'


def end_with_token(response: Response, validity: TokenValidity) -> None:
    """Make an event stream end when ``validity`` is revoked. Other streamed responses run to completion."""
    if response.stream is not None and response.content_type == _EVENT_STREAM:
        response.stream = partial(_while_allowed, validity, response.stream)


async def _while_allowed(validity: TokenValidity, stream: Callable[[ChunkSender], Awaitable[None]], send: ChunkSender) -> None:
    """Run ``stream`` until revocation, then send the final event. A chunk that is being sent is completed first."""
    try:
        with until_revoked(validity):
            await stream(send)
    except Revoked:
        await send(_END)
