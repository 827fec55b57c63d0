"""Closes an idle connection to free a slot for a new client at the same address.

After a burst, one program's connection pool may hold every connection that its machine is allowed. A client that arrives at a
connection limit therefore *evicts* the connection of its own address that has been idle for longest. A connection is *idle* if
it has no request in progress and has not been used for ``MIN_IDLE_SECONDS``. See RFC 9112 section 9.5.
"""

from __future__ import annotations

import ipaddress
from collections import deque
from typing import Final, Protocol

import trio

MIN_IDLE_SECONDS: Final = 1.0
_MAX_WAIT_SECONDS: Final = 2.0
"""Maximum time that a new client waits for frontend processes to close a connection."""
_REMEMBERED_TICKS: Final = 16


class Evictable(Protocol):
    def idle_since(self) -> float | None:
        """Return when the connection was last used, on Trio's clock, or ``None`` if it is not idle."""

    async def evict(self) -> bool:
        """Close the connection unless it has just been used, and return whether it was closed.

        ``idle_since`` must return ``None`` from the start of this call, so that two new clients do not evict one connection.
        """


class RecentTicks:
    """Tells whether a timestamp from a clock that advances only in ticks is certainly old enough for an eviction.

    Such a timestamp says only that something happened before the next tick, which may have been seconds late in a busy process.
    """

    def __init__(self) -> None:
        self._ticks: deque[float] = deque(maxlen=_REMEMBERED_TICKS)

    def add(self, now: float) -> None:
        self._ticks.append(now)

    def is_idle(self, last_used: float) -> bool:
        if not self._ticks or self._ticks[-1] - last_used < MIN_IDLE_SECONDS:
            return False
        next_tick = next(tick for tick in self._ticks if tick > last_used)
        return trio.current_time() - next_tick >= MIN_IDLE_SECONDS


def source_of(address: str) -> str:
    """Return the key for per-address limits. For IPv6 it is the /64 prefix, because a host can use any address in it."""
    if ":" not in address:
        return address
    parsed = ipaddress.IPv6Address(address.partition("%")[0])
    return str(parsed.ipv4_mapped or ipaddress.IPv6Address(int(parsed) >> 64 << 64))


class Evictor:
    """The open connections of one server, by address."""

    def __init__(self) -> None:
        self._by_source: dict[str, dict[Evictable, None]] = {}

    def add(self, address: str, connection: Evictable) -> None:
        self._by_source.setdefault(source_of(address), {})[connection] = None

    def remove(self, address: str, connection: Evictable) -> None:
        source = source_of(address)
        del self._by_source[source][connection]
        if not self._by_source[source]:
            del self._by_source[source]

    async def evict_one(self, address: str) -> bool:
        """Close the longest-idle connection of an address. Return ``False`` if it has no idle one."""
        with trio.move_on_after(_MAX_WAIT_SECONDS):
            while (connection := self._longest_idle(address)) is not None:
                if await connection.evict():
                    return True
        return False

    def _longest_idle(self, address: str) -> Evictable | None:
        idle_since = {}
        for connection in self._by_source.get(source_of(address), ()):
            if (since := connection.idle_since()) is not None:
                idle_since[connection] = since
        return min(idle_since, key=idle_since.__getitem__, default=None)
