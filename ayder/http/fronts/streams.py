"""The part of a front for event streams: writes each piece that the node sends to all streams of an audience.

Owns: the descriptors of these streams. Must not know: what a piece has, where a stream stands. The node's side, with the rules
that both keep, is ``lent_streams.py``.

Invariants: a piece goes to the streams that were there when it came, and to no other; one that does not take all of it, or is
gone, goes back to the node; the channel to the node is read again after ``_WRITES_A_TURN`` of them.
"""

from __future__ import annotations

import os
from collections import deque
from typing import Final

import trio

from ayder.http.fronts import wire
from ayder.http.fronts.node_channel import NodeChannel
from ayder.http.fronts.wire import ToFront, ToNode

__all__ = ["Streams"]

_WRITES_A_TURN: Final = 256


class Streams:
    """The event streams that a front writes. Needs ``run``."""

    def __init__(self, node: NodeChannel) -> None:
        self._node = node
        self._audiences: dict[int, dict[int, int]] = {}
        """The descriptors of each, by the numbers of the streams."""
        self._parts: list[bytes] = []
        """What has come of a piece."""
        self._to_write: deque[tuple[int, list[int], bytes]] = deque()
        """Audience, its streams, piece."""
        self._has_come = trio.Event()
        node.handlers |= {ToFront.JOIN: self._join, ToFront.PIECE: self._take_part, ToFront.LEAVE: self._leave}

    def _join(self, packet: bytes, descriptor: int) -> None:
        _, audience, stream = wire.JOIN.unpack(packet)
        self._audiences.setdefault(audience, {})[stream] = descriptor

    def _leave(self, packet: bytes, _descriptor: int) -> None:
        _, audience, stream = wire.LEAVE.unpack(packet)
        if stream in self._audiences.get(audience, ()):
            self._forget(audience, stream)

    def _forget(self, audience: int, stream: int) -> None:
        descriptors = self._audiences[audience]
        _close(descriptors.pop(stream))
        if not descriptors:
            del self._audiences[audience]

    def _take_part(self, packet: bytes, _descriptor: int) -> None:
        _, audience, is_last = wire.PIECE.unpack_from(packet)
        self._parts.append(packet[wire.PIECE.size :])
        if is_last:
            self._to_write.append((audience, list(self._audiences.get(audience, ())), b"".join(self._parts)))
            self._parts.clear()
            self._has_come.set()

    async def run(self) -> None:
        """Write what comes, until cancelled."""
        while True:
            await self._has_come.wait()
            self._has_come = trio.Event()
            while self._to_write:
                audience, streams, piece = self._to_write.popleft()
                for start in range(0, len(streams), _WRITES_A_TURN):
                    self._write(audience, streams[start : start + _WRITES_A_TURN], piece)
                    await trio.lowlevel.checkpoint()
                self._node.send(wire.WRITTEN.pack(ToNode.WRITTEN, audience))

    def _write(self, audience: int, streams: list[int], piece: bytes) -> None:
        descriptors, size, write = self._audiences.get(audience, {}), len(piece), os.write
        for stream in streams:
            descriptor = descriptors.get(stream)
            if descriptor is None:
                continue  # it has left meanwhile
            try:
                sent = write(descriptor, piece)
            except OSError:  # full, or the client is gone: the node is told that too when it writes
                sent = 0
            if sent < size:
                self._forget(audience, stream)
                self._node.send(wire.BEHIND.pack(ToNode.BEHIND, audience, stream, size - sent))

    def close(self) -> None:
        """Close the connections of all streams."""
        for descriptors in self._audiences.values():
            for descriptor in descriptors.values():
                _close(descriptor)
        self._audiences.clear()


def _close(descriptor: int) -> None:
    if descriptor >= 0:  # else the process had as many as it may have when it came
        os.close(descriptor)
