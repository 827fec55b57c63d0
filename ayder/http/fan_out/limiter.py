"""Limits the number of open event streams on a node, whether they carry records or KV changes.

A slot is acquired when the request is accepted, before the first byte is sent, so simultaneous requests cannot exceed the
limit.

Invariant: each slot is released exactly once, even if the response is discarded before its stream starts.
"""

from __future__ import annotations

from ayder.model.errors import AyderError, ErrorCode


class StreamLimiter:
    """Counts open event streams and rejects those over the limit."""

    def __init__(self, limit: int) -> None:
        self.active = 0
        self._limit = limit

    def acquire(self) -> StreamSlot:
        """Reserve a slot for one more stream. Raises ``AyderError`` (overloaded) at the limit."""
        if self.active >= self._limit:
            raise AyderError(
                ErrorCode.OVERLOADED,
                f"the limit of {self._limit} open event streams (http.max_stream_subscribers) is reached; retry later",
            )
        return StreamSlot(self)


class StreamSlot:
    """One stream's slot. It is released by ``release``, or when the last reference to it is dropped."""

    __slots__ = ("_limiter",)

    def __init__(self, limiter: StreamLimiter) -> None:
        limiter.active += 1
        self._limiter: StreamLimiter | None = limiter

    def release(self) -> None:
        """Release the slot. Idempotent."""
        if self._limiter is not None:
            self._limiter.active -= 1
            self._limiter = None

    def __del__(self) -> None:
        self.release()
