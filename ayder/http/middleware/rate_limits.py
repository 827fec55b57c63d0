"""Rate limits for each access token: a request rate, enforced by a token bucket, and a quota per UTC day (RFC 6585 section 4).

Invariants: a rejected request counts against neither limit; a clock that jumps backwards does not refill the bucket or renew the
quota; there is one entry per configured token, so the state is bounded. The state is not persisted, so a restarted node begins
with full buckets.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ayder.http.authentication.auth import Principal
from ayder.http.messages import Request
from ayder.model.errors import AyderError, ErrorCode

_DAY_S = 86_400
_HEADER_LINES = b"x-ratelimit-limit: %d\r\nx-ratelimit-remaining: %%d\r\nx-ratelimit-reset: %d\r\n"


class Usage:
    """The request rate and the daily request count of one access token, with their limits."""

    __slots__ = ("_burst", "_daily", "_day", "_filled_at_s", "_lines", "_rate", "_second", "_tokens", "_used_today", "limits")

    def __init__(self, limits: Principal, now_s: float) -> None:
        self.set_limits(limits)
        self._tokens = self._burst
        """The level of the bucket: how many requests it still allows. These are not access tokens."""
        self._filled_at_s = now_s
        self._day = int(now_s // _DAY_S)
        self._used_today = 0

    def set_limits(self, limits: Principal) -> None:
        """Apply new limits and keep the usage so far."""
        self.limits = limits
        self._rate = limits.requests_per_second
        self._daily = limits.daily
        self._burst = float(limits.burst or self._rate or 0)
        self._second = -math.inf
        self._lines = b""
        """Cached rate limit headers for the current second (``_second``), with a placeholder for the remaining request count."""

    def count(self, now_s: float) -> bytes:
        """Count a request at ``now_s`` (Unix time) and return the encoded headers for its response.

        Raises ``AyderError`` (rate_limited) with ``retry_after`` in seconds and the values of the three headers.
        """
        if not 0.0 <= now_s - self._second < 1.0:
            self._start_second(now_s)
        rate = self._rate
        daily = self._daily
        if daily is not None and self._used_today >= daily:
            midnight = (self._day + 1) * _DAY_S
            message = "this token has used up its daily quota, which resets at midnight UTC"
            raise _rate_limited(message, retry_after=max(1, math.ceil(midnight - now_s)), limit=rate or daily, reset=midnight)
        if rate is None:
            self._used_today += 1
            return self._lines % ((daily or 0) - self._used_today)
        allowance = self._tokens
        if now_s > self._filled_at_s:
            allowance += (now_s - self._filled_at_s) * rate
            self._filled_at_s = now_s
        if allowance > self._burst:
            allowance = self._burst
        if allowance < 1.0:
            self._tokens = allowance
            message = "this token has exceeded its rate limit; try again after retry_after seconds"
            raise _rate_limited(message, retry_after=1, limit=rate, reset=int(now_s) + 1)
        self._tokens = allowance = allowance - 1.0
        self._used_today += 1
        return self._lines % int(allowance)

    def postpone(self, request: Request, now_s: float) -> None:
        """Admit a request for now, and give it the current headers. ``RateLimiter.count_postponed`` decides about it later."""
        self.available(now_s)  # refills the bucket
        lines, remaining = self.spend(0)
        request.response_lines = lines % max(0, remaining)
        request.is_count_postponed = True

    def available(self, now_s: float) -> int:
        """Return how many requests ``count`` would accept at ``now_s``."""
        if not 0.0 <= now_s - self._second < 1.0:
            self._start_second(now_s)
        quota = math.inf if self._daily is None else self._daily - self._used_today
        if self._rate is None:
            return int(quota)
        if now_s > self._filled_at_s:
            self._tokens += (now_s - self._filled_at_s) * self._rate
            self._filled_at_s = now_s
        self._tokens = min(self._tokens, self._burst)
        return int(min(self._tokens, quota))

    def spend(self, requests: int) -> tuple[bytes, int]:
        """Count several requests at once, after ``available`` has allowed them. A negative number is a refund.

        Return ``(headers, remaining)``: the encoded rate limit headers, and how many more requests are allowed. The headers
        have a ``%d`` placeholder for that number.
        """
        self._used_today = max(0, self._used_today + requests)
        if self._rate is None:
            return self._lines, (self._daily or 0) - self._used_today
        self._tokens -= requests
        return self._lines, int(self._tokens)

    def _start_second(self, now_s: float) -> None:
        self._second = now_s // 1
        day = int(now_s // _DAY_S)
        if day > self._day:
            self._day = day
            self._used_today = 0
        if self._rate is None:
            self._lines = _HEADER_LINES % (self._daily or 0, (self._day + 1) * _DAY_S)
        else:
            self._lines = _HEADER_LINES % (self._rate, int(now_s) + 1)


class RateLimiter:
    """The limits of all tokens of one node."""

    def __init__(self, *, enabled: bool = True) -> None:
        self.enabled = enabled
        self._usage: dict[str, Usage] = {}

    def usage_of(self, principal: Principal, now_s: float) -> Usage | None:
        if (principal.requests_per_second is None and principal.daily is None) or not self.enabled:
            return None
        usage = self._usage.get(principal.name)
        if usage is None:
            usage = self._usage[principal.name] = Usage(principal, now_s)
        elif usage.limits is not principal:
            usage.set_limits(principal)
        return usage

    def count_postponed(self, request: Request, now_s: float, validity: Sequence[bool] = ()) -> None:
        """Apply the limits to a postponed request, given whether each of its receipts is valid.

        If all are valid, it is not counted. If only some are, it is counted, but never refused. If none is, it is treated like
        any other request, so this may raise ``AyderError`` (rate_limited).
        """
        request.is_count_postponed = False
        has_lease = any(validity)
        if has_lease and all(validity):
            return
        usage = self.usage_of(request.principal, now_s)
        if usage is None or (has_lease and usage.available(now_s) < 1):
            return
        request.response_lines = b""  # a refusal has its own rate limit headers
        request.response_lines = usage.count(now_s)


def _rate_limited(message: str, *, retry_after: int, limit: int, reset: int) -> AyderError:
    details = {"retry_after": retry_after, "rate_limit": limit, "rate_remaining": 0, "rate_reset": reset}
    return AyderError(ErrorCode.RATE_LIMITED, message, **details)
