"""The *owners* of a record, by which an erasure recognises it, and the header in which a copy carries them.

An owner is a *scope* followed by the salted digest of a key. The scope says what kind of key that is:

* a topic's id, for a record key of that topic;
* ``HERE``, for a key of whichever topic holds the record;
* a ``field_scope``, for a value in a field of a group or of a pipeline's row.

A record without the header has one owner, its key in the scope ``HERE``. The header is *sealed*: its owners are encrypted with
the cluster's salt and a nonce, so that a reader can neither test a guessed key nor link two copies. Producers cannot set it.
"""

from __future__ import annotations

from binascii import a2b_base64, b2a_base64
from collections.abc import Sequence
from hashlib import blake2b, shake_128
from itertools import accumulate, pairwise, starmap
from typing import Final

from ayder.model.runs import decode_headers, encode_headers

OWNER: Final = "ayder-owner"
ENCODED_OWNER: Final = bytes([len(OWNER)]) + OWNER.encode()
"""Encoded headers without these bytes name no owner."""
DIGEST_BYTES: Final = 16
SCOPE_BYTES: Final = 8
HERE: Final = bytes(SCOPE_BYTES)
NONCE_BYTES: Final = 8
_POSITION_BYTES: Final = 4
_BLOCK_BYTES: Final = 168
"""What one round of SHAKE128 yields."""
_OWNER_BYTES: Final = SCOPE_BYTES + DIGEST_BYTES
_SCOPE_START: Final = b"\0\0"
"""Every scope starts with this, which tells a sealed header from one that a producer set before its name was reserved."""
_FIELD_BIT: Final = 1 << 47
_NOBODY: Final = _FIELD_BIT.to_bytes(SCOPE_BYTES, "big") + bytes(DIGEST_BYTES)
"""Stands for a missing key, so that the size of a header does not show whether there was one."""
_MAX_SEALED_BYTES: Final = 2000 * _OWNER_BYTES
"""What fits in one header. Further owners go into further headers of the same name."""


def digest_of(salt: bytes, key: bytes) -> bytes:
    """Return the keyed hash that the log stores in place of a key."""
    return blake2b(key, key=salt, digest_size=DIGEST_BYTES).digest()


def field_scope(writer: bytes, field: str) -> int:
    """Return the scope of a field in the rows of one query or pipeline. It is above every topic id."""
    return _FIELD_BIT | int.from_bytes(blake2b(b"%b\0%b" % (writer, field.encode()), digest_size=6).digest(), "big")


def owner_of(salt: bytes, scope: int, key: bytes) -> bytes:
    return scope.to_bytes(SCOPE_BYTES, "big") + digest_of(salt, key) if key else _NOBODY


def split_owners(owners: bytes) -> list[bytes]:
    return [owners[at : at + _OWNER_BYTES] for at in range(0, len(owners), _OWNER_BYTES)]


def owners_in(salt: bytes, headers: bytes) -> bytes:
    """Return the owners that these encoded headers name, joined together. The result is empty if they name none."""
    if ENCODED_OWNER not in headers:
        return b""
    return b"".join([_unsealed(salt, value) for name, value in decode_headers(headers) if name == OWNER])


def only_owners(headers: bytes) -> bytes:
    """Return encoded headers without those that name no owners."""
    if ENCODED_OWNER not in headers:
        return b""
    return encode_headers([(name, value) for name, value in decode_headers(headers) if name == OWNER])


def owners_of_copy(salt: bytes, topic_id: int, key: bytes, headers: bytes, *, keeps_key: bool = False) -> bytes:
    """Return the owners that a copy inherits from a record of this topic. If it ``keeps_key``, it keeps those of ``HERE`` too."""
    owners = owners_in(salt, headers) if headers else b""
    if not owners and not keeps_key:
        return owner_of(salt, topic_id, key)
    inherited = []
    for owner in split_owners(owners or owner_of(salt, 0, key)):
        is_here = owner.startswith(HERE)
        if is_here:
            inherited.append(topic_id.to_bytes(SCOPE_BYTES, "big") + owner[SCOPE_BYTES:])
        if keeps_key or not is_here:
            inherited.append(owner)
    return b"".join(dict.fromkeys(inherited))  # a job may go back and forth between two topics


def sealed(salt: bytes, nonce: bytes, records: Sequence[bytes]) -> list[bytes]:
    """Given the owners of each of some records, return its encoded headers. ``nonce`` must be random, and have ``NONCE_BYTES``.

    They are encrypted in one piece, which is several times faster. Each header says where in that piece it starts.
    """
    crypted = _crypted(salt, nonce, 0, b"".join(records))

    def headers(start: int, end: int) -> bytes:
        if end - start > _MAX_SEALED_BYTES:
            return headers(start, start + _MAX_SEALED_BYTES) + headers(start + _MAX_SEALED_BYTES, end)
        value = b2a_base64(nonce + start.to_bytes(_POSITION_BYTES) + crypted[start:end], newline=False)
        return ENCODED_OWNER + len(value).to_bytes(2, "little") + value if end > start else b""

    return list(starmap(headers, pairwise(accumulate(map(len, records), initial=0))))


def _unsealed(salt: bytes, value: bytes) -> bytes:
    try:
        data = a2b_base64(value, strict_mode=True)
    except ValueError:
        return b""
    start = int.from_bytes(data[NONCE_BYTES : NONCE_BYTES + _POSITION_BYTES])
    owners = _crypted(salt, data[:NONCE_BYTES], start, data[NONCE_BYTES + _POSITION_BYTES :])
    return owners if owners.startswith(_SCOPE_START) and not len(owners) % _OWNER_BYTES else b""


def _crypted(salt: bytes, nonce: bytes, start: int, data: bytes) -> bytes:
    """Encrypt or decrypt ``data``, from position ``start`` of a key stream that is SHAKE128 in counter mode."""
    size = len(data)
    first, skipped = divmod(start, _BLOCK_BYTES)
    numbers = range(first, (start + size - 1) // _BLOCK_BYTES + 1)
    stream = b"".join([shake_128(salt + nonce + number.to_bytes(_POSITION_BYTES)).digest(_BLOCK_BYTES) for number in numbers])
    return (int.from_bytes(data) ^ int.from_bytes(stream[skipped : skipped + size])).to_bytes(size)
