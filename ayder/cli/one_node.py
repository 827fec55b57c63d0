"""Sends requests to one specific node, without redirects or retries.

The Python client retries until a leader responds. Status checks and shell completion need a prompt response from this
particular node, and a backup may be too large to hold in memory.
"""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

__all__ = ["NoAnswer", "get", "pieces"]

_PIECE_BYTES: Final = 1 << 18


class NoAnswer(Exception):
    """The request failed. ``status`` is the HTTP status of an unexpected response, or 0 if there was no response."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


def get(url: str, target: str, token: str = "", *, timeout_s: float) -> tuple[int, bytes]:
    """Send a GET request and return its status and body. Raise ``NoResponse`` if the connection fails."""
    try:
        with _answer(url, target, token, timeout_s) as answer:
            return answer.status, answer.read()
    except (OSError, http.client.HTTPException) as error:
        raise NoAnswer(_said(url, error)) from None


def pieces(url: str, target: str, token: str, *, timeout_s: float) -> Iterator[bytes]:
    """Yield a response body in chunks. Raise ``NoResponse`` if the request fails or the download is interrupted."""
    try:
        with _answer(url, target, token, timeout_s) as answer:
            if answer.status != 200:
                raise NoAnswer(_message(answer.read()) or f"{url} responded with status {answer.status}", answer.status)
            while piece := answer.read(_PIECE_BYTES):
                yield piece
    except (OSError, http.client.HTTPException) as error:
        raise NoAnswer(_said(url, error)) from None


def _answer(url: str, target: str, token: str, timeout_s: float) -> http.client.HTTPResponse:
    parts = urlsplit(url)
    kind = http.client.HTTPConnection if parts.scheme == "http" else http.client.HTTPSConnection
    connection = kind(parts.hostname or "", parts.port, timeout=timeout_s)
    connection.request(
        "GET", target, headers={"Authorization": f"Bearer {token}", "Connection": "close"} if token else {"Connection": "close"}
    )
    return connection.getresponse()


def _message(body: bytes) -> str:
    try:
        return str(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        return ""


def _said(url: str, error: Exception) -> str:
    return f"{url}: {getattr(error, 'strerror', None) or str(error) or type(error).__name__}"
