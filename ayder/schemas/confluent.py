"""Reads and writes the Confluent wire format, a header that identifies the schema that a payload was written with.

The header is a zero byte followed by the schema id as a four-byte big-endian integer. For Protobuf, the message indexes
follow: a count and then each index, all as zigzag varints. They locate the payload's message type by its position in the
file, then within that message, and so on. An empty list means the first message.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import repeat
from typing import Final

from ayder.schemas.errors import Undecodable

_HEADER: Final = struct.Struct(">BI")
HEADER_BYTES: Final = _HEADER.size
_MAX_INDEXES: Final = 16
_MAX_VARINT_BITS: Final = 35


def header_for(schema_id: int) -> bytes:
    return _HEADER.pack(0, schema_id)


def encode_message_indexes(indexes: list[int]) -> bytes:
    if indexes == [0]:  # the first message is written as an empty list
        return b"\0"
    return zigzag(len(indexes)) + b"".join(map(zigzag, indexes))


def zigzag(number: int) -> bytes:
    """Encode a signed 64-bit integer as a zigzag varint.

    The numbers 0, -1, 1, -2 and so on become 0, 1, 2, 3. The result is written seven bits at a time, lowest first, and the high
    bit of a byte says that another follows.
    """
    rest = (number << 1) ^ (number >> 63)
    if rest <= 0x7F:
        return rest.to_bytes()
    encoded = bytearray()
    while rest > 0x7F:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    encoded.append(rest)
    return bytes(encoded)


def schema_id_of(value: bytes) -> int:
    """Return the schema id in a value's Confluent header, or raise ``Undecodable``."""
    if len(value) < _HEADER.size or value[0] != 0:
        raise Undecodable("no Confluent header: expected a zero byte and a four-byte schema id")
    number: int = _HEADER.unpack_from(value)[1]
    return number


def without_same_header(values: Sequence[bytes], first_payload: bytes) -> list[bytes]:
    """Return the values' payloads, given that of the first. Raises ``Undecodable`` unless all have the same header."""
    header = values[0][: len(values[0]) - len(first_payload)]
    payloads = list(map(bytes.removeprefix, values, repeat(header)))
    if sum(map(len, values)) - sum(map(len, payloads)) != len(header) * len(values):
        raise Undecodable("the values have different headers")
    return payloads


def without_header(value: bytes) -> bytes:
    """Return a value without its Confluent header, or raise ``Undecodable``."""
    schema_id_of(value)  # checks the header
    return value[_HEADER.size :]


def split_message_indexes(value: bytes) -> tuple[tuple[int, ...], bytes]:
    """Split a Protobuf value into its Confluent header's message indexes (at least one) and payload, or raise ``Undecodable``."""
    if len(value) <= _HEADER.size or value[0] != 0:
        raise Undecodable("no Confluent header: expected a zero byte, a four-byte schema id and message indexes")
    count, position = _read_zigzag(value, _HEADER.size)
    if not 0 <= count <= _MAX_INDEXES:
        raise Undecodable(f"the Confluent header has {count} message indexes, but 0 to {_MAX_INDEXES} are allowed")
    indexes = []
    for _ in range(count):
        index, position = _read_zigzag(value, position)
        indexes.append(index)
    if not indexes:  # an empty list means the first message
        indexes.append(0)
    return tuple(indexes), value[position:]


def _read_zigzag(data: bytes, position: int) -> tuple[int, int]:
    """Read a zigzag varint and return it with the position that follows it."""
    value = shift = 0
    while position < len(data) and shift < _MAX_VARINT_BITS:
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return (value >> 1) ^ -(value & 1), position
    raise Undecodable("the message indexes in the Confluent header are truncated")
