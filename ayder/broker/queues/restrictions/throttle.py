"""Enforce a queue's three limits: on concurrency, on the rate, and a hold.

A worker receives a record under a *lease*, which expires unless the worker extends it. Times are *log time*: milliseconds on the
clock of the log's entries.

The *concurrency* limit counts unexpired leases. They are in the replicated state, so the limit holds through a failover. An
expired lease does not count, although the state keeps it until its record is leased again. The state machine refuses to extend
it. An extension that was proposed in time may still be applied after the expiry, though, so the leases are counted as of the
oldest extension that is not applied yet.

The *rate* limit is a token bucket in the leader's memory. Each delivery takes a token, and none is refunded. The bucket gains
``rate`` tokens per ``period_ms`` of log time, up to ``burst``. It starts with one token, so that an election allows at most one
extra delivery. With ``rate=10``, ``period_ms=1000`` and ``burst=2``, a queue that was idle delivers two jobs at once, and then
one every 100 ms.

A *hold* allows no delivery until a given log time. It too is only in the leader's memory. The bucket keeps filling meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from ayder.broker.state.in_flight import RowGroup
from ayder.broker.state.queues import Queue
from ayder.model.commands import QueueLimits
from ayder.model.errors import AyderError, ErrorCode

RATE: Final = "rate"
CONCURRENCY: Final = "concurrency"
HOLD: Final = "hold"
MAX_HOLD_MS: Final = 3_600_000
MAX_CONCURRENCY: Final = 10_000
MAX_RATE: Final = 1_000_000
MAX_BURST: Final = 1_000_000
DEFAULT_PERIOD_MS: Final = 1_000
MAX_PERIOD_MS: Final = 86_400_000
_DEFAULT_BURST_MS: Final = 100
"""The default burst is the number of tokens that the bucket gains in this time."""


def checked_limits(
    *, concurrency: int | None = None, rate: int | None = None, period_ms: int | None = None, burst: int | None = None
) -> QueueLimits | None:
    """Return the limits with their defaults filled in, or ``None`` if none is given. Raises ``AyderError`` (invalid_request)."""
    _require_range("concurrency", concurrency, MAX_CONCURRENCY)
    _require_range("rate", rate, MAX_RATE)
    _require_range("period_ms", period_ms, MAX_PERIOD_MS)
    _require_range("burst", burst, MAX_BURST)
    if rate is None:
        if period_ms is not None or burst is not None:
            name = "burst" if period_ms is None else "period_ms"
            raise AyderError(ErrorCode.INVALID_REQUEST, f"{name}: applies only to a rate limit; give rate too", parameter=name)
        if concurrency is None:
            return None
        return QueueLimits(concurrency=concurrency)

    if period_ms is None:
        period_ms = DEFAULT_PERIOD_MS
    if burst is None:
        tokens_gained = rate * _DEFAULT_BURST_MS // period_ms
        burst = min(max(1, tokens_gained), MAX_BURST)
    return QueueLimits(concurrency=concurrency or 0, rate=rate, period_ms=period_ms, burst=burst)


def _require_range(name: str, value: int | None, maximum: int) -> None:
    if value is not None and not 1 <= value <= maximum:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"{name}: must be from 1 to {maximum}", parameter=name)


class TokenBucket:
    """Counts tokens in integers, so that rounding errors cannot add up.

    One token is ``period_ms`` *units*. The bucket therefore gains exactly ``rate`` units in each millisecond.
    """

    def __init__(self, limits: QueueLimits, now_ms: int) -> None:
        self._limits = limits
        self._units = limits.period_ms  # one token
        self._counted_to_ms = now_ms

    @property
    def tokens(self) -> int:
        return self._units // self._limits.period_ms

    def advance(self, limits: QueueLimits, now_ms: int) -> None:
        """Add the tokens that were gained until ``now_ms``, and use ``limits`` from then on. A change adds no token."""
        old = self._limits
        if now_ms > self._counted_to_ms:
            gained_units = (now_ms - self._counted_to_ms) * old.rate
            max_units = old.burst * old.period_ms
            self._units = min(self._units + gained_units, max_units)
            self._counted_to_ms = now_ms

        if limits is not old:  # the size of a unit depends on the period
            converted_units = self._units * limits.period_ms // old.period_ms
            max_units = limits.burst * limits.period_ms
            self._units = min(converted_units, max_units)
            self._limits = limits

    def take(self, count: int) -> None:
        self._units -= count * self._limits.period_ms

    def next_token_ms(self) -> int:
        """Return the log time from which the bucket holds a token."""
        missing_units = max(0, self._limits.period_ms - self._units)
        rate = self._limits.rate
        wait_ms = (missing_units + rate - 1) // rate  # rounded up
        return self._counted_to_ms + wait_ms


class Throttle:
    """Decides how many records a queue may deliver.

    In all methods, ``proposed`` is the number of records whose leases have been proposed to the log but not applied. The
    replicated state does not show them yet, so concurrent workers could otherwise exceed the concurrency limit together.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._bucket: TokenBucket | None = None
        """Kept if the rate limit is removed, so that setting it again does not refill the bucket."""
        self.extensions: list[int] = []
        """The log time at which each unapplied extension of leases was proposed, oldest first."""
        self.held_until_ms = 0
        """The log time at which the latest hold ends."""

    def applies(self, now_ms: int) -> bool:
        """Return whether the queue has a concurrency limit or a rate limit, or is on hold."""
        return self._queue.limits is not None or now_ms < self.held_until_ms

    def advance(self, now_ms: int) -> TokenBucket | None:
        """Bring the token bucket up to date and return it, or return ``None`` if the queue has no rate limit."""
        limits = self._queue.limits
        if limits is None or not limits.rate:
            return None
        if self._bucket is None:
            self._bucket = TokenBucket(limits, now_ms)
        self._bucket.advance(limits, now_ms)
        return self._bucket

    def allowance(self, wanted: int, now_ms: int, proposed: int, *, is_probe: bool = False) -> int:
        """Return how many records may be leased now, up to ``wanted``.

        A *probe* needs only one token, because its worker processes one of the records and releases the others.
        """
        if now_ms < self.held_until_ms:
            return 0
        bucket = self.advance(now_ms)
        if bucket is not None:
            tokens = bucket.tokens
            if not tokens:
                return 0
            if not is_probe:
                wanted = min(wanted, tokens)
        return self._free_slots(wanted, now_ms, proposed)

    def take(self, count: int) -> None:
        """Take the tokens for deliveries that ``allowance`` has just allowed."""
        limits = self._queue.limits
        if self._bucket is not None and limits is not None and limits.rate:
            self._bucket.take(count)

    def reached(self, now_ms: int, proposed: int) -> str:
        """Return the first of ``HOLD``, ``CONCURRENCY`` and ``RATE`` that allows no delivery now, or an empty string."""
        if now_ms < self.held_until_ms:
            return HOLD
        if not self._free_slots(1, now_ms, proposed):
            return CONCURRENCY
        bucket = self.advance(now_ms)
        if bucket is not None and not bucket.tokens:
            return RATE
        return ""

    def next_allowed_ms(self, now_ms: int, proposed: int) -> int | None:
        """Return the log time at which the limit that is reached may next allow a delivery, unless a lease ends before then.

        Return ``None`` if that is unknown, because it depends on operations that are not applied yet.
        """
        if now_ms < self.held_until_ms:
            return self.held_until_ms
        if not self._free_slots(1, now_ms, proposed):
            return min(self._lease_expiries(now_ms), default=None)
        bucket = self.advance(now_ms)
        return now_ms if bucket is None else bucket.next_token_ms()

    def _free_slots(self, wanted: int, now_ms: int, proposed: int) -> int:
        """Return how many more leases the concurrency limit allows, up to ``wanted``."""
        if not self._queue.concurrency or not wanted:
            return wanted

        # Usually enough slots are free even if no lease has expired, and then the leases need not be examined.
        free = self._queue.concurrency - proposed
        stored_leases = sum(records.leased for records in self._queue.in_flight.values())
        if free - stored_leases >= wanted:
            return wanted

        # A pending extension may renew a lease that has expired since it was proposed, so that lease must keep its slot.
        as_of_ms = self.extensions[0] if self.extensions else now_ms
        for rows in self._leased_row_groups(as_of_ms):
            unexpired_leases, _delays = rows.count_hidden(as_of_ms)
            free -= unexpired_leases
        return max(0, min(wanted, free))

    def _leased_row_groups(self, now_ms: int) -> Iterator[RowGroup]:
        """Yield the row groups that have an unexpired lease. Each holds the state of up to a few thousand unfinished records."""
        for records in self._queue.in_flight.values():
            if not records.leased:
                continue
            # A million records may be delayed, so do not count in the row groups that have no leases at all.
            for rows in filter(RowGroup.may_have_leases, records.row_groups):
                unexpired_leases, _delays = rows.count_hidden(now_ms)
                if unexpired_leases:
                    yield rows

    def _lease_expiries(self, now_ms: int) -> Iterator[int]:
        """Yield the log time at which each unexpired lease ends."""
        for rows in self._leased_row_groups(now_ms):
            for lease, until_ms in zip(rows.leases, rows.until, strict=True):
                if lease and until_ms > now_ms:  # a record without a lease is only delayed
                    yield until_ms
