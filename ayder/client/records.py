"""Record types, the encoder for typed batches, and the decoder for binary pages."""

from __future__ import annotations

import base64
import json
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from json.encoder import encode_basestring
from typing import Any, TypeAlias, TypeVar

__all__ = ["Data", "Message", "Record", "as_bytes", "key_bytes", "records_of", "text_or_base64"]

Data: TypeAlias = object
"""A value to send: ``bytes`` are sent unchanged, ``str`` as UTF-8, and anything else as JSON."""

_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
_WRITE: Mapping[type, Callable[[Any], str]] = {str: encode_basestring, int: str}
"""Fast JSON encoders for common types.

``_to_json`` builds an encoder on each call, which takes four times as long as encoding the rest of a record.
"""
_FRAME = struct.Struct("<IIQqIBBHIII")
_KEYS, _HEADERS, _TIMES = 1, 2, 4
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Record:
    """A record that was read from a topic."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    """Milliseconds since the Unix epoch: the producer's timestamp if it set one, or else the time of storage."""
    key: bytes
    """The key; empty if the record has none."""
    value: bytes
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises ``UnicodeDecodeError`` if it is not valid."""
        return self.value.decode()

    @property
    def time(self) -> datetime:
        """The timestamp in UTC."""
        return _EPOCH + timedelta(milliseconds=self.timestamp_ms)

    def json(self) -> Any:
        """Return the value parsed as JSON. Raises ``ValueError`` if it is not valid."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True)
class Message:
    """A record to send with ``Topic.send_batch``. The fields are the arguments of ``Topic.send``."""

    value: Data
    key: str | bytes | None = None
    headers: Mapping[str, str] | None = None
    partition: int | None = None
    """The partition. By default it is chosen by the key, or round-robin if there is no key."""
    timestamp_ms: int | None = None
    """The timestamp in milliseconds since the Unix epoch. By default the node sets it."""

    def line(self) -> bytes:
        """Encode the record as one line of a typed batch. Raises ``TypeError`` if the value cannot be encoded as JSON."""
        written = [f'"{name}":{_WRITE.get(type(field), _to_json)(field)}' for name, field in self.fields().items()]
        return f"{{{','.join(written)}}}".encode()

    def fields(self) -> dict[str, object]:
        """Return the record as the JSON object that the API expects."""
        fields = text_or_base64("value", as_bytes(self.value))
        if self.key is not None and (key := key_bytes(self.key)):
            fields |= text_or_base64("key", key)
        if self.headers:
            fields["headers"] = dict(self.headers)
        if self.partition is not None:
            fields["partition"] = self.partition
        if self.timestamp_ms is not None:
            fields["timestamp_ms"] = self.timestamp_ms
        return fields


def as_bytes(data: Data) -> bytes:
    """Return the bytes that are stored for a value or key. Raises ``TypeError`` if it cannot be encoded as JSON."""
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    return _to_json(data).encode()


def key_bytes(key: str | bytes) -> bytes:
    """Return the bytes of a key. Raises ``TypeError`` for other types, so that an ID of 0 is not mistaken for no key."""
    if isinstance(key, str | bytes | bytearray | memoryview):
        return as_bytes(key)
    raise TypeError(f"a key must be str or bytes: write str({key!r})")


def text_or_base64(name: str, data: bytes) -> dict[str, object]:
    """Return ``data`` as a JSON field: ``name`` with text if it is valid UTF-8, or else ``name_b64`` with base64."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": base64.b64encode(data).decode()}


def records_of(topic: str, page: bytes, factory: Callable[..., R]) -> list[R]:
    """Decode a binary page. ``factory`` creates a record from the same arguments as ``Record``."""
    found: list[R] = []
    at = 0
    while at < len(page):
        end = at + 4 + int.from_bytes(page[at : at + 4], "little")
        found += _frame(topic, page[at:end], factory)
        at = end
    return found


def _frame(topic: str, frame: bytes, factory: Callable[..., R]) -> Iterator[R]:
    _, partition, base, log_time, count, flags, gap, _, value_at, key_at, header_at = _FRAME.unpack_from(frame)
    at = _FRAME.size

    def column(code: str, size: int) -> Sequence[int]:
        nonlocal at
        at += size * count
        return struct.unpack_from(f"<{count}{code}", frame, at - size * count)

    value_ends = column("I", 4)
    key_ends = column("I", 4) if flags & _KEYS else (key_at,) * count
    header_ends = column("I", 4) if flags & _HEADERS else (header_at,) * count
    times = column("q", 8) if flags & _TIMES else (-1,) * count
    keys = _cut(frame, at, key_at, key_ends, 0)
    at += key_ends[-1] - key_at
    headers = _cut(frame, at, header_at, header_ends, 0)
    at += header_ends[-1] - header_at
    values = _cut(frame, at, value_at, value_ends, gap)
    for index, (time, key, value, packed) in enumerate(zip(times, keys, values, headers, strict=True)):
        named = dict(_headers(packed)) if packed else {}
        yield factory(topic, partition, base + index, log_time if time < 0 else time, key, value, named)


def _cut(frame: bytes, at: int, start: int, ends: Sequence[int], gap: int) -> list[bytes]:
    """Split the column of a binary page that begins at byte ``at`` into its items.

    ``ends`` are the items' end positions relative to ``start``, and items are ``gap`` bytes apart.
    """
    shift = at - start
    starts = [at, *(end + gap + shift for end in ends[:-1])]
    return [frame[first : end + shift] for first, end in zip(starts, ends, strict=True)]


def _headers(packed: bytes) -> Iterator[tuple[str, str]]:
    at = 0
    while at < len(packed):
        name_end = at + 1 + packed[at]
        value_at = name_end + 2
        end = value_at + int.from_bytes(packed[name_end:value_at], "little")
        yield packed[at + 1 : name_end].decode(), _header_text(packed[value_at:end])
        at = end


def _header_text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")
