"""Discards the rest of a rejected upload when hypercorn serves HTTP/2 itself, as it does inside other ASGI middleware.

A response may be sent before the request's body is complete, for example if the token is missing. Hypercorn 0.18 then forgets
the stream, fails to find it when more of the body arrives, and closes the whole connection.

Resetting the stream at once would make many clients report the reset instead of the response (RFC 9113 section 8.1). Delaying
the end of the response until the body has ended would stall a client that stops uploading when it sees an error status.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
import trio

from ayder.http.connection.http1 import MAX_LINGER_BYTES


class AnsweredStreams(dict[int, Any]):
    """Hypercorn's table of HTTP/2 streams by ID, changed to discard data that arrives after a stream's response."""

    def __init__(self, reset: Callable[[int], None]) -> None:
        super().__init__()
        self.discarded = 0
        """Bytes discarded since the last discarded body ended."""
        self._reset = reset

    def __missing__(self, number: int) -> _ClosedStream:
        return _ClosedStream(self, number)

    def discard(self, number: int, data: bytes | None) -> None:
        """Count discarded body data (``None`` marks its end), and reset the stream after ``MAX_LINGER_BYTES``."""
        if data is None:
            self.discarded = 0
            return
        self.discarded += len(data)
        if self.discarded > MAX_LINGER_BYTES:
            self.discarded = 0
            self._reset(number)


@attrs.frozen
class _ClosedStream:
    """A placeholder for a stream that hypercorn has forgotten."""

    streams: AnsweredStreams
    number: int

    async def handle(self, event: Any) -> None:
        """Discard a body or end-of-body event. Implements hypercorn's stream interface."""
        self.streams.discard(self.number, getattr(event, "data", None))
        await trio.lowlevel.checkpoint()  # otherwise a client that keeps sending would starve the others
