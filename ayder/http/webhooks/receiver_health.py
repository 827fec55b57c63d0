"""A circuit breaker that decides when a receiver is called, and whether a failure uses one of the record's attempts.

A failure uses an attempt if the record may be its cause. It does not if the request never reached the receiver, if the receiver
asked for a pause, or if the receiver is down. Times are seconds on any monotonic clock.
"""

from __future__ import annotations

from typing import Final

import attrs

__all__ = ["MAX_RETRY_AFTER_S", "ReceiverHealth", "Result"]

MAX_RETRY_AFTER_S: Final = 3600
_OUTAGE_FAILURES: Final = 10
_FIRST_PAUSE_S: Final = 1.0
_MAX_PAUSE_S: Final = 30.0
_PROBE_DEPTHS: Final = 11
"""Number of probes after which the probe depth, which doubles each time, starts again from 1."""
_UNAVAILABLE: Final = (None, 502, 503, 504)


@attrs.frozen(slots=True)
class Result:
    """The result of one request. ``status`` is ``None`` if there was no response, and ``error`` is empty after a 2xx."""

    status: int | None
    error: str = ""
    sent: bool = True
    retry_after_s: float = 0.0

    @property
    def asks_for_pause(self) -> bool:
        """Whether the response concerns all requests to the receiver instead of this record."""
        return self.status == 429 or (self.status == 503 and self.retry_after_s > 0)


class ReceiverHealth:
    """The recent results of one receiver."""

    def __init__(self) -> None:
        self.failures = 0
        """Number of consecutive failures."""
        self.is_gone = False
        """Whether the receiver has responded with 410, which stops delivery."""
        self.paused_until = 0.0
        self.last: Result | None = None
        self._failed_records: set[bytes] = set()
        """The ids of the first few records among the consecutive failures."""
        self._probes = 0

    @property
    def is_down(self) -> bool:
        """Whether the receiver gets only probes: one request at a time, with growing pauses."""
        return self.failures >= _OUTAGE_FAILURES

    @property
    def probe_depth(self) -> int:
        """The position in the queue, counted from 1, of the record for the next probe.

        It varies, or a few records that the receiver always rejects would look like an outage and block the queue forever.
        """
        return 1 << (self._probes % _PROBE_DEPTHS) if self.last is not None and self.last.sent else 1

    def succeeded(self, result: Result) -> None:
        """Record a 2xx response."""
        self.last, self.failures, self._probes = result, 0, 0
        self._failed_records.clear()

    def failed(self, result: Result, record_id: bytes, now: float, *, is_probe: bool) -> bool:
        """Record a failure, and return whether it uses one of the record's attempts."""
        self.last = result
        self.failures += 1
        self._probes += is_probe
        self.is_gone = self.is_gone or result.status == 410
        if len(self._failed_records) < _OUTAGE_FAILURES:
            self._failed_records.add(record_id)
        # Repeated rejections of the same few records are more likely caused by those records than by an outage.
        is_outage = self.is_down and (result.status in _UNAVAILABLE or len(self._failed_records) >= _OUTAGE_FAILURES)
        uses_attempt = result.sent and not (is_outage or result.asks_for_pause or self.is_gone)
        if self.is_down or not uses_attempt:
            pause = min(_FIRST_PAUSE_S * 2 ** min(self._probes, _PROBE_DEPTHS), _MAX_PAUSE_S)
            self.paused_until = max(self.paused_until, now + max(pause, result.retry_after_s))
        return uses_attempt
