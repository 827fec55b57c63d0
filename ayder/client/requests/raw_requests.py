"""Classifies the requests of ``Client.api``, by the same rules as ``classify`` in the JavaScript client."""

from __future__ import annotations

import json
import re
from typing import Any

_URGENT_PATH = re.compile(r"/broker/(commit|queue/[^/]+/[^/]+/(receive|extend|ack|nack|release|dead-letter))")
_ADMINISTRATIVE_PATH = re.compile(
    r"/broker/(erase(/outputs)?|delete-before|retention|topics(/[^/]+(/schema)?)?|groups/[^/]+(/reset|/topics/[^/]+)?)"
    r"|/broker/queue/[^/]+/[^/]+(/(limits|filter|hold|pause|resume|purge|redrive|discard|cancel|run-now|dead-letter))?"
    r"|/(schedules|streams)/[^/]+(/(pause|resume|run))?"
    r"|/schemas/[^/]+"
)


def is_administrative(method: str, path: str, body: bytes) -> bool:
    """Return the request's ``Call.is_administrative``."""
    if method in ("GET", "HEAD", "OPTIONS"):
        return False
    if path == "/broker/commit":
        return any(commit.get("reset") for commit in _objects(_parsed(body)))
    return _ADMINISTRATIVE_PATH.fullmatch(path) is not None


def is_urgent(path: str, body: bytes) -> bool:
    """Return the request's ``Call.is_urgent``."""
    if path == "/broker/transaction" and b'"ack"' in body:
        operations = [operation for fields in _objects(_parsed(body)) for operation in _objects(fields.get("operations"))]
        return any("ack" in operation for operation in operations)
    return _URGENT_PATH.fullmatch(path) is not None


def _parsed(body: bytes) -> object:
    try:
        return json.loads(body)
    except (ValueError, RecursionError):
        return None  # the node says what is wrong with it


def _objects(value: object) -> list[dict[str, Any]]:
    """Return the objects in a JSON array, or the value itself if it is an object."""
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, dict)]
