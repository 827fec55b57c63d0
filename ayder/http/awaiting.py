"""Awaits any kind of handler result, for callers that already run in their own task."""

from __future__ import annotations

import trio

from ayder.http.messages import Answer, Deferred, Response, Work


async def response_of(answer: Answer) -> Response:
    """Wait for the response and return it. If the caller is cancelled, a ``Deferred`` is abandoned."""
    if isinstance(answer, Response):
        return answer
    if isinstance(answer, Work):
        return await answer.run()
    found = await _resolved(answer)
    return await found.run() if isinstance(found, Work) else found


async def _resolved(deferred: Deferred) -> Response | Work:
    if deferred.response is None:
        resolved = trio.Event()
        deferred.when_resolved = resolved.set
        try:
            await resolved.wait()
        except trio.Cancelled:
            deferred.abandon()
            raise
    assert deferred.response is not None
    return deferred.response
