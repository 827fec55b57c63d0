"""Ends event streams when their token is revoked or the node is cut off, and makes browsers retry after a temporary error."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from ayder.http.authentication.auth import TokenValidity
from ayder.http.fan_out.feeds import event
from ayder.http.messages import EVENT_STREAM, NO_STORE, ChunkSender, Response
from ayder.http.middleware.revocation import until_revoked
from ayder.model.errors import AyderError

TEMPORARY_STATUSES: Final = frozenset((429, 503))


def end_with_token(response: Response, validity: TokenValidity) -> None:
    """Make an event stream end when ``validity`` is revoked. Other streamed responses run to completion."""
    guard_stream(response, partial(until_revoked, validity))


def guard_stream(response: Response, guard: Callable[[], AbstractContextManager[None]]) -> None:
    """Make an event stream end with a final event when ``guard`` raises. A chunk that is being sent is completed first."""
    stream = response.stream
    if stream is None or response.content_type != EVENT_STREAM:
        return

    async def guarded(send: ChunkSender) -> None:
        try:
            with guard():
                await stream(send)
        except AyderError as error:
            await send(event("end", {"reason": error.code.wire}))

    response.stream = guarded


def retry_stream(rejection: Response) -> Response:
    """Return an empty event stream in place of a temporary rejection.

    A browser's ``EventSource`` gives up for good after any status but 200, whereas it reconnects after a stream that ends (HTML
    Living Standard 9.2.3). The connection is closed, so that a load balancer can choose another node.
    """
    retry_after = dict(rejection.headers).get(b"retry-after", b"")
    retry_s = int(retry_after) if retry_after.isdigit() else 1
    body = b"retry: %d\nevent: retry\ndata: %b\n\n" % (max(1, retry_s) * 1000, rejection.body.replace(b"\n", b" "))
    return Response(200, body, EVENT_STREAM, NO_STORE, close=True)
