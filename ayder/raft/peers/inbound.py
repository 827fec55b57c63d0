"""Incoming peer connections: handshake, authentication, and delivery of one message at a time.

Owns: the listener's side of the handshake, one connection for each peer, the timeout of silent ones. Must not know: what a
message means, how connections are accepted.

``receive`` gets one message at a time. If it gives back a function, that is awaited before the next one, and the connection is
not read meanwhile: that is the backpressure. A newer connection of the same peer replaces the older one, which the peer has given
up. Messages that the older one has not delivered yet are dropped; one that is being delivered is finished before the newer
connection is read.

The poller reads each connection, with or without TLS, together with the client sockets, while the connection's task sleeps.

Invariants: of each peer at most one connection is read, and one waits for its turn; a message is delivered only in the name of
the peer that the handshake has proven; only exceptions of ``receive`` leave this module.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import attrs
import trio

from ayder.model.entries import NodeId
from ayder.raft.messages import Message, PeerReport
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.handshake import FIRST_WITH_REPORTS, OLDEST_VERSION, Hello, encode_hello, encode_refusal
from ayder.raft.peers.link import (
    READ_BYTES,
    LinkLost,
    NonBlockingIO,
    PeerCounters,
    PeerLimits,
    deadline,
    non_blocking_io,
    read_hello,
    read_some,
)
from ayder.raft.peers.tls import demand_name
from ayder.raft.peers.wire import FrameReader
from ayder.raft.poller import Poller
from ayder.runtime.tls import TlsStream

__all__ = ["InboundPeers"]

_REFUSALS_LOGGED_EVERY_S = 1.0
_LEAST_GROWTH_BYTES = 64 << 10
"""An incomplete frame must grow by this much within the silence timeout; pings alone are far less."""
logger = logging.getLogger("ayder.raft.peer_inbound")


class _FrameGrowth:
    """Notices a frame that never becomes complete, because its length was damaged on the way.

    Such a frame swallows what follows it. The pings in it keep the connection open, and a peer that sends little would not be
    understood for hours.
    """

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._since = trio.current_time()
        self._bytes = 0

    def check(self, received: int, *, same_frame: bool) -> None:
        """Count what was received. Raises ``ProtocolError`` when the same frame has hardly grown for the length of the window."""
        now = trio.current_time()
        self._bytes += received
        if not same_frame or self._bytes >= _LEAST_GROWTH_BYTES:
            self._since, self._bytes = now, 0
        elif now - self._since > self._window_s:
            raise ProtocolError("a frame does not come to its end")


@attrs.define(slots=True, eq=False)
class _Connection:
    sender: NodeId
    stream: trio.abc.Stream
    newest_version: int
    """The newest protocol version that the peer speaks."""
    reader: FrameReader
    growth: _FrameGrowth
    unhandled: deque[Message] = attrs.field(factory=deque)
    """Messages that were read and not handled yet."""
    pause: Callable[[], Awaitable[None]] | None = None
    """What must be called and awaited before the next message is handled."""
    run_id: int = 0
    """The process of the peer, as its report named it; 0: it sent none."""
    heard_at: float = 0.0
    """When something came on it last."""
    ended: trio.Event = attrs.field(factory=trio.Event)
    over: str = ""
    """Why the connection ended; empty while it lasts."""
    waiting: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    """The scope in which its task waits for data or for its turn."""

    def is_over(self) -> bool:
        """Whether it was ended; another task may do that while its own task waits."""
        return bool(self.over)

    def end(self, why: str) -> None:
        """Have its task stop reading."""
        self.over = self.over or why
        self.ended.set()
        self.waiting.cancel()


class InboundPeers:
    """The connections that peers have made to this node.

    ``counters`` has an entry for each peer that may connect. ``heard`` is called with the name of each peer that connects.
    For ``strange_cluster`` and ``receiving`` see ``PeerNetwork``.
    """

    def __init__(
        self,
        node_id: NodeId,
        cluster_id: bytes,
        *,
        limits: PeerLimits,
        counters: dict[NodeId, PeerCounters],
        receive: Callable[[NodeId, Message], Callable[[], Awaitable[None]] | None],
        heard: Callable[[NodeId], None],
        strange_cluster: Callable[[NodeId, bytes], None] = lambda _peer, _cluster_id: None,
        receiving: Callable[[NodeId], None] = lambda _peer: None,
        poller: Poller | None = None,
    ) -> None:
        self.refused = 0
        """How many connections were refused."""
        self._oldest_version = OLDEST_VERSION
        self._node_id = node_id
        self.cluster_id = cluster_id
        """That of this node; peers of another one are refused."""
        self._limits = limits
        self._counters = counters
        self._receive = receive
        self._heard = heard
        self._strange_cluster = strange_cluster
        self._receiving = receiving
        self._poller = poller
        self._handshakes = 0
        """Connections without a hello yet."""
        self._current: dict[NodeId, _Connection] = {}
        """The newest connection of each peer."""
        self._turns: dict[NodeId, trio.Lock] = {}
        """Held by the connection of a peer that is read."""
        self._next_refusal_log = 0.0
        self._unlogged_refusals = 0

    def is_connected(self, peer: NodeId) -> bool:
        """Whether this peer has a connection to this node."""
        return peer in self._current

    def newest_version(self, peer: NodeId) -> int:
        """The newest protocol version that the connected peer speaks; 0 when it has no connection to this node."""
        return self._current[peer].newest_version if peer in self._current else 0

    def demand_version(self, oldest: int) -> None:
        """Speak no protocol version before ``oldest`` from now on. Connections of peers that know none of them end."""
        self._oldest_version = oldest
        for connection in self._current.values():
            if connection.newest_version < oldest:
                connection.end(f"it speaks protocol versions up to {connection.newest_version}, here from {oldest} on")

    def forget(self, peer: NodeId) -> None:
        """The peer was removed from the cluster: end its connection."""
        if peer in self._current:
            self._current[peer].end("it is no member any more")

    async def serve(self, stream: trio.abc.Stream, origin: str) -> None:
        """Serve one connection until it ends. ``origin`` is its address, for the log."""
        try:
            connection = await self._accept_hello(stream)
            if connection is not None:
                await self._take_turn(connection)
        except (LinkLost, ProtocolError) as error:
            self._log_refusal(origin, str(error))
        finally:
            await trio.aclose_forcefully(stream)

    # -- handshake -----------------------------------------------------------------------------------------------
    async def _accept_hello(self, stream: trio.abc.Stream) -> _Connection | None:
        if self._handshakes >= self._limits.max_handshakes:
            raise ProtocolError("too many connections have not said their name")
        self._handshakes += 1
        try:
            with deadline(self._limits.handshake_timeout_s, "no hello"):
                if isinstance(stream, TlsStream):
                    await stream.tls.handshake()
                hello = await read_hello(stream)
                objection = self._objection(hello, stream)
                if objection:
                    await stream.send_all(encode_refusal(objection))
                    raise ProtocolError(objection)
                await stream.send_all(encode_hello(self._answer(hello)))
            reader = FrameReader(hello.sender, max_frame_bytes=self._limits.max_frame_bytes)
            growth = _FrameGrowth(self._limits.silence_timeout_s)
            connection = _Connection(hello.sender, stream, hello.newest, reader, growth)
            await self._refuse_double(connection)
        finally:
            self._handshakes -= 1
        return self._register(connection) if hello.sender in self._counters else None

    async def _refuse_double(self, connection: _Connection) -> None:
        """Raise ``ProtocolError`` when another process of the same name is connected, and lives.

        After a restart the connection of the process before may still be open here. It ends soon, or nothing comes on it.
        """
        older = self._current.get(connection.sender)
        if older is None or not older.run_id or connection.newest_version < FIRST_WITH_REPORTS:
            return
        with deadline(self._limits.handshake_timeout_s, "no report"):
            while not connection.unhandled:
                connection.unhandled += connection.reader.receive_data(await read_some(connection.stream))
        first = connection.unhandled[0]
        if not isinstance(first, PeerReport) or first.run_id == older.run_id:
            return
        half_s = self._limits.double_timeout_s / 2
        halfway = trio.current_time() + half_s
        with trio.move_on_after(2 * half_s):
            await older.ended.wait()
        if self._current.get(connection.sender) is older and not older.is_over() and older.heard_at >= halfway:
            reason = f"another process runs as {connection.sender} and is connected: one of them was started on a copy"
            with suppress(LinkLost), deadline(self._limits.handshake_timeout_s, "the peer stays"):
                await connection.stream.send_all(encode_refusal(reason))
                while True:  # closed with unread bytes, the connection could end before the peer has read why
                    await read_some(connection.stream)
            raise ProtocolError(reason)

    def _answer(self, hello: Hello) -> Hello:
        return Hello(self.cluster_id, self._node_id, hello.sender, self._oldest_version)

    def _objection(self, hello: Hello, stream: trio.abc.Stream) -> str | None:
        if hello.cluster_id != self.cluster_id:
            if self._objection_within(attrs.evolve(hello, cluster_id=self.cluster_id), stream) is None:
                self._strange_cluster(hello.sender, hello.cluster_id)  # this node may join that cluster now
            if hello.cluster_id != self.cluster_id:
                return f"cluster {hello.cluster_id.hex()} is not ours, {self.cluster_id.hex()}"
        return self._objection_within(hello, stream)

    def _objection_within(self, hello: Hello, stream: trio.abc.Stream) -> str | None:
        """The objection to a peer that is of this cluster."""
        objection = hello.objection(cluster_id=self.cluster_id, node_id=self._node_id, oldest=self._oldest_version)
        if objection is None and hello.sender not in self._counters:
            objection = f"{hello.sender} is not a member"
        if objection is None:
            try:
                demand_name(stream, hello.sender)
            except ProtocolError as error:
                objection = str(error)
        return objection

    def _register(self, connection: _Connection) -> _Connection:
        older = self._current.get(connection.sender)
        self._current[connection.sender] = connection
        if older is not None:
            older.end("a newer connection replaced it")
        self._heard(connection.sender)
        return connection

    def _log_refusal(self, origin: str, reason: str) -> None:
        """Log at most one line a second, so that repeated attempts do not fill the disk."""
        self.refused += 1
        now = trio.current_time()
        if now < self._next_refusal_log:
            self._unlogged_refusals += 1
            return
        self._next_refusal_log = now + _REFUSALS_LOGGED_EVERY_S
        logger.warning("refused a peer connection from %s: %s (%d others before it)", origin, reason, self._unlogged_refusals)
        self._unlogged_refusals = 0

    # -- messages ------------------------------------------------------------------------------------------------
    async def _take_turn(self, connection: _Connection) -> None:
        sender = connection.sender
        turn = self._turns.setdefault(sender, trio.Lock())
        mine = False
        try:
            with connection.waiting:
                await turn.acquire()
                mine = True
            if mine and not connection.is_over():
                logger.info("%s connected to us", sender)
                await self._read(connection)
        except (LinkLost, ProtocolError) as error:
            connection.end(str(error))
        finally:
            connection.ended.set()
            if mine:
                turn.release()
            if self._current.get(sender) is connection:
                del self._current[sender]
            if mine:
                logger.info("the connection of %s is over: %s", sender, connection.over or "this node stops")

    async def _read(self, connection: _Connection) -> None:
        """Read the connection and have its messages handled, until it is over."""
        connection.heard_at = trio.current_time()
        io = non_blocking_io(connection.stream)
        self._handle(connection)
        while not connection.is_over():
            if connection.pause is not None:
                await connection.pause()
                connection.pause = None
                self._handle(connection)
            elif self._poller is not None and io is not None:
                await self._until_paused(connection, self._poller, io)
            else:
                with deadline(self._limits.silence_timeout_s, "nothing was heard") as connection.waiting:
                    data = await read_some(connection.stream)
                self._received(connection, data)

    async def _until_paused(self, connection: _Connection, poller: Poller, io: NonBlockingIO) -> None:
        """Have the poller read the connection until it is over, its messages must wait, or the peer is silent."""
        silence_s = self._limits.silence_timeout_s
        poller.watch(io.descriptor, partial(self._readable, connection, io))
        try:
            while not connection.is_over() and connection.pause is None:
                silent_at = connection.heard_at + silence_s
                if trio.current_time() >= silent_at:
                    raise LinkLost(f"nothing was heard for {silence_s:g} s")
                with trio.CancelScope(deadline=silent_at) as connection.waiting:
                    await trio.sleep_forever()
        finally:
            poller.forget(io.descriptor)

    def _readable(self, connection: _Connection, io: NonBlockingIO) -> None:
        """Callback of the poller: data have arrived, or the end of the connection."""
        if connection.is_over() or connection.pause is not None:
            return
        try:
            data = io.recv(READ_BYTES)
            if data:
                self._received(connection, data)
            else:
                connection.end("the peer closed it")
        except BlockingIOError:
            return
        except (OSError, ProtocolError) as error:
            connection.end(str(error))

    def _received(self, connection: _Connection, data: bytes) -> None:
        if connection.is_over():
            return
        reader = connection.reader
        connection.heard_at = trio.current_time()
        self._counters[connection.sender].received_bytes += len(data)
        kept = reader.kept_bytes
        connection.unhandled += reader.receive_data(data)
        same_frame = kept > 0 and reader.kept_bytes == kept + len(data)
        connection.growth.check(len(data), same_frame=same_frame)
        if same_frame:
            self._receiving(connection.sender)
        self._handle(connection)

    def _handle(self, connection: _Connection) -> None:
        """Have the messages that were read handled, until the next one must wait or the connection is over."""
        sender, unhandled = connection.sender, connection.unhandled
        while unhandled and connection.pause is None and not connection.is_over():
            message = unhandled.popleft()
            if isinstance(message, PeerReport):
                connection.run_id = message.run_id
            self._counters[sender].received_messages += 1
            connection.pause = self._receive(sender, message)
            if connection.pause is not None:
                connection.waiting.cancel()
