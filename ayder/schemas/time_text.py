"""Formats the whole seconds of a timestamp for the decoders, which do so for every record."""

from __future__ import annotations

import datetime
from functools import lru_cache
from typing import Final

LOCAL_EPOCH: Final = datetime.datetime(1970, 1, 1)


@lru_cache(1024)  # neighbouring records often share their second
def local_time_text(seconds: int) -> str:
    """Return a time such as ``1970-01-01T00:00:01``. Raises ``OverflowError`` outside the years 1 to 9999."""
    return (LOCAL_EPOCH + datetime.timedelta(0, seconds)).isoformat()
