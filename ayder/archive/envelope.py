"""The form of every object in an archive: compressed, encrypted where a key is given, and closed by a checksum.

Owns: version, checksum, compression, encryption. Must not know: what is inside, where objects are kept. One of two modules that
import the libraries of the extra ``ayder[archive]``.

Little-endian: 4 bytes magic "AYAR" | u32 crc32c of all that follows | u16 format version | u8 compression (1 = Zstandard)
| u8 encryption (0 = none, 1 = AES-256-GCM) | u32 0 | u64 length of the content | content. The content is compressed first. When
it is encrypted, it is 12 bytes nonce, ciphertext, 16 bytes tag; the associated data are the 16 bytes before it and the name of
the object, so an object that was put in another's place is refused.
"""

from __future__ import annotations

import os
import struct
import sys
from typing import Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ayder.model.errors import CorruptLog
from ayder.storage.checksums import PREFIX_BYTES, checksum_matches, with_checksum

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

__all__ = ["FORMAT_VERSION", "MAX_CONTENT_BYTES", "DamagedObject", "Envelope"]

FORMAT_VERSION: Final = 1
MAX_CONTENT_BYTES: Final = 1 << 31
"""An object that says it is larger is damaged: the writer stays far below that."""
_MAGIC: Final = b"AYAR"
_HEADER: Final = struct.Struct("<HBBIQ")
_ZSTANDARD: Final = 1
_PLAIN, _AES_GCM = 0, 1
_LEVEL: Final = 3
_NONCE_BYTES: Final = 12
_FEW: Final = 16


class DamagedObject(CorruptLog):
    """An object of an archive that cannot be used; the text begins with its name."""


class Envelope:
    """Closes and opens objects. With a key it encrypts them, and rejects unencrypted ones, which anybody could have written."""

    def __init__(self, key: bytes = b"", *, allow_unencrypted: bool = False) -> None:
        """``key`` has 32 bytes, or none."""
        self._key = key
        self._cipher: Any = AESGCM(key) if key else None
        self._allows_unencrypted = allow_unencrypted or not key

    @property
    def encrypts(self) -> bool:
        """Whether there is a key."""
        return bool(self._key)

    def allowing_unencrypted(self) -> Envelope:
        """An envelope with the same key that also opens unencrypted objects."""
        return Envelope(self._key, allow_unencrypted=True)

    def like(self, data: bytes) -> Envelope:
        """The envelope for rewriting the valid object ``data``. Encrypting an unencrypted object would authenticate it."""
        return self if _HEADER.unpack_from(data, PREFIX_BYTES)[2] == _AES_GCM else Envelope()

    def close(self, name: str, *content: bytes) -> bytes:
        """The object that holds ``content``, in one piece, under ``name``."""
        if len(content) > _FEW:  # each call of the compressor gives the interpreter away, and a busy node returns it late
            content = (b"".join(content),)
        compressor = zstd.ZstdCompressor(_LEVEL)
        packed = b"".join((*map(compressor.compress, content), compressor.flush()))
        header = _HEADER.pack(FORMAT_VERSION, _ZSTANDARD, _AES_GCM if self._cipher else _PLAIN, 0, sum(map(len, content)))
        if self._cipher:
            nonce = os.urandom(_NONCE_BYTES)
            packed = nonce + bytes(self._cipher.encrypt(nonce, packed, header + name.encode()))
        return with_checksum(_MAGIC, header, packed)

    def open(self, name: str, data: bytes) -> bytes:
        """The content of an object. Raises ``DamagedObject``."""
        if len(data) < PREFIX_BYTES + _HEADER.size or not data.startswith(_MAGIC) or not checksum_matches(data):
            raise DamagedObject(f"{name}: {len(data)} bytes that are no whole object of an archive")
        header = data[PREFIX_BYTES : PREFIX_BYTES + _HEADER.size]
        version, compression, encryption, _, length = _HEADER.unpack(header)
        if version != FORMAT_VERSION or compression != _ZSTANDARD or encryption not in (_PLAIN, _AES_GCM):
            raise DamagedObject(f"{name}: format version {version}, this release reads {FORMAT_VERSION}")
        packed = data[PREFIX_BYTES + _HEADER.size :]
        if encryption == _AES_GCM:
            packed = self._decrypt(name, header, packed)
        elif not self._allows_unencrypted:
            raise DamagedObject(
                f"{name}: is not encrypted, although archive.encryption_key is set. If it was written before the key was set, "
                "restore with --allow-unencrypted"
            )
        if length > MAX_CONTENT_BYTES:
            raise DamagedObject(f"{name}: says that it holds {length} bytes")
        try:
            content = bytes(zstd.ZstdDecompressor().decompress(packed, length + 1))
        except zstd.ZstdError as error:
            raise DamagedObject(f"{name}: {error}") from error
        if len(content) != length:
            raise DamagedObject(f"{name}: holds {len(content)} bytes and says {length}")
        return content

    def _decrypt(self, name: str, header: bytes, packed: bytes) -> bytes:
        if self._cipher is None:
            raise DamagedObject(f"{name}: is encrypted, and no key is given (archive.encryption_key)")
        try:
            return bytes(self._cipher.decrypt(packed[:_NONCE_BYTES], packed[_NONCE_BYTES:], header + name.encode()))
        except (InvalidTag, ValueError):
            raise DamagedObject(f"{name}: archive.encryption_key is not the key with which it was written") from None
