"""Describes requests and responses for an ASGI server's access log, without credentials (guarantee H-11) or keys.

The log's format may name any part of a request, so secrets are removed from all of them: a webhook's secret from the path,
tickets and signatures from the query, and tokens from the headers. A webhook's sender may put its secret into any parameter or
header, so only a few well-known headers of such a request are kept. The keys of records and of the KV store are often personal
data, and no erasure reaches a log, so they are removed too.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import attrs

from ayder.http.messages import Request, Response

_OMITTED: Final = b"..."
_SECRET_NAME: Final = re.compile(rb"auth|api.?key|cookie|credential|password|secret|signature|ticket|token", re.IGNORECASE)
_KEY_PARAMETERS: Final = frozenset({b"after", b"after_b64", b"key", b"key_prefix", b"prefix"})
_URL_HEADER: Final = re.compile(rb"referer|location|ur[il]$")
_WEBHOOK_HEADERS: Final = frozenset(
    b"content-length content-type forwarded host referer traceparent user-agent x-forwarded-for x-real-ip x-request-id".split()
)
_URL: Final = re.compile(rb"((?:https?://[^/?]*)?)([^?#]*)\??([^#]*)", re.IGNORECASE)
_WEBHOOK_PATH: Final = re.compile(rb"(?:https?://[^/]*)?/*hooks/", re.IGNORECASE)
_UNPRINTABLE: Final = re.compile(rb'[^ -~]|"')


@attrs.frozen
class RedactingAccessLog:
    """Wraps hypercorn's ``Logger.access``. Middleware may copy a scope or respond itself, so ``remove_secrets`` is not enough."""

    _write: Callable[[dict[str, Any], dict[str, Any] | None, float], Awaitable[None]]

    async def __call__(self, scope: dict[str, Any], response: dict[str, Any] | None, seconds: float) -> None:
        logged_scope = dict(scope)
        remove_secrets(logged_scope)
        if response is not None:
            response = {**response, "headers": _logged_headers(response.get("headers", ()))}
        await self._write(logged_scope, response, seconds)


def remove_secrets(scope: dict[str, Any]) -> None:
    """Change the scope of a plain ASGI server, which logs that same object after the response."""
    path = scope.get("raw_path") or scope["path"].encode()
    method = scope.get("method", "GET")  # a WebSocket's scope has none
    request = Request(method, path.partition(b"?")[0], scope["query_string"], dict(scope["headers"]))
    scope.update(request_scope(request), type=scope["type"])


def request_scope(request: Request | None) -> dict[str, Any]:
    """Return the parts of an ASGI scope that describe a request. ``None`` stands for one that could not be parsed."""
    request = request or Request("-", b"-", b"", {})
    path, _, query = _printable(_without_secrets(request.path + b"?" + request.query)).partition(b"?")
    headers = request.headers
    if _is_webhook(request.path):
        headers = {name: value if name in _WEBHOOK_HEADERS else _OMITTED for name, value in headers.items()}
    return {
        "type": "http",
        "method": request.method,
        "path": path.decode("ascii"),
        "raw_path": path,
        "query_string": query,
        "headers": _logged_headers(headers.items()),
    }


def response_summary(response: Response, common_headers: Iterable[tuple[bytes, bytes]]) -> dict[str, Any]:
    headers = [*common_headers, *response.all_headers]
    if response.content_type:
        headers.append((b"content-type", response.content_type))
    if response.stream is None:
        headers.append((b"content-length", b"%d" % len(response.body)))
    return {"status": response.status, "headers": _logged_headers(headers)}


def _logged_headers(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    return [(name, _logged_value(name.lower(), value)) for name, value in headers]


def _logged_value(name: bytes, value: bytes) -> bytes:
    if _SECRET_NAME.search(name):
        return _OMITTED
    return _printable(_without_secrets(value) if _URL_HEADER.search(name) else value)


def _without_secrets(url: bytes) -> bytes:
    parts = _URL.match(url)
    assert parts is not None, "every group may be empty"
    origin, path, query = parts.groups()
    logged = origin + Request("GET", path, b"", {}).logged_path.encode("latin-1", "replace")
    if not query:
        return logged
    if _is_webhook(path):
        return logged + b"?" + _OMITTED
    return logged + b"?" + b"&".join(map(_logged_parameter, query.split(b"&")))


def _logged_parameter(parameter: bytes) -> bytes:
    """Omit a parameter's value if it is a secret or a key, or holds a ticket, as when one is appended with a second ``?``."""
    name = parameter.partition(b"=")[0]
    decoded_name = unquote_to_bytes(name)
    is_secret = _SECRET_NAME.search(decoded_name) or b"ticket=" in unquote_to_bytes(parameter)
    return name + b"=" + _OMITTED if is_secret or decoded_name in _KEY_PARAMETERS else parameter


def _is_webhook(path: bytes) -> bool:
    return _WEBHOOK_PATH.match(unquote_to_bytes(path)) is not None


def _printable(text: bytes) -> bytes:
    """Percent-encode the bytes that could start a line, control a terminal or end a quoted field."""
    return _UNPRINTABLE.sub(lambda found: b"%%%02X" % found[0][0], text)
