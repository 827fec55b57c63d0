"""The schema registry's index (``Directory``): every subject (named schema), with its versions, ids and compatibility rule.

Each schema's text is stored under its own KV key, to which the index refers. The index is thus small enough to be one KV value,
so a single compare-and-set changes the whole registry atomically. Callers must check the compatibility rule.

Invariants: ids are never reused, version numbers are not reused while their subject exists, and both only increase.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import attrs
import msgspec

from ayder.schemas.versions.compatibility import Compatibility

_FORMAT = 1
"""The first byte of an encoded ``Directory``. MessagePack follows."""


class SchemaContent(msgspec.Struct, array_like=True, frozen=True):
    """The schema of one version."""

    type: str
    """``avro`` or ``proto``."""
    text: str
    message: str | None
    """The message type of the values, if a Protobuf schema defines several."""
    compiled: bytes = b""
    """The serialized ``FileDescriptorSet`` of a Protobuf schema."""

    @property
    def digest(self) -> bytes:
        """A 16-byte digest of the schema's type, exact text and message name."""
        return hashlib.blake2b(msgspec.msgpack.encode((self.type, self.text, self.message)), digest_size=16).digest()


class StoredContent(SchemaContent, array_like=True, frozen=True):
    """A version as it is stored, with the log time of its registration."""

    registered_ms: int = 0


@attrs.frozen
class Registered:
    """A version together with its schema. ``version`` counts within the subject ``name``, and ``id`` across all subjects."""

    name: str
    version: int
    id: int
    content: SchemaContent
    registered_ms: int = 0
    """The log time of the registration, or 0 if a release before 0.5.0 made it."""


class VersionEntry(msgspec.Struct, array_like=True, frozen=True):
    """The registry's index entry for one schema version. ``key`` identifies the KV entry that holds the schema itself."""

    version: int
    id: int
    digest: bytes
    key: bytes


class Subject(msgspec.Struct, array_like=True, frozen=True):
    """A named schema with its versions, oldest first. There is always at least one version."""

    compatibility: Compatibility
    versions: tuple[VersionEntry, ...]

    @property
    def latest(self) -> VersionEntry:
        return self.versions[-1]

    def with_digest(self, digest: bytes) -> VersionEntry | None:
        """Return the newest version with this digest, or ``None``."""
        return next((entry for entry in reversed(self.versions) if entry.digest == digest), None)

    def numbered(self, version: int) -> VersionEntry | None:
        return next((entry for entry in self.versions if entry.version == version), None)


class Directory(msgspec.Struct, array_like=True, frozen=True):
    """The registry's index of all schemas and versions, without their texts. Methods return a changed copy."""

    next_id: int = 1
    subjects: dict[str, Subject] = {}

    def with_version(self, name: str, compatibility: Compatibility, digest: bytes, key: bytes) -> Directory:
        """Add a version under the next id."""
        subject = self.subjects.get(name)
        earlier: tuple[VersionEntry, ...] = ()
        version = 1
        if subject is not None:
            earlier = subject.versions
            version = subject.latest.version + 1
        entry = VersionEntry(version=version, id=self.next_id, digest=digest, key=key)
        extended = Subject(compatibility, (*earlier, entry))
        return Directory(self.next_id + 1, {**self.subjects, name: extended})

    def with_compatibility(self, name: str, compatibility: Compatibility) -> Directory:
        changed = Subject(compatibility, self.subjects[name].versions)
        return Directory(self.next_id, {**self.subjects, name: changed})

    def without(self, name: str) -> Directory:
        """Remove a subject. Its ids are not reused."""
        remaining = dict(self.subjects)
        remaining.pop(name, None)
        return Directory(self.next_id, remaining)

    def by_id(self) -> Iterator[tuple[int, tuple[str, VersionEntry]]]:
        """Yield the items of a mapping from each version's id to its subject's name and its entry."""
        for name, subject in self.subjects.items():
            for entry in subject.versions:
                yield entry.id, (name, entry)

    def encode(self) -> bytes:
        """Encode the directory, keeping subjects in insertion order."""
        return bytes((_FORMAT,)) + _encoder.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Directory:
        """Decode a directory, or raise ``ValueError`` if its format is not supported."""
        if data[:1] != bytes((_FORMAT,)):
            raise ValueError(f"the schema registry has format {data[:1]!r}, which this release cannot read")
        return _decode_directory(memoryview(data)[1:])


_encoder = msgspec.msgpack.Encoder()
_decode_directory = msgspec.msgpack.Decoder(Directory).decode
encode_content = _encoder.encode
decode_stored = msgspec.msgpack.Decoder(StoredContent).decode
decode_content = msgspec.msgpack.Decoder(SchemaContent).decode
