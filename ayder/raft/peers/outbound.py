"""The outgoing connection to one peer: reconnects with back-off, and sends queued messages and appends.

Owns: the message queue and its limits, dialling, the order of sending. Must not know: what a message means, sockets.

Small messages wait in a queue that is limited in bytes and count. When it is full the oldest are dropped: Raft repeats what
matters, and the newest message is the most useful. Appends are never queued: the next one is asked for when the connection has
taken the one before, so a slow peer delays its own appends only. The queue of a peer that cannot be reached is dropped: its
messages would be outdated.

A task owns the connection. While it has nothing to do, ``send`` and ``wake`` write to the socket
themselves, which saves a task switch for each message; what the socket does not take at once is left to the task.

Invariants: at most one connection; ``send`` and ``wake`` never wait; every wait of the task but that for an append has a
deadline; the task and ``send`` never write at the same time.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable

import attrs
import trio

from ayder.model.entries import NodeId
from ayder.raft.messages import AppendEntries, Message
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.handshake import (
    FIRST_WITH_REPORTS,
    HANDSHAKE_BYTES,
    OLDEST_VERSION,
    HandshakeReader,
    Hello,
    Refusal,
    encode_hello,
)
from ayder.raft.peers.link import (
    LinkLost,
    NonBlockingIO,
    PeerCounters,
    PeerLimits,
    Refused,
    deadline,
    non_blocking_io,
    read_hello,
    read_some,
    write,
)
from ayder.raft.peers.wire import PING, encode, first_version, for_version

__all__ = ["OutboundPeer"]

_SEND_BYTES = 256 << 10
"""Queued messages are sent together until they have this size."""
logger = logging.getLogger("ayder.raft.peer_outbound")


class OutboundPeer:
    """The connection from this node to one peer.

    ``dial`` returns a stream to the peer, its certificate checked. ``greet`` is called with the protocol version when a
    connection begins, and gives its first message. ``next_append`` gives the next append, or a function that reads it from the
    disk, or ``None``. ``lost`` is called when a connection ends, ``unreachable`` when none could be made. ``jitter`` gives a
    random number from 0 to 1.
    """

    def __init__(
        self,
        hello: Hello,
        *,
        limits: PeerLimits,
        counters: PeerCounters,
        dial: Callable[[], Awaitable[trio.abc.Stream]],
        next_append: Callable[[NodeId], Message | Callable[[], Awaitable[Message | None]] | None],
        lost: Callable[[NodeId], None],
        jitter: Callable[[], float],
        greet: Callable[[NodeId, int], Message | None] = lambda _peer, _version: None,
        unreachable: Callable[[NodeId], None] = lambda _peer: None,
    ) -> None:
        self.peer = hello.receiver
        self.connected = False
        self.rtt_s: float | None = None
        """The time from the last hello to its answer."""
        self.refusal = ""
        """The reason of the peer's last refusal; empty when it accepted the last hello, or did not answer."""
        self.has_double = False
        """Whether the peer refuses this process because another one of the same name is connected with it."""
        self.newest_version = 0
        """The newest protocol version that the peer named last; 0: it named none yet."""
        self.queued_bytes = 0
        self.counters = counters
        self._hello = hello
        self._limits = limits
        self._dial = dial
        self._next_append = next_append
        self._lost = lost
        self._jitter = jitter
        self._greet = greet
        self._unreachable = unreachable
        self._queue: deque[tuple[int, list[bytes]]] = deque()
        """Encoded messages: (bytes, pieces)."""
        self._may_append = False
        """Whether ``next_append`` may have something."""
        self._work = trio.Event()
        """Wakes the task."""
        self._read_append: Callable[[], Awaitable[Message | None]] | None = None
        """Gives the next append, which must be read from the disk."""
        self._unsent: list[bytes] = []
        """What the socket did not take at once."""
        self._idle_io: NonBlockingIO | None = None
        """The socket, while the task has nothing to do."""
        self._sent_at = 0.0
        """When something was sent last."""
        self._reachable = trio.Event()
        """Ends the pause before the next attempt to connect."""
        self._task = trio.CancelScope()
        self._attempt = trio.CancelScope()
        """The current connection, or the attempt to make one."""
        self._logged_failure = ""
        """Why the last attempt failed; the same reason is not logged again."""
        self._version = OLDEST_VERSION
        """The protocol version agreed with the peer; the oldest one while there is no connection."""
        self._oversized_bytes = 0
        """Size of the latest append if it exceeded the frame limit, which only a single entry may; otherwise 0."""
        self._logged_oversized_bytes = 0

    # -- for the node: none of these waits -----------------------------------------------------------------------
    @property
    def queued_messages(self) -> int:
        """How many messages wait to be sent."""
        return len(self._queue)

    def send(self, message: Message) -> None:
        """Queue a message; drop it if the peer may not know its kind. Raises ``ValueError`` when it does not fit a frame."""
        if first_version(message) > self._version:
            return
        pieces = self._encode(message)
        size = sum(map(len, pieces))
        self._queue.append((size, pieces))
        self.queued_bytes += size
        while self.queued_bytes > self._limits.max_queued_bytes or len(self._queue) > self._limits.max_queued_messages:
            self._drop_oldest()
        self._send_now()

    def wake(self) -> None:
        """``next_append`` may have something."""
        self._may_append = True
        self._send_now()

    def hurry(self) -> None:
        """The peer has connected to this node: try to connect to it without further delay."""
        self._reachable.set()

    def redial(self) -> None:
        """The address of the peer changed: replace the connection."""
        self._attempt.cancel()
        self._reachable.set()

    def demand_version(self, oldest: int) -> None:
        """Speak no protocol version before ``oldest`` from now on. A connection to a peer that knows none of them ends."""
        self._hello = attrs.evolve(self._hello, oldest=oldest)
        if self.connected and self.newest_version < oldest:
            self._attempt.cancel()

    def join(self, cluster_id: bytes) -> None:
        """Name this cluster from the next connection on, which is made soon."""
        self._hello = attrs.evolve(self._hello, cluster_id=cluster_id)
        self.redial()

    def stop(self) -> None:
        """The peer was removed from the cluster: end the connection for good."""
        self._task.cancel()

    def _encode(self, message: Message) -> list[bytes]:
        pieces = encode(for_version(message, self._version))
        size = sum(map(len, pieces))
        if size > self._limits.max_frame_bytes:
            raise ValueError(f"{type(message).__name__} of {size} bytes, {self._limits.max_frame_bytes} fit a frame")
        return pieces

    def _encode_append(self, message: Message) -> list[bytes]:
        """Encode the result of ``next_append``. A single entry is sent whatever its size: the log cannot skip it."""
        self._oversized_bytes = 0
        if not isinstance(message, AppendEntries) or len(message.entries) != 1:
            return self._encode(message)
        pieces = encode(message)
        if (size := sum(map(len, pieces))) > self._limits.max_frame_bytes:
            self._oversized_bytes = size
        return pieces

    def _drop_oldest(self) -> None:
        self.queued_bytes -= self._queue.popleft()[0]
        self.counters.dropped_messages += 1

    # -- the connection ------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Keep a connection to the peer until ``stop``. Raises only what ``next_append`` and ``lost`` raise."""
        with self._task:
            backoff = self._limits.min_backoff_s
            while True:
                began = trio.current_time()
                await self._connect_once()
                lasted = trio.current_time() - began
                if self._reachable.is_set() or (not self._logged_failure and lasted >= self._limits.max_backoff_s):
                    backoff = self._limits.min_backoff_s
                await self._pause(backoff * (1 + self._jitter()) / 2)
                backoff = min(2 * backoff, self._limits.max_backoff_s)

    async def _pause(self, seconds: float) -> None:
        """Wait before the next attempt. ``hurry`` ends the pause early, but never before the shortest one is over."""
        await trio.sleep(min(seconds, self._limits.min_backoff_s))
        with trio.move_on_after(max(0.0, seconds - self._limits.min_backoff_s)):
            await self._reachable.wait()

    async def _connect_once(self) -> None:
        """Try to connect, and serve the connection until it ends."""
        with trio.CancelScope() as self._attempt:
            self._reachable = trio.Event()
            try:
                stream = await self._connect()
            except (LinkLost, ProtocolError) as error:
                self.refusal = error.reason if isinstance(error, Refused) else ""
                self._connecting_failed(str(error))
                return
            try:
                await self._converse(stream)
            finally:
                self.connected, self._version = False, OLDEST_VERSION
                self._lost(self.peer)
                await trio.aclose_forcefully(stream)

    async def _connect(self) -> trio.abc.Stream:
        with deadline(self._limits.handshake_timeout_s, "no answer"):
            stream = await self._dial()
            try:
                began = trio.current_time()
                await stream.send_all(encode_hello(self._hello))
                answer = await read_hello(stream)
                self.rtt_s = trio.current_time() - began
                said = self._hello
                objection = answer.objection(cluster_id=said.cluster_id, node_id=said.sender, oldest=said.oldest)
                if answer.sender != self.peer:
                    objection = f"{self.peer} was called, {answer.sender} answered"
                else:
                    self.newest_version = answer.newest
                if objection:
                    raise ProtocolError(objection)
                self._version = min(self._hello.newest, answer.newest)
            except BaseException:
                await trio.aclose_forcefully(stream)
                raise
        return stream

    def _connecting_failed(self, reason: str) -> None:
        if reason != self._logged_failure:
            logger.warning("cannot connect to %s: %s", self.peer, reason)
        self._logged_failure = reason
        self._unreachable(self.peer)
        while self._queue:
            self._drop_oldest()

    async def _converse(self, stream: trio.abc.Stream) -> None:
        self.connected = self._may_append = True
        self._unsent, self._read_append = [], None
        self._logged_failure = ""
        if not self.has_double:
            self.refusal = ""
        self.counters.connects += 1
        logger.info("connected to %s", self.peer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._until_lost, nursery.cancel_scope, self._await_end, stream)
            nursery.start_soon(self._until_lost, nursery.cancel_scope, self._send_all, stream)
            if self.has_double:
                nursery.start_soon(self._until_accepted)

    async def _until_lost(
        self, both: trio.CancelScope, side: Callable[[trio.abc.Stream], Awaitable[None]], stream: trio.abc.Stream
    ) -> None:
        """Run one side of the connection; when it fails, end both."""
        try:
            await side(stream)
        except Refused as refused:
            if not self.has_double:
                logger.error("%s refuses this node: %s", self.peer, refused.reason)
            self.has_double, self.refusal = True, refused.reason
            both.cancel()
        except (LinkLost, ProtocolError) as error:
            logger.info("lost the connection to %s: %s", self.peer, error)
            self._log_oversized_entry()
            both.cancel()

    def _log_oversized_entry(self) -> None:
        """Older releases close the connection without giving a reason, so the operator would only see a lagging follower."""
        if self._oversized_bytes not in (0, self._logged_oversized_bytes):
            self._logged_oversized_bytes = self._oversized_bytes
            logger.warning(
                "the connection to %s ended after a log entry of %d bytes; if that node runs release 0.2.0 or older, it cannot "
                "receive an entry of this size and stays behind until it is upgraded",
                self.peer, self._oversized_bytes,
            )  # fmt: skip

    async def _await_end(self, stream: trio.abc.Stream) -> None:
        """Notice the end of the connection: the peer sends nothing on it but a refusal."""
        said = HandshakeReader().receive_data(await read_some(stream, HANDSHAKE_BYTES))
        if isinstance(said, Refusal) and self._version >= FIRST_WITH_REPORTS:
            raise Refused(said.reason)
        raise ProtocolError("it spoke where it should listen")

    async def _until_accepted(self) -> None:
        """The double is gone when a connection outlasts the time in which a peer refuses it."""
        await trio.sleep(2 * self._limits.double_timeout_s)
        self.has_double, self.refusal = False, ""

    async def _send_all(self, stream: trio.abc.Stream) -> None:
        """Send the greeting, then queued messages, then appends as long as there are any, and pings while there is nothing."""
        io = non_blocking_io(stream)
        greeting = self._greet(self.peer, self._version)
        if greeting is not None:
            await self._write(stream, self._encode(greeting), 1)
        while True:
            if self._unsent:
                pieces, self._unsent = self._unsent, []
                await self._write(stream, pieces, 0)
            if self._read_append is not None:
                read, self._read_append = self._read_append, None
                message = await read()
                if message is not None:
                    self._may_append = True
                    await self._write(stream, self._encode_append(message), 1)
            count, pieces = self._take_next()
            if pieces:
                await self._write(stream, pieces, count)
            elif self._read_append is None:
                await self._wait_for_work(stream, io)

    def _take_next(self) -> tuple[int, list[bytes]]:
        """What to send next, (messages, pieces): queued messages, else an append. No pieces: there is nothing but what
        ``_read_append`` gives."""
        if self._queue:
            return self._gather()
        if self._may_append:
            self._may_append = False  # cleared first, so that a ``wake`` during the call is not lost
            found = self._next_append(self.peer)
            if callable(found):
                self._read_append = found
            elif found is not None:
                self._may_append = True
                return 1, self._encode_append(found)
        return 0, []

    def _gather(self) -> tuple[int, list[bytes]]:
        """Take the oldest messages of the queue, at least one, for one send: (how many, pieces)."""
        gathered: list[bytes] = []
        count = size = 0
        while self._queue and size < _SEND_BYTES:
            length, pieces = self._queue.popleft()
            gathered += pieces
            size += length
            count += 1
        self.queued_bytes -= size
        return count, gathered

    def _send_now(self) -> None:
        """Send without waiting what there is, or wake the task for it."""
        io = self._idle_io
        if io is None or self._work.is_set() or not self._takes_all(io):
            self._work.set()

    def _takes_all(self, io: NonBlockingIO) -> bool:
        """Send without waiting what there is; ``False`` when something is left to the task."""
        while True:
            count, pieces = self._take_next()
            if not pieces:
                return self._read_append is None
            if len(pieces[-1]) > self._limits.max_frame_bytes:  # copying it would stall the event loop
                self._sent(0, count)
                self._unsent = pieces
                return False
            data = b"".join(pieces)
            try:
                taken = io.send(data)
            except OSError:  # it takes nothing now, or is broken: the task will see
                taken = 0
            self._sent(taken, count)
            if taken < len(data):
                self._unsent = [data[taken:]]
                return False

    async def _wait_for_work(self, stream: trio.abc.Stream, io: NonBlockingIO | None) -> None:
        self._work = trio.Event()
        self._idle_io = io
        try:
            with trio.CancelScope(deadline=self._sent_at + self._limits.ping_interval_s):
                await self._work.wait()
        finally:
            self._idle_io = None
        if self._unsent:  # a ping would land in the middle of a frame
            return
        if trio.current_time() >= self._sent_at + self._limits.ping_interval_s:
            await self._write(stream, [PING], 0)

    async def _write(self, stream: trio.abc.Stream, pieces: list[bytes], messages: int) -> None:
        self._sent(await write(stream, pieces, self._limits.write_timeout_s), messages)

    def _sent(self, size: int, messages: int) -> None:
        self.counters.sent_bytes += size
        self.counters.sent_messages += messages
        self._sent_at = trio.current_time()
