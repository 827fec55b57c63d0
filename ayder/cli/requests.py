"""Represents an HTTP API request and renders it as a curl command.

The rendered command sends the same bytes as the request, sends the token when it follows a redirect, and never contains the
token itself.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

JSON: Final = "application/json"
RECORDS: Final = "application/vnd.ayder.records+ndjson"
"""Content type of a typed batch: one JSON object per line, with value, key, headers and partition."""
_encode: Final = msgspec.json.Encoder(decimal_format="number").encode
STANDARD_INPUT: Final = b"\0standard input\0"
"""Placeholder body for a request that is only printed. It makes curl read the body from standard input."""


class Call(NamedTuple):
    """An HTTP request. ``path`` is already percent-encoded (see ``path_of``); query values of ``None`` are omitted."""

    method: str
    path: str
    query: Mapping[str, Any] = MappingProxyType({})
    body: bytes | None = None
    headers: Mapping[str, str] = MappingProxyType({})
    needs_key: bool = False
    """Whether the request needs an idempotency key, because a retry would otherwise apply it twice."""
    is_repeatable: bool = True
    """Whether the request is safe to retry, because it is idempotent or carries an idempotency key."""
    upload_s: float = 0.0
    """Extra seconds to allow for sending the body."""

    @property
    def target(self) -> str:
        """The request target: the path and the query string."""
        given = without_none(self.query)
        return f"{self.path}?{urlencode(given, quote_via=quote)}" if given else self.path


def path_of(*names: str | int | bytes) -> str:
    """Join segments into a URL path, percent-encoding each one, including any slashes in it."""
    return "".join(f"/{quote(name if isinstance(name, bytes) else str(name), safe='')}" for name in names)


def without_none(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def json_call(method: str, path: str, document: Any, query: dict[str, Any] | None = None) -> Call:
    return Call(method, path, query or {}, _encode(document), {"Content-Type": JSON})


def as_curl(call: Call, url: str, *, may_use_dev: bool) -> str:
    """Render a request as a curl command for a POSIX shell.

    ``url`` is the node's base URL. With ``may_use_dev``, the command uses the development token ``dev`` if ``AYDER_TOKEN`` is not
    set.
    """
    words = ["curl -sS -L --location-trusted"]
    words.append('-H "Authorization: Bearer ${AYDER_TOKEN:-dev}"' if may_use_dev else '-H "Authorization: Bearer $AYDER_TOKEN"')
    if call.method != ("GET" if call.body is None else "POST"):
        words.append(f"-X {call.method}")
    words += [f"-H {shlex.quote(f'{name}: {value}')}" for name, value in call.headers.items()]
    words.append(shlex.quote(url + call.target))
    if call.body is None:
        return " ".join(words)
    if call.body == STANDARD_INPUT:
        return " ".join([*words, "--data-binary @-"])
    text = _readable(call.body)
    if text is not None:
        return " ".join([*words, f"--data-raw {shlex.quote(text)}"])
    octal = "".join(f"\\{byte:03o}" for byte in call.body)
    return " ".join([f"printf '{octal}' |", *words, "--data-binary @-"])


def _readable(body: bytes) -> str | None:
    """Return the body as text, or ``None`` if a terminal or shell could alter it."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return None
    return text if text.replace("\n", "").replace("\t", "").isprintable() else None
