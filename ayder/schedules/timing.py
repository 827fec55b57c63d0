"""The times at which a schedule occurs, in milliseconds since the Unix epoch.

Daylight saving time is treated as in Debian's cron:

* An expression has a *fixed time* if neither its minute nor its hour starts with ``*``. If the clocks skip that time, it occurs
  right after the jump. If they repeat it, it occurs only the first time.
* Any other expression occurs whenever the local clock matches it, so an hourly schedule stays hourly.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import islice, takewhile
from typing import Final, Protocol

import attrs
from cronsim import CronSim, CronSimError

from ayder.streams.calendar_periods import zone_named

MAX_COUNTED: Final = 1000
"""Cron occurrences can only be counted one by one, so a count stops here."""
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


class Timing(Protocol):
    """An endless series of occurrences."""

    def after(self, time_ms: int) -> Iterator[int]:
        """Yield the occurrences after ``time_ms``, in increasing order."""

    def count(self, after_ms: int, before_ms: int) -> int:
        """Return the number of occurrences strictly between two times."""


@attrs.frozen
class Interval:
    """Occurrences that are ``every_ms`` apart, one of which is at ``anchor_ms``."""

    every_ms: int
    anchor_ms: int

    def after(self, time_ms: int) -> Iterator[int]:
        while True:
            time_ms += self.every_ms - (time_ms - self.anchor_ms) % self.every_ms
            yield time_ms

    def count(self, after_ms: int, before_ms: int) -> int:
        return len(range(next(self.after(after_ms)), before_ms, self.every_ms))


class Cron:
    """The occurrences of a cron expression. Raises ``ValueError`` if the zone is unknown, or on use if the expression is bad."""

    def __init__(self, expression: str, time_zone: str | None) -> None:
        if time_zone == "localtime":
            raise ValueError("the time zone 'localtime' may differ between nodes; use an IANA name such as Europe/Berlin")
        self._expression = _ALIASES.get(expression.lower(), expression)
        self._zone = zone_named(time_zone)
        minute_and_hour = self._expression.split()[-5:-3]
        self._has_fixed_time = not any(field.startswith("*") for field in minute_and_hour)

    def after(self, time_ms: int) -> Iterator[int]:
        start = datetime.fromtimestamp(time_ms // 1000, self._zone)
        if self._has_fixed_time:  # apply daylight saving here, because cronsim's own rule ignores expressions with seconds
            start = start.replace(tzinfo=None)
        try:
            matches = CronSim(self._expression, start)
        except CronSimError as error:
            raise ValueError(
                f"{str(error).lower()} in {self._expression!r}; the fields are minute, hour, day of month, month and day of "
                "week, optionally preceded by the second"
            ) from None
        for match in matches:
            moment = self._first_moment_at(match) if self._has_fixed_time else match
            match_ms = int(moment.timestamp()) * 1000
            if match_ms > time_ms:  # around a clock change, a match may not be later than the previous one
                time_ms = match_ms
                yield match_ms
        raise ValueError(f"{self._expression!r} matches no date in the next 50 years")

    def _first_moment_at(self, local: datetime) -> datetime:
        """Return the first moment at which the local clock shows ``local`` or a later time."""
        while True:
            moment = local.replace(tzinfo=self._zone, fold=0)
            if datetime.fromtimestamp(moment.timestamp(), self._zone).replace(tzinfo=None) == local:
                return moment
            local = local.replace(second=0) + timedelta(minutes=1)

    def count(self, after_ms: int, before_ms: int) -> int:
        between = takewhile(lambda time_ms: time_ms < before_ms, self.after(after_ms))
        return sum(1 for _ in islice(between, MAX_COUNTED))


def latest_occurrence(timing: Timing, known_ms: int, now_ms: int) -> int:
    """Return the last occurrence up to ``now_ms``, by bisection. ``known_ms`` is any occurrence up to ``now_ms``."""
    latest_ms, limit_ms = known_ms, now_ms
    while next(timing.after(latest_ms)) <= now_ms:
        middle_ms = (latest_ms + limit_ms) // 2
        following_ms = next(timing.after(middle_ms))
        if following_ms <= now_ms:
            latest_ms = following_ms
        else:
            limit_ms = middle_ms
    return latest_ms
