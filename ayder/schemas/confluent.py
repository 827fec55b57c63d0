"""The Confluent wire format: the bytes before a payload that name the schema it was written with.

Owns: reading this header. Must not know: schema languages, registries.

The header is a zero byte and the schema id as a big-endian number of four bytes. With Protobuf the message indexes follow: their
count and each of them as a zigzag varint. They say which message of the schema the payload is: its place in the file, then in
that message, and so on; none stand for the first message. Source: Confluent wire format.
"""

from __future__ import annotations

import struct
from typing import Final

from ayder.schemas.errors import Undecodable

__all__ = ["HEADER_BYTES", "schema_id_of", "split_message_indexes", "without_header"]

_HEADER: Final = struct.Struct(">BI")
HEADER_BYTES: Final = _HEADER.size
_MAX_INDEXES: Final = 16
_MAX_VARINT_BITS: Final = 35


def schema_id_of(value: bytes) -> int:
    """The schema id of a framed value. Raises ``Undecodable``."""
    if len(value) < _HEADER.size or value[0]:
        raise Undecodable("no Confluent header: a zero byte and a schema id of four bytes")
    number: int = _HEADER.unpack_from(value)[1]
    return number


def without_header(value: bytes) -> bytes:
    """The payload of a framed value. Raises ``Undecodable``."""
    schema_id_of(value)
    return value[_HEADER.size :]


def split_message_indexes(value: bytes) -> tuple[tuple[int, ...], bytes]:
    """The message indexes of a framed Protobuf value, at least one, and its payload. Raises ``Undecodable``."""
    if len(value) <= _HEADER.size or value[0]:
        raise Undecodable("no Confluent header: a zero byte, a schema id of four bytes, message indexes")
    count, position = _zigzag(value, _HEADER.size)
    if not 0 <= count <= _MAX_INDEXES:
        raise Undecodable(f"{count} message indexes")
    indexes = []
    for _ in range(count):
        index, position = _zigzag(value, position)
        indexes.append(index)
    return tuple(indexes) or (0,), value[position:]


def _zigzag(data: bytes, position: int) -> tuple[int, int]:
    """A varint with its sign in the lowest bit, and the position after it."""
    value = shift = 0
    while position < len(data) and shift < _MAX_VARINT_BITS:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return (value >> 1) ^ -(value & 1), position
    raise Undecodable("the message indexes of the Confluent header end early")
