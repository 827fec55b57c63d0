"""The packets between a node and its frontend processes, sent over a Unix socket that preserves packet boundaries.

The first byte of a packet is its kind. The protocol has no versions, because a node starts its own frontends.
"""

from __future__ import annotations

import enum
import struct
from typing import Final

__all__ = ["BEHIND", "JOIN", "LEAVE", "MAX_PACKET_BYTES", "PIECE", "WRITTEN", "ToFrontend", "ToNode"]

MAX_PACKET_BYTES: Final = 256 << 10


class ToFrontend(enum.IntEnum):
    """The kinds of packets from the node."""

    JOIN = 16
    """Adds a stream and carries its socket descriptor. Fields: group number, stream number."""
    PIECE = 17
    """Part of a chunk for all streams of a group. Fields: group number, whether this is the last part, data."""
    LEAVE = 18
    """Removes a stream. Fields: group number, stream number."""


class ToNode(enum.IntEnum):
    """The kinds of packets from a frontend."""

    READY = 15
    """The process has started, and accepts streams."""
    BEHIND = 16
    """Returns a stream that did not accept a whole chunk. Fields: group number, stream number, unsent byte count."""
    WRITTEN = 17
    """Reports that a chunk was written to all remaining streams. Field: group number."""


JOIN: Final = struct.Struct("<BQQ")
PIECE: Final = struct.Struct("<BQ?")
LEAVE: Final = struct.Struct("<BQQ")
BEHIND: Final = struct.Struct("<BQQI")
WRITTEN: Final = struct.Struct("<BQ")
