"""Awaits any kind of handler result, for callers that already run in their own task."""

from __future__ import annotations

import trio

from ayder.http.messages import Deferred, HandlerResult, Response, Work


async def response_of(result: HandlerResult) -> Response:
    """Wait for a handler's response and return it. If the caller is cancelled, a response that is still pending is dropped."""
    if isinstance(result, Deferred):
        if result.response is None:
            resolved = trio.Event()
            result.when_resolved = resolved.set
            try:
                await resolved.wait()
            except trio.Cancelled:
                result.abandon()
                raise
        assert result.response is not None
        result = result.response
    return await result.run() if isinstance(result, Work) else result
