"""Sends requests to one specific node, without redirects or retries.

The Python client retries until a leader responds. Status checks and shell completion need a prompt response from this
particular node, and a backup may be too large to hold in memory.
"""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final
from urllib.parse import urlsplit

_CHUNK_BYTES: Final = 1 << 18


class NoResponse(Exception):
    """The request failed. ``status`` is the HTTP status of an unexpected response, or 0 if there was no response."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


def get(url: str, target: str, token: str = "", *, timeout_s: float) -> tuple[int, bytes]:
    """Send a GET request and return its status and body. Raise ``NoResponse`` if the connection fails."""
    with _request(url, target, token, timeout_s) as response:
        return response.status, response.read()


def iter_chunks(url: str, target: str, token: str, *, timeout_s: float) -> Iterator[bytes]:
    """Yield a response body in pieces. Raise ``NoResponse`` if the request fails or the download is interrupted."""
    with _request(url, target, token, timeout_s) as response:
        if response.status != 200:
            raise NoResponse(error_message(response.read()) or f"{url} responded with status {response.status}", response.status)
        while piece := response.read(_CHUNK_BYTES):
            yield piece


@contextmanager
def _request(url: str, target: str, token: str, timeout_s: float) -> Iterator[http.client.HTTPResponse]:
    authorization = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with closing(_connection(url, timeout_s)) as connection:
            connection.request("GET", target, headers={**authorization, "Connection": "close"})
            with connection.getresponse() as response:
                yield response
    except (OSError, http.client.HTTPException) as error:
        raise NoResponse(f"{url}: {getattr(error, 'strerror', None) or str(error) or type(error).__name__}") from None


def _connection(url: str, timeout_s: float) -> http.client.HTTPConnection:
    parts = urlsplit(url)
    if parts.scheme == "http":
        return http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_s)

    from ayder.client.transport.connections import default_context  # noqa: PLC0415 - shell completion must start quickly

    return http.client.HTTPSConnection(parts.hostname or "", parts.port, timeout=timeout_s, context=default_context())


def error_message(body: bytes) -> str:
    """Return the message of an error response, or ``""`` if it has none."""
    try:
        return str(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        return ""
