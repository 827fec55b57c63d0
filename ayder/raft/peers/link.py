"""Limits, counters and deadlines of peer connections, and reads and writes that report a failed connection as ``LinkLost``.

Owns: those, and the reading of hellos. Must not know: messages, when a connection is made.

Every fault of the network or of the peer is raised as ``LinkLost`` or ``ProtocolError``. Those end a connection; any other
exception is a defect of this node, and callers do not catch it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import attrs
import trio

from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.handshake import HANDSHAKE_BYTES, HandshakeReader, Hello, Refusal
from ayder.raft.peers.wire import MAX_FRAME_BYTES
from ayder.runtime.tls import TlsStream

__all__ = [
    "READ_BYTES",
    "LinkLost",
    "NonBlockingIO",
    "PeerCounters",
    "PeerLimits",
    "Refused",
    "deadline",
    "non_blocking_io",
    "read_hello",
    "read_some",
    "write",
]

READ_BYTES = 256 << 10
_WRITE_BYTES = 256 << 10
"""Data are sent in pieces of this size, each with its own write timeout; smaller pieces are joined up to it."""


@attrs.frozen(kw_only=True)
class PeerLimits:
    """Bounds of the peer network. Seconds and bytes; the bytes are per peer."""

    max_frame_bytes: int = MAX_FRAME_BYTES
    """Maximum size of a frame, except for an append of a single entry. Part of the protocol: the same on every node."""
    max_queued_bytes: int = MAX_FRAME_BYTES
    max_queued_messages: int = 4096
    handshake_timeout_s: float = 5.0
    """From the connection to the hello of the other side, TLS included."""
    write_timeout_s: float = 10.0
    """A connection whose peer takes less than 256 KiB in this time is closed."""
    ping_interval_s: float = 1.0
    """A sender that has sent nothing for this time sends a ping."""
    silence_timeout_s: float = 10.0
    """A connection on which nothing arrives for this time is closed."""
    double_timeout_s: float = 2.5
    """When another process of the same name connects, the one that is connected has this time to show that it lives."""
    min_backoff_s: float = 0.05
    max_backoff_s: float = 1.0
    max_handshakes: int = 64
    """Connections without a hello yet, of all peers; one more is closed at once."""

    def __attrs_post_init__(self) -> None:
        if self.max_queued_bytes < self.max_frame_bytes:
            raise ValueError("max_queued_bytes must have room for the longest frame")
        if self.silence_timeout_s < 3 * self.ping_interval_s:
            raise ValueError("silence_timeout_s must be at least three times ping_interval_s")
        if self.double_timeout_s < 2 * self.ping_interval_s:
            raise ValueError("double_timeout_s must be at least twice ping_interval_s")


@attrs.define(slots=True)
class PeerCounters:
    """The counters of one peer since this node started."""

    connects: int = 0
    sent_messages: int = 0
    sent_bytes: int = 0
    received_messages: int = 0
    received_bytes: int = 0
    dropped_messages: int = 0
    """Messages that were not sent: the queue was full, or the peer could not be reached."""


class LinkLost(Exception):
    """The connection failed; the text says why."""


class Refused(ProtocolError):
    """The peer answered the hello with a refusal."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"it refused: {reason!r}")
        self.reason = reason


@contextmanager
def _reporting_loss() -> Iterator[None]:
    """Raise errors of the network as ``LinkLost``."""
    try:
        yield
    except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as error:
        raise LinkLost(_innermost(error)) from error


def _innermost(error: BaseException) -> str:
    """The text of the original error: Trio wraps those of TLS, and of each address that was tried."""
    while isinstance(error, BaseExceptionGroup) or error.__cause__ is not None:
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error
    return str(error) or type(error).__name__


@contextmanager
def deadline(seconds: float, what: str) -> Iterator[trio.CancelScope]:
    """Limit the time of the block. Raises ``LinkLost`` when it is over, and for every error of the network."""
    with trio.move_on_after(seconds) as scope, _reporting_loss():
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
    """The bytes that have arrived, at least one. Raises ``LinkLost``, also at the end of the stream."""
    with _reporting_loss():
        data = await stream.receive_some(max_bytes)
    if not data:
        raise LinkLost("the peer closed it")
    return bytes(data)


async def write(stream: trio.abc.SendStream, pieces: list[bytes], timeout_s: float) -> int:
    """Send all pieces; returns the number of bytes. Raises ``LinkLost``, also when the peer stops taking any."""
    total = 0
    for part in _joined(pieces):
        view = memoryview(part)
        for at in range(0, len(part), _WRITE_BYTES):
            with deadline(timeout_s, "the peer took nothing"):
                await stream.send_all(view[at : at + _WRITE_BYTES])
        total += len(part)
    return total


def _joined(pieces: list[bytes]) -> Iterator[bytes]:
    """The same bytes with small neighbours joined: many small messages are one send, a large payload is not copied."""
    small: list[bytes] = []
    size = 0
    for piece in pieces:
        if size + len(piece) > _WRITE_BYTES and small:
            yield b"".join(small)
            small, size = [], 0
        if len(piece) > _WRITE_BYTES:
            yield piece
        else:
            small.append(piece)
            size += len(piece)
    if small:
        yield b"".join(small)


async def read_hello(stream: trio.abc.ReceiveStream) -> Hello:
    """Read the hello of the peer. Raises ``LinkLost`` and ``ProtocolError`` (``Refused`` is one); the caller bounds the time."""
    reader = HandshakeReader()
    while (answer := reader.receive_data(await read_some(stream, HANDSHAKE_BYTES))) is None:
        pass
    if isinstance(answer, Refusal):
        raise Refused(answer.reason)
    return answer
