"""Accounts for the memory of request bodies against ``http.max_bodies_in_flight_bytes``.

A body counts while a connection receives it, and also while a task works on its request. Data derived from a body (decompressed
bytes, re-encoded text, parsed records) counts from the moment it is produced until the response is ready.

One request may exceed the limit while all others together use at most an eighth of it. Otherwise a request that expands to more
than the whole budget would get a retryable 503 forever. Other limits bound the size of a single request.

Public endpoints, such as webhooks, read a body before they know its sender. Until then, their bodies get only a quarter of the
budget, so that unauthenticated clients cannot shut out the others.
"""

from __future__ import annotations

import threading

import attrs

from ayder.http.messages import Request
from ayder.http.router import Match
from ayder.model.errors import AyderError, ErrorCode


class BodyBudget:
    """The total body memory held by a node's requests, in bytes. Thread-safe."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.held = 0
        self._lock = threading.Lock()
        self._public: BodyBudget | None = None

    def for_request(self, request: Request) -> BodyBudget:
        """Return the budget that a routed request's body counts against."""
        if not isinstance(request.route, Match) or request.route.route.scope is not None or request.principal.has_token:
            return self
        if self._public is None:
            self._public = _Share(self)
        return self._public

    def fits(self, size: int, own: int) -> bool:
        """Return whether a request that holds ``own`` bytes may receive ``size`` more."""
        return self.held + size <= self.limit

    def add(self, size: int) -> None:
        """Count bytes that are already in memory; a negative size releases them."""
        with self._lock:
            self.held += size

    def try_add(self, size: int, own: int) -> bool:
        """Reserve ``size`` more bytes for a request that already holds ``own`` bytes, and return whether that succeeded.

        It succeeds if the total stays within the limit, or if other requests hold at most an eighth of the limit.
        """
        with self._lock:
            if self.held + size > self.limit and self.held - own > self.limit // 8:
                return False
            self.held += size
            return True


class _Share(BodyBudget):
    """The quarter of a budget that endpoints without authentication may use. A single body may exceed it if there is no other."""

    def __init__(self, whole: BodyBudget) -> None:
        super().__init__(whole.limit // 4)
        self._whole = whole

    def hand_over(self, size: int) -> BodyBudget:
        """Count ``size`` held bytes only against the whole budget from now on, and return that budget."""
        super().add(-size)
        return self._whole

    def fits(self, size: int, own: int) -> bool:
        return (self.held + size <= self.limit or self.held == own) and self._whole.fits(size, own)

    def add(self, size: int) -> None:
        super().add(size)
        self._whole.add(size)

    def try_add(self, size: int, own: int) -> bool:
        if not super().try_add(size, own):
            return False
        if self._whole.try_add(size, own):
            return True
        super().add(-size)
        return False


@attrs.define(eq=False)
class Reservation:
    """One request's share of the budget."""

    _budget: BodyBudget
    size: int = 0

    def grow(self, size: int) -> None:
        """Reserve ``size`` more bytes. Raises ``AyderError`` (overloaded) if other requests have used up the budget."""
        if not self._budget.try_add(size, self.size):
            raise AyderError(
                ErrorCode.OVERLOADED,
                "request bodies in progress have reached http.max_bodies_in_flight_bytes; nothing was changed, retry later",
            )
        self.size += size

    def leave_public_share(self) -> None:
        """Stop counting against the share of unauthenticated requests, because the sender is now known."""
        if isinstance(self._budget, _Share):
            self._budget = self._budget.hand_over(self.size)

    def resize(self, size: int) -> None:
        """Set the reservation to ``size`` bytes without checking the limit."""
        self._budget.add(size - self.size)
        self.size = size
