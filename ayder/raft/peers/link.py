"""Limits, counters, deadlines and I/O helpers shared by incoming and outgoing peer connections.

Every network failure or misbehaving peer results in ``LinkLost`` or ``ProtocolError``, which end only that connection. Any
other exception is a bug in this node, and callers do not catch it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

import attrs
import trio

from ayder.model.entries import LogIndex, NodeId
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.handshake import HANDSHAKE_BYTES, Epoch, HandshakeReader, Hello, Refusal
from ayder.raft.peers.wire import MAX_FRAME_BYTES
from ayder.runtime.tls import TlsStream

READ_BYTES = 256 << 10
_WRITE_BYTES = 256 << 10
"""Size of one write, which has its own timeout. Larger buffers are split, and smaller ones are joined up to this size."""


@attrs.frozen(kw_only=True)
class PeerLimits:
    """Limits and timeouts of the peer network. Queue limits apply to each peer separately."""

    max_frame_bytes: int = MAX_FRAME_BYTES
    """Maximum size of a frame in bytes, except for an append of a single entry. It must be the same on every node."""
    max_queued_bytes: int = MAX_FRAME_BYTES
    max_queued_messages: int = 4096
    handshake_timeout_s: float = 5.0
    """Maximum time from connecting to receiving the other side's hello, including the TLS handshake."""
    write_timeout_s: float = 10.0
    """A connection is closed if the peer accepts less than 256 KiB in this time."""
    ping_interval_s: float = 1.0
    """A sender that has sent nothing for this time sends a ping."""
    silence_timeout_s: float = 10.0
    """A connection on which nothing arrives for this time is closed."""
    duplicate_timeout_s: float = 2.5
    """When a second process connects with the same node id, the first has this many seconds to show that it is still alive."""
    min_backoff_s: float = 0.05
    max_backoff_s: float = 1.0
    """The delay between connection attempts starts at ``min_backoff_s`` and doubles up to this value."""
    max_handshakes: int = 64
    """Maximum number of incoming handshakes in progress. Further connections are closed immediately."""

    def __attrs_post_init__(self) -> None:
        # A large message would be dropped as soon as it was queued.
        if self.max_queued_bytes < self.max_frame_bytes:
            raise ValueError("max_queued_bytes must be at least max_frame_bytes")
        # A late ping would close a healthy connection.
        if self.silence_timeout_s < 3 * self.ping_interval_s:
            raise ValueError("silence_timeout_s must be at least three times ping_interval_s")
        # A process counts as alive only if it sends something in the second half of this timeout, so a ping must fall there.
        if self.duplicate_timeout_s < 2 * self.ping_interval_s:
            raise ValueError("duplicate_timeout_s must be at least twice ping_interval_s")


@attrs.define(slots=True)
class PeerCounters:
    """Traffic counters for one peer since this node started."""

    connects: int = 0
    sent_messages: int = 0
    sent_bytes: int = 0
    received_messages: int = 0
    received_bytes: int = 0
    dropped_messages: int = 0
    """Messages discarded because the queue was full or the peer was unreachable."""


class EpochComparison(Protocol):
    """Supplies and receives the epochs of a handshake. ``node/cluster/membership_conflicts.py`` explains each method."""

    def own_epoch(self) -> LogIndex | None: ...

    def claim_for(self, peer: NodeId) -> LogIndex: ...

    def refused_by(self, peer: NodeId, epoch: Epoch) -> None: ...

    def refused(self, peer: NodeId, claim: Epoch) -> None: ...


class LinkLost(Exception):
    """The connection failed. The message gives the reason."""


class Refused(ProtocolError):
    """The peer replied with a ``Refusal``."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the peer refused the connection: {reason!r}")
        self.reason = reason


@contextmanager
def _convert_network_errors() -> Iterator[None]:
    """Convert network errors to ``LinkLost``."""
    try:
        yield
    except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as error:
        raise LinkLost(_root_cause_message(error)) from error


def _root_cause_message(error: BaseException) -> str:
    """Return the message of the root cause. Streams wrap socket and TLS errors, and Trio groups failed connection attempts."""
    if isinstance(error, BaseExceptionGroup):
        return _root_cause_message(error.exceptions[0])
    if error.__cause__ is not None:
        return _root_cause_message(error.__cause__)
    return str(error) or type(error).__name__


@contextmanager
def deadline(seconds: float, what: str) -> Iterator[trio.CancelScope]:
    """Raise ``LinkLost`` if the block has a network error or times out. ``what`` begins the message for a timeout."""
    with trio.move_on_after(seconds) as scope, _convert_network_errors():
        yield scope
    if scope.cancelled_caught:
        raise LinkLost(f"{what} for {seconds:g} s")


@attrs.frozen(slots=True)
class NonBlockingIO:
    """Synchronous access to the socket of a stream, with or without TLS. The calls behave like those of a non-blocking socket."""

    descriptor: int
    recv: Callable[[int], bytes]
    send: Callable[[bytes], int]


def non_blocking_io(stream: trio.abc.Stream) -> NonBlockingIO | None:
    """Return the calls that read and write a stream without awaiting it, or ``None`` if the stream has no socket."""
    if isinstance(stream, TlsStream):
        return NonBlockingIO(stream.tls.socket.fileno(), stream.tls.recv, stream.tls.send)
    if isinstance(stream, trio.SocketStream):
        descriptor = stream.socket.fileno()
        return NonBlockingIO(descriptor, partial(os.read, descriptor), partial(os.write, descriptor))
    return None


async def read_some(stream: trio.abc.ReceiveStream, max_bytes: int = READ_BYTES) -> bytes:
    """Wait for data and return at least one byte. Raises ``LinkLost`` on an error or at the end of the stream."""
    with _convert_network_errors():
        data = await stream.receive_some(max_bytes)
    if not data:
        raise LinkLost("the peer closed the connection")
    return bytes(data)


async def write(stream: trio.abc.SendStream, pieces: list[bytes], timeout_s: float) -> int:
    """Send all buffers and return the byte count. Raises ``LinkLost`` on an error or if the peer stops reading."""
    total = 0
    for buffer in _join_small_buffers(pieces):
        view = memoryview(buffer)
        # Each slice has its own timeout, so that a large entry on a slow link is not mistaken for a stuck peer.
        for offset in range(0, len(buffer), _WRITE_BYTES):
            with deadline(timeout_s, "sending was blocked"):
                await stream.send_all(view[offset : offset + _WRITE_BYTES])
        total += len(buffer)
    return total


def _join_small_buffers(pieces: list[bytes]) -> Iterator[bytes]:
    """Join adjacent small buffers, so that many small messages need one send. Large buffers are not copied."""
    pending: list[bytes] = []
    pending_bytes = 0
    for piece in pieces:
        fits = pending_bytes + len(piece) <= _WRITE_BYTES
        if pending and not fits:
            yield b"".join(pending)
            pending = []
            pending_bytes = 0

        if len(piece) > _WRITE_BYTES:
            yield piece
        else:
            pending.append(piece)
            pending_bytes += len(piece)
    if pending:
        yield b"".join(pending)


async def read_hello(stream: trio.abc.ReceiveStream) -> Hello:
    """Read the peer's hello. Raises ``LinkLost`` or ``ProtocolError``, such as ``Refused``. The caller sets the deadline."""
    message = await read_handshake(stream)
    if not isinstance(message, Hello):
        raise ProtocolError("expected a hello, but received an epoch")
    return message


async def read_handshake(stream: trio.abc.ReceiveStream) -> Hello | Epoch:
    """Like ``read_hello``, but also accept an epoch."""
    reader = HandshakeReader()
    message = None
    while message is None:
        data = await read_some(stream, HANDSHAKE_BYTES)
        message = reader.receive_data(data)
    if isinstance(message, Refusal):
        raise Refused(message.reason)
    return message
