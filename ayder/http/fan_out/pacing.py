"""Wakes the followers of a growing sequence together, and caches what is encoded for them.

Used for records (``records.py``) and key changes (``keys.py``). Must not know: what the sequence consists of.

One of the followers waits until the sequence grows, then for a pause, sets the *frontier* and wakes all others. No follower reads
past the frontier, so those that keep up are at the same position after each wake and share one encoding. The pause grows with
their number: a single follower gets new items at once, and five hundred do not use up the processor.

What a follower must not be woken for, ``grown`` must not tell.

Invariants: when the follower that waits is cancelled another one takes over; a cache holds at most ``CACHE_BYTES``, or a
single larger piece.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final, Generic, Protocol, TypeVar

import trio

__all__ = ["CACHE_BYTES", "HEARTBEAT_S", "POLL_S", "Encoded", "Pacer", "PieceCache"]

HEARTBEAT_S: Final = 10.0
POLL_S: Final = 1.0
"""Longest time until an idle stream notices that it must end."""
PAUSE_PER_FOLLOWER_S: Final = 0.0001
"""A wake costs some 25 µs per follower, so fan-out takes about a quarter of a core at any number of followers."""
MAX_PAUSE_S: Final = 0.25
MAX_PAUSE_OF_LENT_S: Final = 0.1
"""Of those that front processes serve: they cost the node nothing."""
CACHE_BYTES: Final = 8 << 20
_PIECE_OVERHEAD_BYTES: Final = 300


class End(Protocol):
    """The end of a sequence, or a tuple of the ends of several: the later one is the greater."""

    def __le__(self, other: Any, /) -> bool: ...


T = TypeVar("T", bound=End)


class Pacer(Generic[T]):
    """Wakes all followers of one sequence together.

    ``position`` returns the end of the sequence, ``grown`` the event of its next growth, ``ended`` whether the streams must end.
    Where their end does not set ``grown``, it is noticed within ``poll_s``.
    """

    def __init__(
        self,
        position: Callable[[], T],
        grown: Callable[[], trio.Event],
        ended: Callable[[], bool],
        *,
        poll_s: float = POLL_S,
    ) -> None:
        self.frontier = position()
        """Followers read up to here until the next wake."""
        self.followers = 0
        self.lent = 0
        """Those of them that front processes serve."""
        self._position, self._grown, self._ended = position, grown, ended
        self._poll_s = poll_s
        self._pacing = False
        self._woken = trio.Event()
        self._woken_at = 0.0

    async def wait(self) -> None:
        """Wait until the frontier has moved, the streams must end, or a heartbeat may be due."""
        if self._pacing:
            await self._woken.wait()
            return
        self._pacing = True
        try:
            await self._pace()
        finally:
            self._pacing = False
            self._advance()
            self._woken_at = trio.current_time()
            woken, self._woken = self._woken, trio.Event()
            woken.set()

    def _has_grown(self) -> bool:
        return not self._position() <= self.frontier

    def _advance(self) -> None:
        """Move the frontier to the end."""
        self.frontier = self._position()

    async def _pace(self) -> None:
        deadline = trio.current_time() + HEARTBEAT_S / 2
        while not (self._has_grown() or self._ended()):
            now = trio.current_time()
            if now >= deadline:
                return
            with trio.move_on_at(min(deadline, now + self._poll_s)):
                await self._grown().wait()
        own = min((self.followers - self.lent) * PAUSE_PER_FOLLOWER_S, MAX_PAUSE_S)
        lent = min(self.lent * PAUSE_PER_FOLLOWER_S, MAX_PAUSE_OF_LENT_S)
        await trio.sleep_until(max(trio.current_time(), self._woken_at + max(own, lent)))


class Encoded(Protocol):
    """Bytes for clients."""

    data: bytes


K = TypeVar("K", bound=Hashable)
P = TypeVar("P", bound=Encoded)


class PieceCache(Generic[K, P]):
    """Cache of encoded pieces, bounded in bytes; the oldest are dropped first."""

    def __init__(self) -> None:
        self._pieces: dict[K, P] = {}
        self._bytes = 0

    def get(self, key: K) -> P | None:
        """The piece of a key, if it is cached."""
        return self._pieces.get(key)

    def add(self, key: K, piece: P) -> None:
        """Cache a piece, unless the key has one."""
        if key in self._pieces:
            return
        self._pieces[key] = piece
        self._bytes += len(piece.data) + _PIECE_OVERHEAD_BYTES
        while self._bytes > CACHE_BYTES and len(self._pieces) > 1:  # or each subscriber would encode a large piece again
            self._bytes -= len(self._pieces.pop(next(iter(self._pieces))).data) + _PIECE_OVERHEAD_BYTES
