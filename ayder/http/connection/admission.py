"""Counts a server's connections, and decides whether a new client may connect.

A connection is *waiting* from when it begins a long poll or an event stream until it makes another kind of request. Waiting
connections have allowances of their own (``fan_out/limiter.py``), so they count neither towards ``max_connections`` nor towards
``max_connections_loopback``. They do count towards the limit of a remote address. A connection stays waiting between two polls,
because a record that answers thousands of them would otherwise lock out all other clients.

An HTTP/2 connection counts as one connection, however many streams it has. For the allowances, each of its long polls and event
streams counts as a client.

The other cluster members forward the requests of all their clients. They therefore have a higher limit, and their connections do
not count towards the total either.

At a limit, a new client replaces an idle connection (``eviction.py``) of its own address. If only the total is reached, it may
instead replace one of an address that holds at least two more, so that no address can keep all connections to itself. A client
that keeps retrying with a revoked token is never idle, so at a limit, a 401 response also closes its connection.
Such a connection is *closing* from when its client is told so. It no longer counts, because the client may replace it at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import attrs

from ayder.config.settings import HttpConfig
from ayder.formats.hosts import is_loopback
from ayder.http.connection.eviction import Evictor, source_of
from ayder.model.resources import Use
from ayder.runtime.process import files_for_clients, is_reserved

UNIX_PEER = ""
"""The address of every client of a Unix socket. They are on this machine, so they have the limit of loopback clients."""
MAX_CLOSING: Final = 1000
"""Further closing connections count like any other, so that clients which never close their end cannot use up the files."""


@attrs.define(slots=True, eq=False)
class ClientCounter:
    """Counts connected clients, in total and per source address, and enforces the connection limits."""

    config: HttpConfig
    member_addresses: Callable[[], Sequence[str]] = tuple
    """Returns the IP addresses of the other cluster members."""
    total: int = 0
    by_address: dict[str, int] = attrs.field(factory=dict)
    waiting: int = 0
    further_waiting_streams: int = 0
    """The number of long polls and event streams on HTTP/2 connections, apart from the first of each connection."""
    _waiting_by_address: Counter[str] = attrs.field(factory=Counter)
    _waiting_requests: Counter[Hashable] = attrs.field(factory=Counter)
    """The number of long polls and streams on each connection of a plain ASGI server."""
    _closing: dict[object, str] = attrs.field(factory=dict)
    """The source address of each closing connection. They are included in ``total`` and ``by_address``."""
    _closing_by_address: Counter[str] = attrs.field(factory=Counter)

    def admit(self, address: str) -> bool:
        """Count a new client and return ``True``, or return ``False`` without counting it if a limit has been reached."""
        if self.is_at_limit(address):
            return False
        self._count(source_of(address))
        return True

    def is_at_limit(self, address: str) -> bool:
        """Return whether one more connection from an address would exceed a limit."""
        is_below_client_limits = self._is_below_own_limit(address) and self._is_below_total_limit()
        return not is_below_client_limits and not self._is_member_below_its_limit(address)

    def _is_below_total_limit(self) -> bool:
        """Return whether clients other than members have fewer than ``max_connections`` that are not waiting."""
        working = self.total - len(self._closing) - self._exempt(self.waiting)
        if working < self.config.max_connections:  # usually so, which saves looking up the members
            return True
        from_members = sum(self._open_at(member) - self._waiting_by_address[member] for member in set(self._members()))
        return working - from_members < self.config.max_connections

    def _is_member_below_its_limit(self, address: str) -> bool:
        members_at_address = self._members().count(source_of(address))
        for_long_polls = for_other_requests = self.config.max_connections * members_at_address
        return members_at_address > 0 and self._is_below_own_limit(address, extra=for_long_polls + for_other_requests)

    def _open_at(self, source: str) -> int:
        return self.by_address.get(source, 0) - self._closing_by_address[source]

    def _members(self) -> list[str]:
        return [source_of(member) for member in self.member_addresses()]

    def _exempt(self, waiting: int) -> int:
        """Return how many of ``waiting`` connections are exempt from the limits.

        The allowances do not limit connections that are between two polls, so this does. Streams and long polls each get
        their allowance, and ``max_connections`` as a margin.
        """
        for_streams = for_long_polls = self.config.max_stream_subscribers + self.config.max_connections
        return min(waiting, for_streams + for_long_polls)

    def _is_below_own_limit(self, address: str, extra: int = 0) -> bool:
        source = source_of(address)
        count = self._open_at(source)
        if address == UNIX_PEER or is_loopback(address):
            return count - self._exempt(self._waiting_by_address[source]) < self.config.max_connections_loopback + extra
        return count < self.config.max_connections_per_address + extra

    async def admit_or_evict(self, address: str, evictor: Evictor) -> bool:
        """Like ``admit``, but at a limit, let the client replace an idle connection."""
        if self.admit(address):
            return True
        source = source_of(address)
        members = self._members()
        own = self._open_at(source)
        may_replace_others = self._is_below_own_limit(address)

        def choose(with_idle: Collection[str]) -> str | None:
            if source in with_idle:
                return source
            if not may_replace_others:
                return None
            larger = [other for other in with_idle if self._open_at(other) >= own + 2 and other not in members]
            return max(larger, key=self._open_at, default=None)

        self._count(source)  # in advance, so that no other client takes the evicted connection's place
        has_place = False
        try:
            has_place = await evictor.evict_one(choose)
        finally:
            if not has_place:
                self.leave(address)
        return has_place

    def _count(self, source: str) -> None:
        self.total += 1
        self.by_address[source] = self.by_address.get(source, 0) + 1

    def leave(self, address: str) -> None:
        self.total -= 1
        address = source_of(address)
        count = self.by_address[address] - 1
        if count:
            self.by_address[address] = count
        else:
            del self.by_address[address]

    # --- closing connections

    def begin_closing(self, address: str, connection: object) -> None:
        """Stop counting a connection towards the limits."""
        if connection not in self._closing and len(self._closing) < MAX_CLOSING:
            source = self._closing[connection] = source_of(address)
            self._closing_by_address[source] += 1

    def end_closing(self, connection: object) -> None:
        """Forget a connection that has ended, if it was closing. No ``await`` may come between this and ``leave``."""
        source = self._closing.pop(connection, None)
        if source is not None:
            self._closing_by_address[source] -= 1
            if not self._closing_by_address[source]:
                del self._closing_by_address[source]

    # --- waiting connections

    def count_waiting(self, address: str, change: int) -> None:
        """Note that a connection has begun (1) or ceased (-1) to be waiting."""
        source = source_of(address)
        self.waiting += change
        self._waiting_by_address[source] += change
        if not self._waiting_by_address[source]:
            del self._waiting_by_address[source]

    @contextmanager
    def waiting_request(self, address: str, connection: Hashable) -> Iterator[None]:
        """Count a connection as waiting while a request lasts. It may have many such requests at once."""
        self._waiting_requests[connection] += 1
        if self._waiting_requests[connection] == 1:
            self.count_waiting(address, 1)
        try:
            yield
        finally:
            self._waiting_requests[connection] -= 1
            if not self._waiting_requests[connection]:
                del self._waiting_requests[connection]
                self.count_waiting(address, -1)

    @property
    def exceeds_max_connections(self) -> bool:
        """Whether clients other than members would have more than ``max_connections``, with one for each waiting client."""
        return self._has_more_than(self.config.max_connections - self.further_waiting_streams)

    def _has_more_than(self, limit: int) -> bool:
        return self.total > limit and self.total - sum(self.by_address.get(member, 0) for member in set(self._members())) > limit

    def file_use(self) -> Use | None:
        """Return the waiting connections and the number at which ``lacks_files`` becomes true, or ``None`` if it never does."""
        available = files_for_clients()
        if available is None:
            return None
        limit = self.config.max_connections
        working = self.total - self.waiting
        allowed = max(available - limit, min(limit, available) - working)
        return Use(self.waiting, allowed, "waiting connections that the limit on open files allows")

    @property
    def lacks_files(self) -> bool:
        """Whether there are more than ``max_connections``, and the waiting ones leave too few files for that many others."""
        limit = self.config.max_connections
        return self._has_more_than(limit) and is_reserved(self.waiting + limit - 1)
