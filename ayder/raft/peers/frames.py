"""Framing of the peer protocol: layout, checksum, size limit, and splitting a byte stream into frames.

A frame, little-endian::

    u32 length | u32 crc32c | u8 type | u8 version | body

The length counts the type, the version and the body. The checksum covers every field but itself.

Invariants: the length is validated before the body is buffered; at most one incomplete frame is buffered, and memory is
allocated only for bytes that have arrived.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable
from typing import TypeVar

from crc32c import crc32c

_VERSION = 1
_HEADER = struct.Struct("<IIBB")  # length, checksum, type, version
_CHECKSUMMED_HEADER = struct.Struct("<IBB")  # length, type, version
FRAME_HEADER_BYTES = _HEADER.size
_LENGTH_BYTES = 4
_LENGTH_AND_CRC_BYTES = 8
"""Size of the length and CRC fields, which are not included in the length."""
FRAME_TYPE_OFFSET = _LENGTH_AND_CRC_BYTES
_TEXT_LENGTH_BYTES = 2
_END_UNKNOWN = 0
"""Stands for the end offset of a frame whose length field has not arrived yet."""
_TYPE_AND_VERSION_BYTES = 2
"""Size of the type and version fields, which are included in the length."""
_PEEK_BYTES = 128
"""The number of leading bytes of an oversized frame that are inspected to decide whether it is exempt from the limit."""


class FrameType(enum.IntEnum):
    """Frame type numbers. A number never changes its meaning."""

    HELLO = 1
    REFUSAL = 2
    PING = 3
    COMMITTED_EPOCH = 5  # 4 is retired
    REQUEST_VOTE = 16
    VOTE_REPLY = 17
    APPEND_ENTRIES = 18
    APPEND_REPLY = 19
    HEARTBEAT = 20
    HEARTBEAT_REPLY = 21
    INSTALL_SNAPSHOT = 22
    TIMEOUT_NOW = 23
    SNAPSHOT_REQUEST = 24
    SNAPSHOT_CHUNK = 25
    FOUNDING_QUERY = 26
    FOUNDING_REPLY = 27
    MEMBERS_QUERY = 28
    MEMBERS_REPLY = 29
    PEER_REPORT = 30
    RECORDS_REQUEST = 31
    RECORDS_REPLY = 32
    ENTRY_REQUEST = 33
    PROBE = 34
    PROBE_REPLY = 35
    MEMBERSHIP_NOTICE = 36


class ProtocolError(Exception):
    """The peer violated the protocol or is not allowed to connect. Only the affected connection is closed."""


def frame(kind: FrameType, head: bytes, *payloads: bytes) -> list[bytes]:
    """Encode a frame whose body is ``head`` followed by ``payloads``, as a list of buffers. Payloads are not copied."""
    length = _TYPE_AND_VERSION_BYTES + len(head)
    for payload in payloads:
        length += len(payload)

    crc = crc32c(_CHECKSUMMED_HEADER.pack(length, kind, _VERSION))
    crc = crc32c(head, crc)
    for payload in payloads:
        crc = crc32c(payload, crc)

    return [_HEADER.pack(length, crc, kind, _VERSION) + head, *payloads]


_Decoded = TypeVar("_Decoded")
_Decoder = Callable[[int, memoryview], _Decoded | None]


class Frames:
    """Splits a byte stream into frames and verifies their checksums. At most one incomplete frame is buffered.

    ``is_exempt`` decides whether a frame may exceed ``limit``. It receives the frame's total size and the leading bytes that
    have arrived, and is called again whenever more arrive.
    """

    __slots__ = ("_broken", "_is_exempt", "_partial", "limit")

    def __init__(self, limit: int, is_exempt: Callable[[int, bytes], bool] = lambda _size, _start: False) -> None:
        self.limit = limit
        self._is_exempt = is_exempt
        self._partial = bytearray()
        """The bytes that have arrived of an incomplete frame."""
        self._broken = False
        """Whether an error has occurred. It is then unknown where the next frame starts."""

    @property
    def buffered_bytes(self) -> int:
        return len(self._partial)

    def receive(self, data: bytes, decode: _Decoder[_Decoded]) -> list[_Decoded]:
        """Return ``decode(type, body)`` for each frame that ``data`` completes, omitting results that are ``None``.

        Raises ``ProtocolError`` for invalid input, and again on every later call.
        """
        if self._broken:
            raise ProtocolError("the connection is unusable after an earlier protocol error")
        self._broken = True  # reset below unless an exception is raised
        results: list[_Decoded] = []

        # First finish the frame that an earlier call left incomplete.
        start = 0
        if self._partial:
            start = self._extend_partial(data)
            is_complete = self._frame_end(self._partial, 0) == len(self._partial)
            if not is_complete:
                self._broken = False
                return results
            completed = self._partial
            self._partial = bytearray()
            self._decode(memoryview(completed), 0, len(completed), decode, results)

        # Frames that lie wholly within ``data`` are decoded in place, which saves a copy.
        view = memoryview(data)
        size = len(data)
        while True:
            end = self._frame_end(view, start)
            if end == _END_UNKNOWN or end > size:
                break
            self._decode(view, start, end, decode, results)
            start = end

        self._partial += view[start:]
        self._broken = False
        return results

    def _extend_partial(self, data: bytes) -> int:
        """Append bytes from ``data`` to the incomplete frame, up to its end, and return how many were used."""
        partial = self._partial
        taken = 0
        # The length field comes first, because it says how much of ``data`` belongs to this frame.
        if len(partial) < _LENGTH_BYTES:
            taken = min(_LENGTH_BYTES - len(partial), len(data))
            partial += data[:taken]

        end = self._frame_end(partial, 0)
        if end != _END_UNKNOWN:
            missing = end - len(partial)
            more = min(missing, len(data) - taken)
            partial += memoryview(data)[taken : taken + more]
            taken += more
        return taken

    def _frame_end(self, data: memoryview | bytearray, start: int) -> int:
        """Return the end offset of the frame at ``start``, or ``_END_UNKNOWN``. Raises ``ProtocolError`` for a bad length."""
        if start + _LENGTH_BYTES > len(data):
            return _END_UNKNOWN
        length = int.from_bytes(data[start : start + _LENGTH_BYTES], "little")
        size = _LENGTH_AND_CRC_BYTES + length
        # Without the limit, a corrupt or hostile length could make this node buffer 4 GiB before it checks the checksum.
        is_too_large = size > self.limit
        if is_too_large:
            leading_bytes = bytes(data[start : start + _PEEK_BYTES])
            is_too_large = not self._is_exempt(size, leading_bytes)
        if length < _TYPE_AND_VERSION_BYTES or is_too_large:
            max_length = self.limit - _LENGTH_AND_CRC_BYTES
            raise ProtocolError(f"invalid frame length of {length} bytes; at most {max_length} are allowed")
        return start + size

    def _decode(self, view: memoryview, start: int, end: int, decode: _Decoder[_Decoded], results: list[_Decoded]) -> None:
        """Verify the frame at ``start``, and add its decoded body to ``results``."""
        _length, expected_crc, kind, version = _HEADER.unpack_from(view, start)
        crc = crc32c(view[start : start + _LENGTH_BYTES])
        crc = crc32c(view[start + _LENGTH_AND_CRC_BYTES : end], crc)  # skips the checksum field
        if crc != expected_crc:
            raise ProtocolError("a frame has an incorrect checksum")
        if version != _VERSION:
            raise ProtocolError(f"a frame of type {kind} has unknown version {version}; it was sent by a newer release of ayder")

        decoded = decode(kind, view[start + FRAME_HEADER_BYTES : end])
        if decoded is not None:
            results.append(decoded)


class Body:
    """A sequential reader for a frame body. Reading past the end raises ``ProtocolError``."""

    __slots__ = ("_offset", "_view")

    def __init__(self, view: memoryview) -> None:
        self._view = view
        self._offset = 0

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        return layout.unpack(self.take(layout.size))

    def take(self, count: int) -> memoryview:
        start = self._offset
        self._offset = start + count
        if self._offset > len(self._view):
            raise ProtocolError("a frame is shorter than its contents require")
        return self._view[start : self._offset]

    def text(self, max_bytes: int) -> str:
        """Read a length-prefixed UTF-8 string of 1 to ``max_bytes`` bytes."""
        size = int.from_bytes(self.take(_TEXT_LENGTH_BYTES), "little")
        if not 0 < size <= max_bytes:
            raise ProtocolError(f"a string field has {size} bytes, but must have 1 to {max_bytes}")
        try:
            return str(self.take(size), "utf-8")
        except UnicodeDecodeError as error:
            raise ProtocolError("a string field is not valid UTF-8") from error

    @property
    def left(self) -> int:
        """The number of bytes that have not been read."""
        return len(self._view) - self._offset

    def end(self) -> None:
        """Raise ``ProtocolError`` unless every byte was read."""
        if self.left:
            raise ProtocolError(f"{self.left} unexpected bytes after the end of a message")


def encode_text(value: str) -> bytes:
    """Encode a string for ``Body.text``: a u16 length followed by UTF-8."""
    encoded = value.encode()
    return len(encoded).to_bytes(_TEXT_LENGTH_BYTES, "little") + encoded
