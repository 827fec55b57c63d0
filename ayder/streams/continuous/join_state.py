"""The stored form of a continuous join: one entry for each *event*, which is a record that waits for a match, and the metadata.

An event is stored as ``(side, join key, event time, offset, body, matched, partition[, owners])``. It also includes its record's
key, so that it can be deleted when that key is erased. The key is encoded as decimal places of the offset. Events that releases
before 0.5.0 stored have no partition, and those of 0.1.0 no key.

The decimal places are a 1, so that even an empty key has one, and then three digits for each byte. For example, offset 42 with
the key ``b"ab"`` (bytes 97 and 98) is stored as ``42.1097098``.
"""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final, NamedTuple

from ayder.streams.continuous.join_buffer import BufferedEvent
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.fields.group_keys import key_of_values
from ayder.streams.join.windowed_join import key_parts

_DIGITS_OF_BYTE: Final = tuple([f"{byte:03}" for byte in range(256)])


class JoinMetadata(NamedTuple):
    """The values that a join stores with each commit, apart from its events."""

    counters: tuple[int, ...]
    watermark: Any
    newest_number: int
    """The number of the newest event. Events are numbered in the order in which they were read."""
    emitted_pairs: int | None = None
    """If the newest event's matches did not all fit in this commit, how many of them have been emitted so far."""

    def dump(self) -> tuple[Any, ...]:
        """Return the plain tuple to store. ``JoinMetadata(*stored)`` reverses this."""
        if self.emitted_pairs is None:
            return (self.counters, self.watermark, self.newest_number)
        return tuple(self)


def encode_event(event: BufferedEvent) -> bytes:
    offset_and_key: int | Decimal = event.offset
    if event.record_key is not None:
        key_digits = "".join(map(_DIGITS_OF_BYTE.__getitem__, event.record_key))
        offset_and_key = Decimal(f"{event.offset}.1{key_digits}")

    fields = (event.side, event.written_key, event.time_ms, offset_and_key, event.body, event.matched, event.partition)
    return pack((*fields, event.owners) if event.owners else fields)


def decode_event(number: int, state: bytes) -> BufferedEvent:
    side, written_key, time_ms, offset_and_key, body, matched, *newer_fields = unpack(state)
    key = key_of_values(key_parts(written_key))  # normalised for comparison, unlike ``written_key``
    offset, record_key = _split_offset_and_key(offset_and_key)
    partition = newer_fields[0] if newer_fields else 0
    return BufferedEvent(time_ms, number, side, key, written_key, offset, body, record_key, partition, matched, *newer_fields[1:])


def _split_offset_and_key(stored: int | Decimal) -> tuple[int, bytes | None]:
    if isinstance(stored, int):  # release 0.1.0 stored no key
        return stored, None
    offset, _, key_digits = str(stored).partition(".1")
    key_bytes = [int(key_digits[start : start + 3]) for start in range(0, len(key_digits), 3)]
    return int(offset), bytes(key_bytes)
