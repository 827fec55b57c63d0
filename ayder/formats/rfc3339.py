"""Parse the RFC 3339 times that clients send.

Accepts the forms in section 5.6, with ``t`` and ``z`` in either case, a space instead of the ``T``, any number of decimals,
and leap seconds. The other ISO 8601 forms that Python parses are accepted too.
"""

from __future__ import annotations

import datetime
import re
from typing import Final

EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
MILLISECOND: Final = datetime.timedelta(milliseconds=1)
_LEAP_SECOND: Final = re.compile(r"(?<=:59):60(?![0-9])")


def parse_time(text: str, *, default_zone: datetime.tzinfo | None = None) -> int:
    """Return milliseconds since the Unix epoch, rounded down. As in Unix time, a leap second equals the following second.

    Raises ``ValueError`` if the text is not a time, or if it has no time zone and ``default_zone`` is not given.
    """
    regular, leap_seconds = _LEAP_SECOND.subn(":59", text.upper(), count=1)
    moment = datetime.datetime.fromisoformat(regular)
    if moment.tzinfo is None:
        if default_zone is None:
            raise ValueError("it has no time zone")
        moment = moment.replace(tzinfo=default_zone)
    return (moment - EPOCH) // MILLISECOND + 1000 * leap_seconds
