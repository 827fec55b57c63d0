"""Network fault injection for a local cluster, with one TCP proxy per directed link.

A node's connection to a peer carries only that node's messages, so cutting one link gives a one-way partition. As in a real
network, a cut is silent: connections stay open, and new ones are accepted but carry nothing. When the link heals, the queued
bytes arrive late but in order, as with TCP.

A *ghost* is a harsher fault: bytes from an old connection arrive after the sender has opened a new one.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial

import attrs
import trio

__all__ = ["Link", "Network", "open_network"]

_CHUNK_BYTES = 64 << 10
_MAX_HELD_BYTES = 8 << 20
_GONE = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)


@attrs.define(eq=False)
class _Pair:
    """A connection from the source node, and the proxy's matching connection to the target."""

    source: trio.SocketStream
    target: trio.SocketStream | None = None
    held: list[bytes] | None = None
    """The bytes held back while this connection is a ghost, or else ``None``."""


class Link:
    """The proxy for all connections from ``source`` to ``target``."""

    def __init__(self, source: str, target: str, address: tuple[str, int], listener: trio.SocketListener, seed: str) -> None:
        self.source, self.target = source, target
        self.address = address
        self.listener = listener
        self.port: int = listener.socket.getsockname()[1]
        self.delay_s = 0.0
        self.connections = 0
        self.flipped_bytes = 0
        self.ghosts = 0
        """Number of old connections whose bytes were delivered after a newer one had been opened."""
        self._flips = 0
        self._chance = random.Random(seed)
        self._open = trio.Event()
        self._open.set()
        self._pairs: set[_Pair] = set()

    # -- faults -----------------------------------------------------------------------------------------------------
    @property
    def is_cut(self) -> bool:
        """Whether the link is cut."""
        return not self._open.is_set()

    def cut(self) -> None:
        """Block all traffic until ``heal`` is called."""
        if not self.is_cut:
            self._open = trio.Event()

    def heal(self) -> None:
        """Deliver the queued bytes and remove any delay."""
        self.delay_s = 0.0
        self._open.set()

    def reset(self) -> None:
        """Close all connections."""
        for pair in self._pairs:
            pair.source.socket.close()

    def flip(self, count: int = 1) -> None:
        """Flip one bit in each of the next ``count`` chunks."""
        self._flips += count

    async def ghost(self, hold_s: float, release_after_s: float) -> None:
        """Hold back the bytes of the open connections, close them at the source, then deliver the bytes late."""
        old = list(self._pairs)
        for pair in old:
            pair.held = []
        try:
            await trio.sleep(hold_s)
            for pair in old:
                pair.source.socket.close()
            newer = self.connections
            await trio.sleep(release_after_s)
            for pair in old:
                await self._haunt(pair, haunts=self.connections > newer)
        finally:
            for pair in old:
                if pair.target is not None:
                    pair.target.socket.close()

    async def _haunt(self, pair: _Pair, *, haunts: bool) -> None:
        held, pair.held = pair.held or [], None
        try:
            if pair.target is not None and held:
                with trio.move_on_after(1):
                    await pair.target.send_all(b"".join(held))
                self.ghosts += haunts
        except _GONE:
            pass  # the target has closed the old connection, as it should

    # -- the proxy --------------------------------------------------------------------------------------------------
    async def serve(self, stream: trio.SocketStream) -> None:
        """Proxy one connection from the source."""
        pair = _Pair(stream)
        self._pairs.add(pair)
        self.connections += 1
        try:
            await self._open.wait()
            pair.target = await trio.open_tcp_stream(*self.address)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, pair, pair.source, pair.target, nursery.cancel_scope)
                await self._pump(pair, pair.target, pair.source, nursery.cancel_scope)
        except* _GONE:
            pass  # one side disconnected
        finally:
            self._pairs.discard(pair)
            stream.socket.close()
            if pair.target is not None and pair.held is None:
                pair.target.socket.close()

    async def _pump(self, pair: _Pair, here: trio.SocketStream, there: trio.SocketStream, scope: trio.CancelScope) -> None:
        size = 0
        while size < _MAX_HELD_BYTES and (data := await here.receive_some(_CHUNK_BYTES)):
            if here is pair.source:
                if pair.held is not None:
                    pair.held.append(bytes(data))
                    size += len(data)
                    continue
                if self.delay_s:
                    await trio.sleep(self.delay_s * self._chance.random())
                data = self._flipped(bytes(data))
            await self._open.wait()
            await there.send_all(data)
        scope.cancel()

    def _flipped(self, data: bytes) -> bytes:
        if not self._flips:
            return data
        self._flips -= 1
        self.flipped_bytes += 1
        at = self._chance.randrange(len(data))
        return data[:at] + bytes((data[at] ^ (1 << self._chance.randrange(8)),)) + data[at + 1 :]


class Network:
    """All links of a cluster, by (from, to)."""

    def __init__(self, links: Mapping[tuple[str, str], Link]) -> None:
        self.links = dict(links)

    def cut(self, source: str, target: str) -> None:
        """Cut the link in one direction."""
        self.links[source, target].cut()

    def isolate(self, names: Iterable[str]) -> None:
        """Cut all links, in both directions, between these nodes and the others."""
        inside = set(names)
        for (source, target), link in self.links.items():
            if (source in inside) != (target in inside):
                link.cut()

    def heal(self) -> None:
        """Heal all links."""
        for link in self.links.values():
            link.heal()


@asynccontextmanager
async def open_network(addresses: Mapping[str, tuple[str, int]], seed: int) -> AsyncIterator[Network]:
    """Run a proxy for every ordered pair of nodes during the block. ``addresses`` are the real peer addresses."""
    async with trio.open_nursery() as nursery:
        links = {}
        for source in addresses:
            for target, address in addresses.items():
                if source != target:
                    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
                    link = links[source, target] = Link(source, target, address, listener, f"{seed} {source} {target}")
                    nursery.start_soon(partial(trio.serve_listeners, link.serve, [listener]))
        try:
            yield Network(links)
        finally:
            nursery.cancel_scope.cancel()
