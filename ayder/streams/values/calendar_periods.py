"""Boundaries of calendar days, weeks and months in a time zone.

Queries use these as windows. For example, ``Periods("month", "Europe/Berlin").around(time_ms)`` returns the midnights in Berlin
that begin and end the month of that time. All times are Unix milliseconds.

Weeks begin on Monday. A day has 23 or 25 hours when daylight saving time starts or ends.
"""

from __future__ import annotations

import datetime
from typing import Final, Literal
from zoneinfo import ZoneInfo

from ayder.formats.rfc3339 import EPOCH, MILLISECOND

Period = Literal["day", "week", "month"]
PERIODS: Final = ("day", "week", "month")

_DAY_MS: Final = 86_400_000
# ``datetime`` supports only the years 1 to 9999. Outside these slightly narrower limits, every period is a 24-hour day.
_MIN_TIME_MS: Final = -62_000_000_000_000
_MAX_TIME_MS: Final = 250_000_000_000_000


def zone_named(name: str | None) -> datetime.tzinfo:
    """Return the named time zone, such as ``Europe/Berlin``, or UTC for ``None``. Raise ``ValueError`` if it is unknown."""
    if name is None:
        return datetime.UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"unknown time zone {name!r}; use an IANA name such as Europe/Berlin") from None


class Periods:
    """Finds the calendar period that contains a time. Caches the last result, which consecutive records usually share."""

    def __init__(self, period: Period, time_zone: str | None) -> None:
        self._period = period
        self._zone = zone_named(time_zone)
        self._cached = (0, 0)
        """The start and end of the period that was last found. At first it is empty, and so contains no time."""

    def around(self, time_ms: int) -> tuple[int, int]:
        """Return the start and end of the period that contains ``time_ms``."""
        start_ms, end_ms = self._cached
        if not start_ms <= time_ms < end_ms:
            self._cached = self._find(time_ms)
        return self._cached

    def _find(self, time_ms: int) -> tuple[int, int]:
        if not _MIN_TIME_MS < time_ms < _MAX_TIME_MS:
            start_ms = time_ms - time_ms % _DAY_MS
            return start_ms, start_ms + _DAY_MS
        day = (EPOCH + time_ms * MILLISECOND).astimezone(self._zone).date()
        if self._period == "day":
            first_day = day
            next_first_day = first_day + datetime.timedelta(days=1)
        elif self._period == "week":
            first_day = day - datetime.timedelta(days=day.weekday())
            next_first_day = first_day + datetime.timedelta(days=7)
        else:
            first_day = day.replace(day=1)
            day_in_next_month = first_day + datetime.timedelta(days=31)
            next_first_day = day_in_next_month.replace(day=1)
        return self._midnight_ms(first_day), self._midnight_ms(next_first_day)

    def _midnight_ms(self, day: datetime.date) -> int:
        return (datetime.datetime(day.year, day.month, day.day, tzinfo=self._zone) - EPOCH) // MILLISECOND
