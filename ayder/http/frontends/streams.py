"""The frontend's side of offloaded event streams: writes each chunk from the node to all streams of a subscriber group.

The node's side, and the rules that both sides follow, are in ``offloaded_streams.py``.

Invariants: a chunk goes only to the streams that were in the group when it arrived; a stream whose socket is closed or does
not accept the whole chunk is returned to the node; the node's channel is polled after every ``_WRITES_PER_ITERATION`` writes.
"""

from __future__ import annotations

import os
from collections import deque
from typing import Final

import trio

from ayder.http.frontends import wire
from ayder.http.frontends.node_channel import NodeChannel
from ayder.http.frontends.wire import ToFrontend, ToNode

__all__ = ["Streams"]

_WRITES_PER_ITERATION: Final = 256


class Streams:
    """The event streams that this frontend writes. ``run`` must be running."""

    def __init__(self, node: NodeChannel) -> None:
        self._node = node
        self._groups: dict[int, dict[int, int]] = {}
        """Socket descriptors, by subscriber group number and stream number."""
        self._parts: list[bytes] = []
        """The parts of the current chunk received so far."""
        self._to_write: deque[tuple[int, list[int], bytes]] = deque()
        """Pending writes as (group number, stream numbers, chunk)."""
        self._has_work = trio.Event()
        node.handlers |= {ToFrontend.JOIN: self._join, ToFrontend.PIECE: self._take_part, ToFrontend.LEAVE: self._leave}

    def _join(self, packet: bytes, descriptor: int) -> None:
        _, group, stream = wire.JOIN.unpack(packet)
        self._groups.setdefault(group, {})[stream] = descriptor

    def _leave(self, packet: bytes, _descriptor: int) -> None:
        _, group, stream = wire.LEAVE.unpack(packet)
        if stream in self._groups.get(group, ()):
            self._forget(group, stream)

    def _forget(self, group: int, stream: int) -> None:
        descriptors = self._groups[group]
        _close(descriptors.pop(stream))
        if not descriptors:
            del self._groups[group]

    def _take_part(self, packet: bytes, _descriptor: int) -> None:
        _, group, is_last = wire.PIECE.unpack_from(packet)
        self._parts.append(packet[wire.PIECE.size :])
        if is_last:
            self._to_write.append((group, list(self._groups.get(group, ())), b"".join(self._parts)))
            self._parts.clear()
            self._has_work.set()

    async def run(self) -> None:
        """Write chunks as they arrive, until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work = trio.Event()
            while self._to_write:
                group, streams, piece = self._to_write.popleft()
                for start in range(0, len(streams), _WRITES_PER_ITERATION):
                    self._write(group, streams[start : start + _WRITES_PER_ITERATION], piece)
                    await trio.lowlevel.checkpoint()
                self._node.send(wire.WRITTEN.pack(ToNode.WRITTEN, group))

    def _write(self, group: int, streams: list[int], piece: bytes) -> None:
        descriptors, size, write = self._groups.get(group, {}), len(piece), os.write
        for stream in streams:
            descriptor = descriptors.get(stream)
            if descriptor is None:
                continue  # the stream was removed meanwhile
            try:
                sent = write(descriptor, piece)
            except OSError:  # the socket is full or closed; the node finds out which when it writes
                sent = 0
            if sent < size:
                self._forget(group, stream)
                self._node.send(wire.BEHIND.pack(ToNode.BEHIND, group, stream, size - sent))

    def close(self) -> None:
        """Close the connections of all streams."""
        for descriptors in self._groups.values():
            for descriptor in descriptors.values():
                _close(descriptor)
        self._groups.clear()


def _close(descriptor: int) -> None:
    if descriptor >= 0:  # -1 if the descriptor was dropped because the process was at its limit
        os.close(descriptor)
