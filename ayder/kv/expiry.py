"""KV key expiry: the rule that decides whether a key has expired, and the queue of upcoming expiries.

Expiry depends only on log time, the timestamp of the last applied entry, so all nodes agree (guarantee TTL-2). An expired key
becomes invisible immediately, and is removed when the leader proposes its removal (``expiry_loop.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from heapq import heapify, heappop, heappush, nsmallest
from typing import Final

from ayder.kv.backend import Expiry, KvBackend

_END_OF_TIME_MS: Final = 1 << 62


def has_expired(expires_at_ms: int, log_time_ms: int) -> bool:
    """Return whether a key with this expiry time (0 for none) has expired at ``log_time_ms``."""
    return 0 < expires_at_ms <= log_time_ms


class ExpiryQueue:
    """Upcoming key expiries, earliest first. Flushed ones come from the backend's index, and newer ones from a heap in memory.

    Both may contain obsolete entries for keys that were since overwritten or deleted. ``is_current`` filters those out.
    """

    __slots__ = ("_backend", "_is_current", "_unwritten", "push")

    def __init__(self, backend: KvBackend, is_current: Callable[[Expiry], bool]) -> None:
        self._backend = backend
        self._is_current = is_current
        self._unwritten: list[Expiry] = []
        self.push: Callable[[Expiry], None] = partial(heappush, self._unwritten)
        """A function that queues the expiry of a newly written key. It is a partial because a method would slow every put."""

    def written(self, left: Sequence[Expiry]) -> None:
        """Record that the backend has indexed every expiry except those in ``left``."""
        self._unwritten[:] = left
        heapify(self._unwritten)

    def next_ms(self) -> int | None:
        """Return the log time of the next expiry, or ``None``. It may be too early if the backend's first entry is obsolete."""
        heap = self._unwritten
        while heap and not self._is_current(heap[0]):
            heappop(heap)
        indexed = self._backend.due(_END_OF_TIME_MS, 1)
        return min((expiry.expires_at_ms for expiry in (*heap[:1], *indexed)), default=None)

    def due(self, until_ms: int, limit: int) -> list[tuple[bytes, int]]:
        """Return up to ``limit`` (key, version) pairs that expire at or before ``until_ms``."""
        unwritten = [expiry for expiry in nsmallest(limit, self._unwritten) if has_expired(expiry.expires_at_ms, until_ms)]
        candidates = (*unwritten, *self._backend.due(until_ms, limit))
        return list({expiry.key: expiry.version for expiry in candidates if self._is_current(expiry)}.items())[:limit]
