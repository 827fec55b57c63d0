"""Records as they are read, and as they are sent.

Owns: the decoder of binary pages (docs/http/consume.md), the lines of typed batches (docs/http/produce.md), what a value may be.
Must not know: how either travels.
"""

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
"""What can be sent: ``bytes`` as they are, ``str`` as UTF-8, anything else as JSON."""

_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
_WRITE: Mapping[type, Callable[[Any], str]] = {str: encode_basestring, int: str}
"""An encoder is made anew for each call of ``_to_json``, which would take four times as long as all else about a record."""
_FRAME = struct.Struct("<IIQqIBBHIII")
_KEYS, _HEADERS, _TIMES = 1, 2, 4
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Record:
    """One record of a topic."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    """Milliseconds since 1970: the time its producer gave, else when it was stored."""
    key: bytes
    """Empty if it has none."""
    value: bytes
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises ``UnicodeDecodeError``."""
        return self.value.decode()

    @property
    def time(self) -> datetime:
        """The timestamp in UTC."""
        return _EPOCH + timedelta(milliseconds=self.timestamp_ms)

    def json(self) -> Any:
        """The value decoded from JSON. Raises ``ValueError``."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True)
class Message:
    """A record to send."""

    value: Data
    key: str | bytes | None = None
    headers: Mapping[str, str] | None = None
    partition: int | None = None
    """Without it the key chooses, else the partitions take turns."""
    timestamp_ms: int | None = None
    """Your own time; else that of the node."""

    def line(self) -> bytes:
        """As a line of a typed batch. Raises ``TypeError`` for a value that JSON does not have."""
        written = [f'"{name}":{_WRITE.get(type(field), _to_json)(field)}' for name, field in self.fields().items()]
        return f"{{{','.join(written)}}}".encode()

    def fields(self) -> dict[str, object]:
        """As the API wants it in JSON."""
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
    """The bytes that are stored for a value or key. Raises ``TypeError`` for what JSON does not have."""
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    return _to_json(data).encode()


def key_bytes(key: str | bytes) -> bytes:
    """The bytes of a key. Raises ``TypeError``: a customer's number 0 must not become a record without a key."""
    if isinstance(key, str | bytes | bytearray | memoryview):
        return as_bytes(key)
    raise TypeError(f"a key is text or bytes: write str({key!r})")


def text_or_base64(name: str, data: bytes) -> dict[str, object]:
    """A field of the API for any bytes."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": base64.b64encode(data).decode()}


def records_of(topic: str, page: bytes, factory: Callable[..., R]) -> list[R]:
    """The records of a binary page. ``factory`` takes what ``Record`` takes."""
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
    """The pieces of a column that begins ``at``; its ends count from ``start``."""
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
