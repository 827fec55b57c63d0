"""The entries and changes of the KV store, and the requests that read and write them."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

from ayder.client.errors import AyderError, Conflict, OutcomeUnknown, Unavailable
from ayder.client.records import Data, as_bytes, milliseconds_of, seconds_of
from ayder.client.requests.plans import Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.typed.json_value import JsonValue

PAGE = 500
T = TypeVar("T")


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
    body = as_bytes(value)
    return Call("PUT", key_path(path, key), _version, parameters, body, headers, timeout=timeout, is_urgent=is_urgent, lane="put")


def delete_call(path: str, key: str, request_key: str, cas: int | None, timeout: float | None) -> Call[bool]:
    """Return the request that deletes a key, given the arguments of ``put_call``. Its result is whether the key existed."""
    headers = {"idempotency-key": request_key}
    return Call("DELETE", key_path(path, key), _deleted, {"cas": cas}, headers=headers, timeout=timeout, lane="delete")


def delete_key(policy: RetryPolicy, call: Call[T], if_gone: T) -> Plan[T]:
    """Send a deletion whose idempotency key the client chose. Return ``if_gone`` if it succeeded, but the response was lost.

    A store that has no space for the key still accepts a deletion without one. That is made conditional on the key's version, so
    that a retry cannot delete a later value. The version comes from a deletion with ``cas=0``, which never changes anything.

    Such a retry cannot tell whether its first attempt caused a version mismatch. If the key is gone and the caller set no
    condition, the deletion has succeeded. Otherwise its outcome is unknown.
    """
    deadline = policy.now() + (policy.timeout if call.timeout is None else seconds_of("timeout", call.timeout))
    is_conditional = call.parameters["cas"] is not None
    may_have_happened = False

    def note_unknown() -> None:
        nonlocal may_have_happened
        may_have_happened = True

    try:
        return (yield from policy.execute(replace(call, on_unknown=note_unknown)))
    except Unavailable as error:
        if error.code != "kv_full":
            raise
        if may_have_happened and not is_conditional:  # that attempt could still arrive, and delete a later value
            raise _unknown(call) from error

    version = call.parameters["cas"] or 0
    while True:
        attempt = replace(call, parameters={"cas": version}, headers={}, timeout=max(0.0, deadline - policy.now()))
        attempt.changes = version != 0
        attempt.on_unknown = note_unknown if attempt.changes else None
        try:
            return (yield from policy.execute(attempt))
        except AyderError as error:
            needs_other_version = isinstance(error, Conflict) and error.code == "cas_mismatch" and not is_conditional
            if may_have_happened and needs_other_version and error.details["current"] == 0:
                return if_gone
            if may_have_happened:
                raise _unknown(call) from error
            if not needs_other_version:
                raise
            version = error.details["current"]


def _unknown(call: Call[T]) -> OutcomeUnknown:
    reason = "a response was lost, and the KV store is too full for an idempotency key; read the key to find out"
    return OutcomeUnknown(f"DELETE {call.path} may have happened: {reason}", code="kv_full")


def get_call(path: str, key: str) -> Call[Entry | None]:
    """Return the request that reads a key. It uses the list endpoint, because only that reports the expiry time."""

    def entry_of(reply: Reply) -> Entry | None:
        items = json_of(reply)["items"]
        entry = _entry(items[0]) if items else None
        return entry if entry is not None and entry.key == key else None  # a node of 0.15.0 ignores the header

    parameters = {"prefix": _bytes(key), "limit": 1, "values": 1}
    return Call("GET", path, entry_of, parameters, headers={"ayder-one-key": "1"}, changes=False, lane="get")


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
