"""Warns about the query parameters, values and bodies that an endpoint ignores.

Handlers reject invalid values, except those in ``_LENIENT``. These and unknown names have always been accepted, so the request
still succeeds, and its response gets an ``Ayder-Warning`` header. An ignored value is also reported in the ``warning`` field of
a JSON response.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import islice
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from ayder.http.messages import JSON, Response

_HEADER: Final = b"ayder-warning"
_EVERYWHERE: Final = ("forward", "redirect", "ticket", "timeout_ms", "timing", "durable", "linearizable_timeout_ms")
"""Parameters that are read outside the handlers. The last two are unused, but clients of ayder's C predecessor send them."""
_LENIENT: Final = {
    b"encoding": (b"b64", b"base64"),
    b"format": (b"csv", b"records", b"ndjson", b"jsonl", b"json"),
    b"forward": (b"1", b"0"),
    b"redirect": (b"1", b"0"),
    b"timing": (b"1", b"0", b"true", b"false"),
}
_ONLY_WITH_WATCH: Final = (b"since", b"start_event", b"wait_ms")
_MAX_EXAMINED: Final = 32
_MAX_QUOTED_BYTES: Final = 40


class KnownParameters:
    """The query parameters of one endpoint."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = [name.encode() for name in dict.fromkeys((*names, *_EVERYWHERE))]
        self._need_watch = _ONLY_WITH_WATCH if b"watch" in self._names else ()
        ordinary = [name for name in self._names if name not in (b"timing", *self._need_watch)]
        pairs = [b"%b=(?:%b)" % (name, b"|".join(_LENIENT.get(name, [b"[^&]*+"]))) for name in ordinary]
        self.is_ordinary = re.compile(b"(?:(?:%b)(?:&|$))*+" % b"|".join(pairs)).fullmatch
        """Matches a query string that certainly adds no header to the response: neither a warning nor ``Server-Timing``."""

    def add_warning(self, query: bytes, response: Response) -> None:
        """Report the ignored parts of a query string in its response."""
        if any(name == _HEADER for name, _ in response.headers):  # the leader may have added it
            return
        names, values = [], []
        for part in islice(filter(None, query.split(b"&")), _MAX_EXAMINED):
            name, value = map(unquote_to_bytes, part.partition(b"=")[::2])
            if name not in self._names:
                names.append(b"%b is not a parameter of this endpoint" % _quoted(name))
            elif name in self._need_watch and b"watch=" not in query:
                names.append(b"%b was ignored; it needs watch=1" % name)
            elif value and name in _LENIENT and value.lower() not in _LENIENT[name]:
                values.append(b"%b=%b was ignored; use %b" % (name, _quoted(value), b" or ".join(_LENIENT[name])))
        if names or values:
            response.headers += ((_HEADER, b"; ".join(values + names)),)
        body = response.body
        if (
            values
            and response.status == 200
            and response.content_type == JSON
            and body.endswith(b"}")
            and b'"warning":' not in body
        ):
            response.body = b'%b,"warning":"%b"}' % (body[:-1], b"; ".join(values))


def warn_of_ignored_body(body: bytes, response: Response) -> None:
    """Report a body that was sent to an endpoint that takes none."""
    warning = (_HEADER, b"this endpoint ignores the request body")
    if response.status < 300 and body.strip() != b"{}" and warning not in response.headers:
        response.headers += (warning,)


def _quoted(text: bytes) -> bytes:
    """Return client input in a form that is safe in a header and in a JSON string."""
    return quote_from_bytes(text[:_MAX_QUOTED_BYTES]).encode()
