"""Limits the bandwidth and adds latency between the nodes of an in-process cluster. Like TCP, these links lose nothing."""

import math
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import attrs
import pytest
import trio

from ayder.raft.peers.network import PeerNetwork

_PACKET_BYTES = 16 << 10
_BUFFERED_PACKETS = 128


@attrs.define
class Link:
    """A node's link to the others. The bandwidth and the count apply to what it receives, and the delay to both directions."""

    bytes_per_s: float = math.inf
    delay_s: float = 0.0
    carried_bytes: int = 0


class _SlowStream(trio.abc.Stream):
    def __init__(self, stream, source, target):
        self._stream, self._source, self._target = stream, source, target
        self._buffer, self._buffered = trio.open_memory_channel(_BUFFERED_PACKETS)
        self._free_at = 0.0

    async def send_all(self, data):
        for at in range(0, len(data), _PACKET_BYTES):
            packet = bytes(data[at : at + _PACKET_BYTES])
            self._free_at = max(self._free_at, trio.current_time()) + len(packet) / self._target.bytes_per_s
            await self._buffer.send((self._free_at + self._source.delay_s + self._target.delay_s, packet))

    async def deliver(self):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async with self._buffered:
                async for due, packet in self._buffered:
                    await trio.sleep_until(due)
                    self._target.carried_bytes += len(packet)
                    await self._stream.send_all(packet)

    async def receive_some(self, max_bytes=None):
        return await self._stream.receive_some(max_bytes)

    async def wait_send_all_might_not_block(self):
        await trio.lowlevel.checkpoint()

    async def aclose(self):
        self._buffer.close()
        await self._stream.aclose()


@asynccontextmanager
async def slow_links():
    """Yield each node's ``Link`` by name. Start the cluster inside this context."""
    links, dial = defaultdict(Link), PeerNetwork._dial

    async def dial_slowly(network, peer):
        stream = _SlowStream(await dial(network, peer), links[network.node_id], links[peer])
        nursery.start_soon(stream.deliver)
        return stream

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PeerNetwork, "_dial", dial_slowly)
        async with trio.open_nursery() as nursery:
            yield links
            nursery.cancel_scope.cancel()
