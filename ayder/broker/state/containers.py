"""Headers of MessagePack arrays, maps and byte strings, for checkpoints that are encoded in pieces."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

_SHORT: Final = 16


class _Container(NamedTuple):
    """The MessagePack type bytes of an array or a map.

    ``short`` is for fewer than 16 elements, and has the count added to it. ``wide`` precedes a 16-bit count, and ``wide + 1`` a
    32-bit count.
    """

    short: int
    wide: int

    def head(self, count: int) -> bytes:
        if count < _SHORT:
            return bytes((self.short | count,))
        return struct.pack(">BH", self.wide, count) if count < 1 << 16 else struct.pack(">BI", self.wide + 1, count)


ARRAY: Final = _Container(0x90, 0xDC)
MAP: Final = _Container(0x80, 0xDE)


def binary_head(length: int) -> bytes:
    """Return the shortest MessagePack header (bin 8, bin 16 or bin 32) for a byte string of this length."""
    if length < 1 << 8:
        return bytes((0xC4, length))
    return struct.pack(">BH", 0xC5, length) if length < 1 << 16 else struct.pack(">BI", 0xC6, length)
