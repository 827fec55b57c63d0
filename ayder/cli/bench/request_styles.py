"""The kinds of produce request that ``ayder bench produce --request`` can send."""

from __future__ import annotations

import random
from typing import Final

MINIMAL: Final = "minimal"
"""No optional headers and no record key. This is the best case."""
APP: Final = "app"
"""A typical application's request: an HTTP library's headers, a request id, trace context and a record key."""
STYLES: Final = (MINIMAL, APP)

_USERS: Final = 20_000
_APP_HEADERS: Final = (
    b"user-agent: python-requests/2.32.3\r\naccept-encoding: gzip, deflate\r\nconnection: keep-alive\r\n"
    b"x-request-id: %032x\r\ntraceparent: 00-%032x-%016x-01\r\n"
)


def app_headers() -> bytes:
    """Return the header lines of a request in the ``app`` style, with a new request id and trace id."""
    bits = random.getrandbits
    return _APP_HEADERS % (bits(128), bits(128) | 1, bits(64) | 1)  # an id of all zeros is invalid


def app_key(number: int) -> bytes:
    """Return the percent-encoded record key of a request in the ``app`` style."""
    return b"user%d%%40example.org" % (number % _USERS)
