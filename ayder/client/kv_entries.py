"""The entries and changes of the KV store, and the requests that read and write them."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import quote

from ayder.client.records import Data, as_bytes, milliseconds_of
from ayder.client.requests.plans import Reply
from ayder.client.requests.retry_policy import Call, json_of
from ayder.client.typed.values import JsonValue

PAGE = 500


@dataclass(frozen=True, slots=True)
class Entry(JsonValue):
    """A key of the KV store with its value and version."""

    key: str
    """The key. Bytes that are not valid UTF-8 appear as surrogate escapes, as in file names."""
    value: bytes
    cas: int
    """The version. Pass it to ``put`` or ``delete`` to change the key only if it still has this version."""
    expires_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Change:
    """A change to a key, as reported by ``Keys.watch`` and ``Keys.follow``."""

    revision: int
    """The position of this change. Pass it as ``watch(since=...)`` to resume without missing any change."""
    type: str
    """``put``, ``delete`` or ``expire``. ``Keys.follow`` adds ``reset`` and ``listed``, which have an empty key."""
    key: str
    entry: Entry | None
    """The entry that a put stored; otherwise ``None``."""


class Listing(NamedTuple):
    """A page of entries."""

    entries: list[Entry]
    next_after: bytes | None
    """The key after which the next page starts, or ``None`` on the last page."""
    revision: int
    """The store's revision when the page was read."""


def key_path(path: str, key: str) -> str:
    """Return the URL path of a key in the namespace at ``path``."""
    return f"{path}/{quote(_bytes(key), safe='')}"


def put_call(
    path: str, key: str, value: Data, request_key: str, cas: int | None, ttl: float | None, timeout: float | None
) -> Call[int]:
    """Return the request that stores ``key`` in the namespace at ``path``. Its result is the key's new version.

    ``request_key`` is the idempotency key, and ``cas`` is the version that the key must have, if any.
    """
    parameters = {"cas": cas, "ttl_ms": milliseconds_of("ttl", ttl)}
    headers = {"idempotency-key": request_key}
    is_urgent = bool(cas and ttl)  # a program may be renewing a lock of its own making
    return Call("PUT", key_path(path, key), _version, parameters, as_bytes(value), headers, timeout=timeout, is_urgent=is_urgent)


def delete_call(path: str, key: str, request_key: str, cas: int | None, timeout: float | None) -> Call[bool]:
    """Return the request that deletes a key, given the arguments of ``put_call``. Its result is whether the key existed."""
    return Call("DELETE", key_path(path, key), _deleted, {"cas": cas}, headers={"idempotency-key": request_key}, timeout=timeout)


def get_call(path: str, key: str) -> Call[Entry | None]:
    """Return the request that reads a key. It uses the list endpoint, because only that reports the expiry time."""

    def entry_of(reply: Reply) -> Entry | None:
        entries = _listed(reply).entries
        return entries[0] if entries and entries[0].key == key else None

    return Call("GET", path, entry_of, {"prefix": _bytes(key), "limit": 1, "values": 1}, changes=False)


def list_call(path: str, prefix: str, after: bytes) -> Call[Listing]:
    """Return the request that lists a page of the keys after ``after``."""
    position = {"after_b64": base64.b64encode(after).decode()} if after else {}
    parameters = {"prefix": _bytes(prefix) or None, "limit": PAGE, "values": 1, **position}
    return Call("GET", path, _listed, parameters, changes=False)


def watch_call(path: str, since: int | None, wait_s: float, prefix: str = "") -> Call[tuple[list[Change], int]]:
    """Return the long poll for changes after the revision ``since``. Its result is the changes and the next ``since``."""
    parameters = {"watch": 1, "prefix": _bytes(prefix) or None, "since": since, "wait_ms": round(wait_s * 1000), "limit": PAGE}
    return Call("GET", path, _changed, parameters, changes=False, wait_s=wait_s)


def _listed(reply: Reply) -> Listing:
    fields = json_of(reply)
    return Listing([_entry(item) for item in fields["items"]], _name(fields, "next_after"), fields["revision"])


def _entry(fields: Mapping[str, Any]) -> Entry:
    milliseconds = fields.get("expires_at_ms")
    expires_at = None if milliseconds is None else datetime.fromtimestamp(milliseconds / 1000, UTC)
    return Entry(_text(_name(fields, "key")), base64.b64decode(fields["value"]), fields["cas"], expires_at)


def _changed(reply: Reply) -> tuple[list[Change], int]:
    fields = json_of(reply)
    changes = [
        Change(change["revision"], change["type"], _text(_name(change, "key")), _entry(change) if "value" in change else None)
        for change in fields["changes"]
    ]
    return changes, fields["next_since"]


def _name(fields: Mapping[str, Any], field: str) -> bytes | None:
    """Return a key from a response, where it is text or, if it is not valid UTF-8, base64."""
    if f"{field}_b64" in fields:
        return base64.b64decode(fields[f"{field}_b64"])
    text = fields[field]
    return None if text is None else str(text).encode()


def _bytes(key: str) -> bytes:
    if not isinstance(key, str):
        raise TypeError(f"a KV key or prefix must be a str, not {type(key).__name__}")
    return key.encode(errors="surrogateescape")


def _text(key: bytes | None) -> str:
    return (key or b"").decode(errors="surrogateescape")


def _version(reply: Reply) -> int:
    return int(json_of(reply)["cas"])


def _deleted(reply: Reply) -> bool:
    return bool(json_of(reply)["deleted"])
