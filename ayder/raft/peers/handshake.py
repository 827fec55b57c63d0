"""The handshake between peers: the first frame each way names sender, receiver, cluster and protocol versions.

Owns: that frame, its length limit, the conditions for a connection. Must not know: which nodes are members, certificates,
sockets.

A connection begins with a ``Hello`` of the dialer. The other side answers with its own, or with a ``Refusal`` that gives the
reason and ends the connection. Neither side sends anything else before it has the other's hello, so bytes after a hello break the
protocol.

Invariant: a peer gets no more than 512 bytes of memory before its name is known. The layout of a hello never changes (its version
stays 1): two releases use it to agree on a version. Source: guarantees H-8, O-1; docs/peer-protocol.md.
"""

from __future__ import annotations

import struct

import attrs

from ayder.model.entries import NodeId
from ayder.raft.peers.frames import Body, Frames, FrameType, ProtocolError, encode_text, frame

__all__ = [
    "CLUSTER_ID_BYTES",
    "FIRST_WITH_REPORTS",
    "HANDSHAKE_BYTES",
    "NEWEST_VERSION",
    "OLDEST_VERSION",
    "HandshakeReader",
    "Hello",
    "Refusal",
    "encode_hello",
    "encode_refusal",
]

CLUSTER_ID_BYTES = 16
HANDSHAKE_BYTES = 512
"""The longest frame that is taken from a peer before its hello."""
OLDEST_VERSION = 1
NEWEST_VERSION = 4
"""The versions of the protocol that this release speaks; two peers use the newest that both speak."""
FIRST_WITH_REPORTS = 3
"""Since this version a connection begins with a ``PeerReport``, and may be refused after it."""

_MAGIC = b"AYPR"
_MAX_NAME_BYTES = 128
_MAX_REASON_BYTES = 256
_HELLO = struct.Struct("<4sBBH16s")


@attrs.frozen(slots=True)
class Hello:
    """The sender, the receiver it means, their cluster, and the versions of the protocol that the sender speaks."""

    cluster_id: bytes
    sender: NodeId
    receiver: NodeId
    oldest: int = OLDEST_VERSION
    newest: int = NEWEST_VERSION

    def __attrs_post_init__(self) -> None:
        assert len(self.cluster_id) == CLUSTER_ID_BYTES and 0 < self.oldest <= self.newest, self

    def objection(self, *, cluster_id: bytes, node_id: NodeId, oldest: int = OLDEST_VERSION) -> str | None:
        """Why a node of this name and cluster must refuse the sender; ``None`` when it need not.

        ``oldest`` is the oldest protocol version that the node still speaks.
        """
        if self.cluster_id != cluster_id:
            return f"cluster {self.cluster_id.hex()} is not ours, {cluster_id.hex()}"
        if self.newest < oldest or self.oldest > NEWEST_VERSION:
            return f"protocol versions {self.oldest} to {self.newest}, here {oldest} to {NEWEST_VERSION}"
        if self.receiver != node_id:
            return f"{self.receiver} was called, this is {node_id}"
        if self.sender == node_id:
            return "it has our own name"
        return None


@attrs.frozen(slots=True)
class Refusal:
    """The answer to a hello that is refused."""

    reason: str


def encode_hello(hello: Hello) -> bytes:
    """The frame of a hello."""
    head = _HELLO.pack(_MAGIC, hello.oldest, hello.newest, 0, hello.cluster_id)
    return b"".join(frame(FrameType.HELLO, head + encode_text(hello.sender) + encode_text(hello.receiver)))


def encode_refusal(reason: str) -> bytes:
    """The frame of a refusal. A reason that is too long is cut."""
    return b"".join(frame(FrameType.REFUSAL, encode_text(reason.encode()[:_MAX_REASON_BYTES].decode(errors="ignore") or "?")))


class HandshakeReader:
    """Decodes the first frame of a peer."""

    def __init__(self) -> None:
        self._frames = Frames(HANDSHAKE_BYTES)

    def receive_data(self, data: bytes) -> Hello | Refusal | None:
        """The hello or refusal once it is complete. Raises ``ProtocolError``, also for bytes after it: those come too early."""
        found: list[Hello | Refusal] = self._frames.receive(data, _decode_handshake)
        if len(found) > 1 or (found and self._frames.kept_bytes):
            raise ProtocolError("spoke before it was welcome")
        return found[0] if found else None


def _name(body: Body) -> NodeId:
    name = body.text(_MAX_NAME_BYTES)
    if not name.isprintable():  # it goes into log lines
        raise ProtocolError("a name is not printable")
    return name


def _decode_handshake(kind: int, view: memoryview) -> Hello | Refusal:
    body = Body(view)
    found: Hello | Refusal
    if kind == FrameType.HELLO:
        magic, oldest, newest, reserved, cluster_id = _HELLO.unpack(body.take(_HELLO.size))
        if magic != _MAGIC or reserved or not 0 < oldest <= newest:
            raise ProtocolError("not a peer of ayder")
        found = Hello(cluster_id, _name(body), _name(body), oldest, newest)
    elif kind == FrameType.REFUSAL:
        found = Refusal(body.text(_MAX_REASON_BYTES))
    else:
        raise ProtocolError(f"a frame of type {kind} before the handshake")
    body.end()
    return found
