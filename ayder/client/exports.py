"""Verifies that an export is complete, even behind a proxy that ends a broken transfer like a complete one.

Nodes before release 0.4.0 ignore ``end_marker`` and announce no marker, so their exports pass unchecked.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from ayder.client.plans import Broken, Reply

_EXPORT: Final = re.compile(r"/broker/topics/[^/?]+/export(?:\?|$)")


def needs_end_marker(method: str, path: str, parameters: Mapping[str, object]) -> bool:
    """Return whether a request is for an export, and leaves ``end_marker`` to the client."""
    return method == "GET" and bool(_EXPORT.match(path)) and "end_marker=" not in path and "end_marker" not in parameters


def without_end_marker(reply: Reply) -> Reply:
    """Remove the marker that a response announces. Raises ``Broken`` if the body does not end with it."""
    marker = reply.headers.get("ayder-end-marker")
    if marker is None:
        return reply
    last_line = marker.encode("latin-1") + b"\n"
    if not reply.body.endswith(last_line):
        raise Broken("the export broke off before its end")
    return Reply(reply.status, reply.headers, reply.body[: -len(last_line)])
