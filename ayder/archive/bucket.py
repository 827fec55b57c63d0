"""The protocol of a place that keeps an archive, and which one a URL names.

Owns: the protocol, its errors. Must not know: what objects hold. Everything here blocks; worker threads call it, several at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Protocol

import attrs

from ayder.config.settings import ArchiveConfig

__all__ = ["Bucket", "BucketError", "MissingObject", "Stored", "bucket_of"]


class BucketError(Exception):
    """The place did not answer, or refused. Whether a write happened is unknown."""


class MissingObject(BucketError):
    """There is no object of that name."""


@attrs.frozen(slots=True)
class Stored:
    """An object in a listing."""

    name: str
    size: int
    modified_ms: int
    """When it was written, by the clock of the place."""


class Bucket(Protocol):
    """Objects by name. Every method raises ``BucketError`` and returns within a bounded time."""

    def put_new(self, name: str, data: bytes) -> bool:
        """Durably write an object, which appears whole or not at all; False, and nothing changes, if the name is taken.

        Either way an object of that name is durably stored on return, so callers may delete what it replaces.
        """
        ...

    def get(self, name: str) -> bytes:
        """The bytes of an object. Raises ``MissingObject``."""
        ...

    def objects(self, prefix: str, after: str = "") -> Iterator[Stored]:
        """The objects below the folder ``prefix`` whose names come after ``after``, in the order of their names."""
        ...

    def folders(self) -> list[str]:
        """The names of the folders at the top, in order."""
        ...

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects; those that are gone already do not matter."""
        ...


def bucket_of(url: str, config: ArchiveConfig) -> Bucket:
    """The place that ``url`` names, with the keys in ``config``. It is not called yet."""
    kind = "directory" if url.startswith("file:") else "object_store"
    opened: Bucket = import_module(f"ayder.archive.{kind}").open_bucket(url, config)
    return opened
