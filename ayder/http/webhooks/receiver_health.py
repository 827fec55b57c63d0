"""A circuit breaker that decides when a receiver is called, and whether a failure uses one of the record's attempts.

A failure uses an attempt if the record may be its cause. It does not if the request never reached the receiver, if the receiver
asked for a pause, or if the receiver is unavailable or down. A record that fails again after another one has succeeded is taken
to be the cause, whatever the status, and says nothing about the receiver.

A 5xx or a timeout is ambiguous until then, so it does not use a record's last attempt, which would create a dead letter. The
exception is a record that keeps failing while no other does, because there may be no other record to compare it with. Times are
seconds on any monotonic clock.
"""

from __future__ import annotations

import math
from typing import Final

import attrs

__all__ = ["MAX_RETRY_AFTER_S", "ReceiverHealth", "Result"]

MAX_RETRY_AFTER_S: Final = 3600
_OUTAGE_FAILURES: Final = 10
_FIRST_PAUSE_S: Final = 1.0
_MAX_PAUSE_S: Final = 30.0
_PROBE_DEPTHS: Final = (1, 8, 64, 1024)
_MAX_SUSPECTS: Final = 10_000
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

    @property
    def is_ambiguous(self) -> bool:
        """Whether the failure is as typical of an outage as of a bad record."""
        return self.status is None or self.status >= 500


class ReceiverHealth:
    """The recent results of one receiver."""

    def __init__(self) -> None:
        self.failures = 0
        """Number of consecutive failures."""
        self.failing_since = math.inf
        """The time of the first of the consecutive failures."""
        self.is_gone = False
        """Whether the receiver has responded with 410, which stops delivery."""
        self.paused_until = 0.0
        self.last: Result | None = None
        self._failed_records: set[bytes] = set()
        """The ids of the first few records among the consecutive failures."""
        self._has_kept_attempt = False
        """Whether a record has kept its last attempt during the consecutive failures."""
        self._probes = 0
        self._successes = 0
        self._suspects: dict[bytes, int] = {}
        """For each record that has failed, the value of ``_successes`` at its first failure."""

    @property
    def is_down(self) -> bool:
        """Whether the receiver gets only probes: one request at a time, with growing pauses."""
        return self.failures >= _OUTAGE_FAILURES

    @property
    def depth(self) -> int:
        """The position in the queue, counted from 1, of the record for the next request.

        It varies, or a few records that the receiver always rejects would look like an outage and block the queue forever.
        """
        if not self.is_down:
            return len(self._failed_records) + 1 if self._has_kept_attempt else 1
        return _PROBE_DEPTHS[self._probes % len(_PROBE_DEPTHS)] if self.last is not None and self.last.sent else 1

    def succeeded(self, result: Result, record_id: bytes = b"") -> None:
        """Record a 2xx response."""
        self._successes += 1
        self._suspects.pop(record_id, None)
        self.last, self.failures, self._probes = result, 0, 0
        self.failing_since, self._has_kept_attempt = math.inf, False
        self._failed_records.clear()

    def failed(self, result: Result, record_id: bytes, now: float, *, is_probe: bool, is_last_attempt: bool = False) -> bool:
        """Record a failure, and return whether it uses one of the record's attempts."""
        self.last = result
        self.is_gone = self.is_gone or result.status == 410
        may_be_record = result.sent and not (result.asks_for_pause or self.is_gone)
        if may_be_record and self._is_known_to_fail(record_id) and not self.is_down:
            return True
        fails_alone = self._failed_records == {record_id}
        self.failures += 1
        self.failing_since = min(self.failing_since, now)
        self._probes += is_probe
        if len(self._failed_records) < _OUTAGE_FAILURES:
            self._failed_records.add(record_id)
        # Repeated rejections of the same few records are more likely caused by those records than by an outage.
        is_outage = self.is_down and (result.status in _UNAVAILABLE or len(self._failed_records) >= _OUTAGE_FAILURES)
        uses_attempt = may_be_record and not is_outage and result.status not in (502, 503)
        if self.is_down or not uses_attempt:
            pause = min(_FIRST_PAUSE_S * 2 ** min(self._probes, 8), _MAX_PAUSE_S)
            self.paused_until = max(self.paused_until, now + max(pause, result.retry_after_s))
        if uses_attempt and is_last_attempt and result.is_ambiguous and not fails_alone:
            self._has_kept_attempt = True
            self.paused_until = max(self.paused_until, now + result.retry_after_s)  # a released record has no delay of its own
            return False
        return uses_attempt

    def _is_known_to_fail(self, record_id: bytes) -> bool:
        """Remember a failed record, and return whether another one has succeeded since it first failed."""
        if len(self._suspects) >= _MAX_SUSPECTS and record_id not in self._suspects:
            del self._suspects[next(iter(self._suspects))]
        return self._suspects.setdefault(record_id, self._successes) < self._successes
