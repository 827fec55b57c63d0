"""Ends a client's event streams, with a final event, when its token is removed or loses a scope."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from ayder.http.auth import Standing
from ayder.http.messages import ChunkSender, Response
from ayder.http.revocation import Revoked, until_revoked

__all__ = ["end_with_token"]

_EVENT_STREAM: Final = b"text/event-stream"
_END: Final = b'event: end\ndata: {"reason":"unauthorized"}\n\n'


def end_with_token(response: Response, standing: Standing) -> None:
    """Have an event stream end when ``standing`` does. Any other streamed answer goes on to its end."""
    if response.stream is not None and response.content_type == _EVENT_STREAM:
        response.stream = partial(_while_allowed, standing, response.stream)


async def _while_allowed(standing: Standing, stream: Callable[[ChunkSender], Awaitable[None]], send: ChunkSender) -> None:
    """A piece that is being sent leaves whole."""
    try:
        with until_revoked(standing):
            await stream(send)
    except Revoked:
        await send(_END)
