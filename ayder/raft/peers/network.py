"""The peer network of one node: a listener, and one outgoing connection to every other member.

Owns: sockets, the addresses of the members, the lifetime of connections. Must not know: what a message means, consensus, the log.

Every node dials every other one, and a connection carries only messages of its dialer, requests and answers alike. Raft's
messages are one-way, so an answer need not be matched with a request. Between two nodes there are two connections, which fail
independently.

Invariants: a fault of a peer or of the network ends connections and nothing else; exceptions of ``receive``, ``next_append`` and
``lost`` (other than ``ProtocolError`` by ``receive``) leave through ``run``; without TLS no byte leaves this machine. Source:
guarantee H-8; docs/peer-protocol.md.
"""

from __future__ import annotations

import functools
import random
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping

import attrs
import trio

from ayder.model.entries import LogIndex, NodeId
from ayder.raft import system_clocks
from ayder.raft.messages import Message, PeerReport
from ayder.raft.peers.handshake import CLUSTER_ID_BYTES, NEWEST_VERSION, OLDEST_VERSION, Hello
from ayder.raft.peers.inbound import InboundPeers
from ayder.raft.peers.link import PeerCounters, PeerLimits
from ayder.raft.peers.outbound import OutboundPeer
from ayder.raft.peers.tls import PeerContexts, PeerTls, demand_loopback, demand_name
from ayder.raft.poller import Poller
from ayder.runtime import platform
from ayder.runtime.tls import TlsSocket, TlsStream

__all__ = ["NetworkFacts", "PeerClocks", "PeerFacts", "PeerLimits", "PeerNetwork", "PeerTls"]

Address = tuple[str, int]
_BACKLOG = 128


@attrs.frozen(slots=True)
class PeerClocks:
    """What the clocks of a peer showed in its last ``PeerReport``, in milliseconds since 1970."""

    wall_ms: int
    log_time_ms: int
    at_ns: int
    """This node's ``CLOCK_BOOTTIME`` in nanoseconds when the report arrived."""


@attrs.frozen(slots=True)
class PeerFacts:
    """The state of the connections with one peer, for metrics. The counters are a copy."""

    connected: bool
    """Whether this node has a connection to the peer."""
    connected_to_us: bool
    """Whether the peer has a connection to this node."""
    rtt_s: float | None
    """The time from the last hello to its answer."""
    queued_messages: int
    queued_bytes: int
    counters: PeerCounters
    refusal: str = ""
    """Why the peer refuses this node; empty when it accepts it, or does not answer."""
    has_double: bool = False
    """Whether it refuses this node because another process of the same name is connected with it."""
    newest_version: int = 0
    """The newest protocol version that the peer named in its last hello; 0: not known."""
    clocks: PeerClocks | None = None
    """``None`` until the peer reported."""
    erased_index: LogIndex = 0
    """The newest erasure of which the files of the peer have nothing left, as it reported."""


@attrs.frozen(slots=True)
class NetworkFacts:
    """The state of the peer network, for metrics."""

    peers: dict[NodeId, PeerFacts]
    refused_connections: int
    unroutable_messages: int
    """Messages to nodes that are not members."""


def _ignore_loss(_peer: NodeId) -> None:
    """The default of ``lost``, ``unreachable`` and ``receiving``."""


def _ignore_strangers(_peer: NodeId, _cluster_id: bytes) -> None:
    """The default of ``strange_cluster``."""


def _no_greeting(_peer: NodeId, _version: int) -> None:
    """The default of ``greet``."""


def _nothing() -> int:
    """The default of ``log_time_ms`` and ``erased_index``."""
    return 0


class PeerNetwork:
    """Sends messages to the other members and receives theirs.

    ``addresses`` says where each member listens; this node's own entry is ignored. ``receive`` gets one message at a time from
    each peer; if it gives back a function, that is awaited before that peer is read again. ``next_append`` gives the next append,
    or a function that reads it from the disk; ``None`` when there is nothing to send *now*, and it is called again after
    ``wake``. ``poller`` reads the connections. ``lost`` is called when a connection to a peer ended: messages in flight
    may be lost. ``greet`` is called with a peer and the protocol version when this node has connected to it, and gives the first
    message of the connection. ``unreachable`` is called when an attempt to connect failed. ``log_time_ms`` gives log time,
    ``erased_index`` the newest erasure of which the files of this node have nothing left.
    ``receiving`` is called when more bytes of an incomplete message have arrived from a peer.
    ``strange_cluster`` is called with a peer and a cluster id, when the peer must be refused only because it names that one. The
    node may ``join`` it before it returns.

    Raises ``ValueError`` when a cluster id has not 16 bytes or a plain connection would leave this machine, ``OSError`` when a
    certificate cannot be used.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        cluster_id: bytes,
        addresses: Mapping[NodeId, Address],
        bind: Address,
        tls: PeerTls | None,
        limits: PeerLimits,
        receive: Callable[[NodeId, Message], Callable[[], Awaitable[None]] | None],
        next_append: Callable[[NodeId], Message | Callable[[], Awaitable[Message | None]] | None],
        lost: Callable[[NodeId], None] = _ignore_loss,
        greet: Callable[[NodeId, int], Message | None] = _no_greeting,
        unreachable: Callable[[NodeId], None] = _ignore_loss,
        receiving: Callable[[NodeId], None] = _ignore_loss,
        log_time_ms: Callable[[], int] = _nothing,
        erased_index: Callable[[], LogIndex] = _nothing,
        strange_cluster: Callable[[NodeId, bytes], None] = _ignore_strangers,
        jitter: Callable[[], float] = random.SystemRandom().random,
        poller: Poller | None = None,
    ) -> None:
        if len(cluster_id) != CLUSTER_ID_BYTES:
            raise ValueError(f"a cluster id has {CLUSTER_ID_BYTES} bytes, not {len(cluster_id)}")
        if tls is None:
            demand_loopback([bind[0]])
        self.node_id = node_id
        self._cluster_id = cluster_id
        self._bind = bind
        self._limits = limits
        self._next_append = next_append
        self._lost = lost
        self._greet = greet
        self._unreachable = unreachable
        self._log_time_ms = log_time_ms
        self._erased_index = erased_index
        self._jitter = jitter
        self.tls = tls
        """The files of the certificate; ``None``: all members are on this machine."""
        self._contexts = tls.contexts() if tls else None
        self._poller = poller
        self._counters: dict[NodeId, PeerCounters] = {}
        self._outbound: dict[NodeId, OutboundPeer] = {}
        self._addresses: dict[NodeId, Address] = {}
        self._nursery: trio.Nursery | None = None
        self._unroutable = 0
        self._clocks: dict[NodeId, PeerClocks] = {}
        self._erased: dict[NodeId, LogIndex] = {}
        self._oldest_version = OLDEST_VERSION
        self.bound: list[Address] = []
        """The addresses of the listener, once ``run`` has started."""
        self._inbound = InboundPeers(
            node_id, cluster_id, limits=limits, counters=self._counters, poller=poller,
            receive=receive, receiving=receiving, heard=self._heard, strange_cluster=strange_cluster,
        )  # fmt: skip
        self.set_addresses(addresses)

    # -- for the node: none of these waits -----------------------------------------------------------------------
    def send(self, to: NodeId, message: Message) -> None:
        """Queue a message. It may be lost, and is counted then. Raises ``ValueError`` when it does not fit a frame."""
        assert message.sender == self.node_id, message
        peer = self._outbound.get(to)
        if peer is None:
            self._unroutable += 1
        else:
            peer.send(self._stamped(message))

    def wake(self, to: NodeId) -> None:
        """There may be an append for this peer: its stream calls ``next_append`` until that gives ``None``."""
        peer = self._outbound.get(to)
        if peer is not None:
            peer.wake()

    def set_addresses(self, addresses: Mapping[NodeId, Address]) -> None:
        """Connect to new members, drop removed ones. Raises ``ValueError`` for an address beyond loopback without TLS."""
        wanted = {peer: address for peer, address in addresses.items() if peer != self.node_id}
        if self._contexts is None:
            demand_loopback(host for host, _ in wanted.values())
        before, self._addresses = self._addresses, wanted
        for peer in before.keys() - wanted.keys():
            self._outbound.pop(peer).stop()
            self._inbound.forget(peer)
            del self._counters[peer]
            self._clocks.pop(peer, None)
        for peer, address in wanted.items():
            if peer not in before:
                self._add(peer)
            elif before[peer] != address:
                self._outbound[peer].redial()

    def use_contexts(self, contexts: PeerContexts) -> None:
        """The certificate was renewed: new connections use this one."""
        assert self._contexts is not None, "the peers expect plain connections"
        self._contexts = contexts

    @property
    def is_polled(self) -> bool:
        """Whether the poller reads the connections of peers."""
        return self._poller is not None

    @property
    def peers(self) -> list[NodeId]:
        """The members that this node connects to."""
        return list(self._outbound)

    @property
    def oldest_version(self) -> int:
        """The oldest protocol version that this node speaks. It may be raised: peers that know only older ones are refused then,
        and connections with them end."""
        return self._oldest_version

    @oldest_version.setter
    def oldest_version(self, oldest: int) -> None:
        assert self._oldest_version <= oldest <= NEWEST_VERSION, (self._oldest_version, oldest)
        self._oldest_version = oldest
        self._inbound.demand_version(oldest)
        for outbound in self._outbound.values():
            outbound.demand_version(oldest)

    def join(self, cluster_id: bytes) -> None:
        """This node belongs to another cluster from now on. It has no connection yet."""
        self._cluster_id = self._inbound.cluster_id = cluster_id
        for outbound in self._outbound.values():
            outbound.join(cluster_id)

    def reported(self, report: PeerReport) -> None:
        """A peer said what its clocks show, and what it has erased: keep that for ``facts``."""
        if report.sender in self._outbound:
            clocks = PeerClocks(report.wall_clock_ms, report.log_time_ms, system_clocks.boot_clock_ns())
            self._clocks[report.sender] = clocks
            self._erased[report.sender] = report.erased_index

    def _stamped(self, message: Message) -> Message:
        """A report with what is true now; any other message as it is."""
        if not isinstance(message, PeerReport):
            return message
        return attrs.evolve(
            message,
            wall_clock_ms=system_clocks.wall_clock_ms(),
            log_time_ms=self._log_time_ms(),
            erased_index=self._erased_index(),
        )

    def _greeting(self, peer: NodeId, version: int) -> Message | None:
        message = self._greet(peer, version)
        return None if message is None else self._stamped(message)

    def facts(self) -> NetworkFacts:
        """The state of all connections, for metrics."""
        peers = {peer: self._facts_of(outbound) for peer, outbound in self._outbound.items()}
        return NetworkFacts(peers, self._inbound.refused, self._unroutable)

    def _facts_of(self, outbound: OutboundPeer) -> PeerFacts:
        return PeerFacts(
            connected=outbound.connected,
            connected_to_us=self._inbound.is_connected(outbound.peer),
            rtt_s=outbound.rtt_s,
            queued_messages=outbound.queued_messages,
            queued_bytes=outbound.queued_bytes,
            counters=attrs.evolve(outbound.counters),
            refusal=outbound.refusal,
            has_double=outbound.has_double,
            newest_version=outbound.newest_version,
            clocks=self._clocks.get(outbound.peer),
            erased_index=self._erased.get(outbound.peer, 0),
        )

    def _add(self, peer: NodeId) -> None:
        self._counters[peer] = PeerCounters()
        outbound = OutboundPeer(
            Hello(self._cluster_id, self.node_id, peer, self._oldest_version),
            limits=self._limits,
            counters=self._counters[peer],
            dial=functools.partial(self._dial, peer),
            next_append=self._next_append,
            lost=self._lost,
            jitter=self._jitter,
            greet=self._greeting,
            unreachable=self._unreachable,
        )
        self._outbound[peer] = outbound
        if self._nursery is not None:
            self._nursery.start_soon(outbound.run, name=f"stream to {peer}")

    def _heard(self, peer: NodeId) -> None:
        self._outbound[peer].newest_version = self._inbound.newest_version(peer)
        self._outbound[peer].hurry()

    # -- tasks ---------------------------------------------------------------------------------------------------
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen, and keep the connections, until cancelled. ``task_status`` reports that the listener is bound.

        Raises ``OSError`` with the address as its ``filename`` when that cannot be bound, and exceptions of the node's own
        functions (in an exception group).
        """
        host, port = self._bind
        try:
            listeners = await trio.open_tcp_listeners(port, host=host, backlog=_BACKLOG)
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"{host}:{port}") from error
        self.bound = [listener.socket.getsockname()[:2] for listener in listeners]
        try:
            async with trio.open_nursery() as self._nursery:
                for peer, outbound in self._outbound.items():
                    self._nursery.start_soon(outbound.run, name=f"stream to {peer}")
                serve = functools.partial(trio.serve_listeners, handler_nursery=self._nursery)
                self._nursery.start_soon(serve, self._accept, listeners)
                task_status.started()
        finally:
            self._nursery = None

    def stop(self) -> None:
        """End ``run``, with the listener and all connections."""
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _accept(self, accepted: trio.SocketStream) -> None:
        try:
            host, port = accepted.socket.getpeername()[:2]
            _limit_unacknowledged(accepted, self._limits.silence_timeout_s)
        except OSError:  # the peer has closed it already
            await trio.aclose_forcefully(accepted)
            return
        context = self._contexts.listening if self._contexts else None
        await self._inbound.serve(_over_tls(accepted, context, server_side=True), f"{host}:{port}")

    async def _dial(self, peer: NodeId) -> trio.abc.Stream:
        """A connection to the peer, its certificate checked. Raises ``OSError``, Trio's stream errors and ``ProtocolError``."""
        host, port = self._addresses[peer]
        stream: trio.abc.Stream
        stream = plain = await trio.open_tcp_stream(host, port)
        try:
            _limit_unacknowledged(plain, self._limits.write_timeout_s)
            stream = _over_tls(plain, self._contexts.dialling if self._contexts else None, server_side=False)
            if isinstance(stream, TlsStream):
                await stream.tls.handshake()
            demand_name(stream, peer)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return stream


def _over_tls(plain: trio.SocketStream, context: ssl.SSLContext | None, *, server_side: bool) -> trio.abc.Stream:
    if context is None:
        return plain
    return TlsStream(TlsSocket(socket.socket(fileno=plain.socket.detach()), context, server_side=server_side))


def _limit_unacknowledged(stream: trio.SocketStream, seconds: float) -> None:
    """Have the kernel, where it can, end a connection whose host has vanished and acknowledges nothing.

    Timeouts of this process would take hours to notice: pings are small, and the socket's buffer takes them.
    """
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    platform.set_tcp_user_timeout(stream.setsockopt, seconds)
