"""Warns about a body that JavaScript made from an unserialised object.

``fetch`` converts such a body to the text ``[object Object]``. Clients that are generated from the OpenAPI document allow that,
because a value can be any bytes. For the same reason the body is stored, and not rejected.
"""

from __future__ import annotations

import re
from typing import Final

from ayder.http.messages import Request

STRINGIFIED_OBJECT: Final = b"[object Object]"
_ONE_OR_AN_ARRAY: Final = re.compile(rb"\[object Object\](?:,\[object Object\])*+")
_EXAMINED_BYTES: Final = 64 * len(STRINGIFIED_OBJECT + b",") - 1
"""The length of an array of 64 objects. Only a prefix of this length is checked in a longer body."""
_WARNING: Final = "the text [object Object] was stored, which JavaScript sends in place of an object; use JSON.stringify"


def warn_of_stringified_object(request: Request) -> str:
    """If the body is one such object or an array of them, add an ``Ayder-Warning`` to the response, and return its text."""
    if not _ONE_OR_AN_ARRAY.fullmatch(request.body, 0, _EXAMINED_BYTES):
        return ""
    request.warn(_WARNING.encode())
    return _WARNING
