"""Discards data that arrives on an HTTP/2 stream after its response has been sent.

A response may be sent before the request body is complete, for example if the token is missing or the body is too large.
Hypercorn 0.18 then forgets the stream, fails to find it when the rest of the body arrives, and closes the connection, failing
all its other streams. Discarding is better than resetting the stream at once, because many clients would report the reset
instead of the response.

See RFC 9113 section 8.1, and hypercorn's `protocol/h2.py` and issues 197 and 329.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import trio

MAX_DISCARDED_BYTES: Final = 32 << 20
"""Maximum number of bytes discarded before the stream is reset. HTTP/1.1 connections use the same limit."""


class AnsweredStreams(dict[int, Any]):
    """Streams by ID. Looking up a missing stream returns a temporary placeholder that discards the event."""

    def __init__(self, reset: Callable[[int], None]) -> None:
        super().__init__()
        self.discarded = 0
        """Bytes discarded since the last discarded body ended."""
        self._reset = reset

    def __missing__(self, number: int) -> _Placeholder:
        return _Placeholder(self, number)

    def discard(self, number: int, data: bytes | None) -> None:
        """Count discarded body data (``None`` marks its end), and reset the stream if the limit is exceeded."""
        if data is None:
            self.discarded = 0
            return
        self.discarded += len(data)
        if self.discarded > MAX_DISCARDED_BYTES:
            self.discarded = 0
            self._reset(number)


class _Placeholder:
    """A placeholder for a closed stream."""

    __slots__ = ("_number", "_streams")

    def __init__(self, streams: AnsweredStreams, number: int) -> None:
        self._streams = streams
        self._number = number

    async def handle(self, event: Any) -> None:
        """Discard a body or end-of-body event. Implements hypercorn's stream interface."""
        self._streams.discard(self._number, getattr(event, "data", None))
        await trio.lowlevel.checkpoint()  # otherwise a client that keeps sending would starve the others
