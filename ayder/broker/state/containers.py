"""Headers of MessagePack arrays, maps and byte strings, for images that are encoded incrementally."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

_SHORT: Final = 16


class _Container(NamedTuple):
    """Type bytes of a container's fix format (to which the length is added) and of its 16-bit length format."""

    short: int
    wide: int

    def head(self, count: int) -> bytes:
        """Return the shortest header for a container with ``count`` elements."""
        if count < _SHORT:
            return bytes((self.short | count,))
        return struct.pack(">BH", self.wide, count) if count < 1 << 16 else struct.pack(">BI", self.wide + 1, count)


ARRAY: Final = _Container(0x90, 0xDC)
MAP: Final = _Container(0x80, 0xDE)


def binary_head(length: int) -> bytes:
    """Return the shortest header for a byte string of this length."""
    if length < 1 << 8:
        return bytes((0xC4, length))
    return struct.pack(">BH", 0xC5, length) if length < 1 << 16 else struct.pack(">BI", 0xC6, length)
