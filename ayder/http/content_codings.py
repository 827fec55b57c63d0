"""Content codings of request bodies: gzip and deflate are unpacked up to a limit, every other coding is refused.

Owns: the header ``Content-Encoding``, when a packed body is whole. Must not know: routes, threads.

``deflate`` is the zlib format; some clients send the bare deflate stream under that name, and both are taken. A gzip body may
have several members, as concatenated files do.

Invariants: the result is all of what was packed, or an error: bytes behind the end, a missing end and a wrong checksum are
refused; no more than ``limit`` + 1 bytes are ever unpacked. Source: RFC 9110 section 8.4; RFC 1950, 1951, 1952.
"""

from __future__ import annotations

import io
import zlib
from typing import Any, Final

from ayder.model.errors import AyderError, ErrorCode
from ayder.model.work_meter import UNMETERED, WorkMeter

__all__ = ["CODINGS", "MAX_SMALL_BYTES", "coding_of", "unpack", "unpack_small"]

CODINGS: Final = ("gzip", "deflate")
MAX_SMALL_BYTES: Final = 32 << 10
"""Of what ``unpack_small`` takes, and of what it gives: a tenth of a millisecond."""
_MAX_MEMBERS: Final = 10_000
"""Of a gzip body: each costs some microseconds, even an empty one."""
_PIECE_BYTES: Final = 16 << 10
"""zlib copies the input that it has not consumed, so it gets pieces."""
_OUTPUT_STEP_BYTES: Final = 256 << 10
_GZIP, _ZLIB, _BARE = 16 + zlib.MAX_WBITS, zlib.MAX_WBITS, -zlib.MAX_WBITS
_NAMES: Final = {b"gzip": "gzip", b"x-gzip": "gzip", b"deflate": "deflate"}


def coding_of(header: bytes) -> str:
    """The coding that a ``Content-Encoding`` names; empty for ``identity``. Raises ``AyderError`` (unsupported_media_type)."""
    named = [one for part in header.lower().split(b",") if (one := part.strip()) not in (b"", b"identity")]
    if not named:
        return ""
    coding = _NAMES.get(named[0])
    if coding is None or len(named) > 1:
        said = b", ".join(named)[:64].decode("latin-1")
        raise AyderError(
            ErrorCode.UNSUPPORTED_MEDIA_TYPE,
            f"Content-Encoding: {said!r} cannot be unpacked here, only one of {', '.join(CODINGS)}; or send plain bytes",
            parameter="Content-Encoding",
            codings=list(CODINGS),
        )
    return coding


def unpack_small(coding: str, body: bytes) -> bytes | None:
    """Unpack a body if that takes no time worth speaking of, else return ``None``: ``unpack`` has to do it."""
    if len(body) > MAX_SMALL_BYTES:
        return None
    machine = _machine(coding, body)
    try:
        content: bytes = machine.decompress(body, MAX_SMALL_BYTES)
    except zlib.error:
        return None
    return content if machine.eof and not machine.unused_data else None


def unpack(coding: str, body: bytes, limit: int, meter: WorkMeter = UNMETERED) -> bytes:
    """Decompress a whole body. The result replaces the body, so ``meter`` is told only of the bytes by which it is larger.

    Raises ``AyderError``: payload_too_large, invalid_request for anything but one whole stream.
    """
    machine, members = _machine(coding, body), 1
    unpacked, position, counted = io.BytesIO(), 0, len(body)
    has_output = False
    while position < len(body) or has_output:
        if machine.eof:
            members += 1
            if coding != "gzip" or members > _MAX_MEMBERS:
                raise _broken(coding, "bytes follow its end" if coding != "gzip" else f"it has more than {_MAX_MEMBERS} members")
            machine = _machine(coding, body)
        piece = body[position : position + _PIECE_BYTES]
        step = min(_OUTPUT_STEP_BYTES, limit + 1 - unpacked.tell())
        try:
            content = machine.decompress(piece, step)
        except zlib.error as error:
            raise _broken(coding, str(error) if members == 1 else f"what follows its end is no other member ({error})") from None
        size = unpacked.tell() + len(content)
        if size > limit:
            raise AyderError(ErrorCode.PAYLOAD_TOO_LARGE, f"the body is larger than {limit} bytes when it is unpacked")
        meter.allocate(max(0, size - counted))
        meter.spend(10 + len(content) // 256)
        counted = max(counted, size)
        unpacked.write(content)
        position += len(piece) - len(machine.unused_data if machine.eof else machine.unconsumed_tail)
        has_output = len(content) == step and not machine.eof
    if not machine.eof:
        raise _broken(coding, "its end is missing")
    return unpacked.getvalue()


def _machine(coding: str, body: bytes) -> Any:
    """A decompressor. Whether a deflate body has the zlib header shows in its first two bytes (RFC 1950 section 2.2)."""
    if coding == "gzip":
        return zlib.decompressobj(_GZIP)
    has_header = len(body) >= 2 and body[0] & 0x0F == 8 and (body[0] << 8 | body[1]) % 31 == 0
    return zlib.decompressobj(_ZLIB if has_header else _BARE)


def _broken(coding: str, why: str) -> AyderError:
    return AyderError(
        ErrorCode.INVALID_REQUEST, f"the body is not a whole {coding} stream, as Content-Encoding says: {why}", parameter="body"
    )
