"""The interface to the storage that holds an archive.

All calls block. They are made from worker threads, several at a time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Final, Protocol

import attrs

from ayder.config.archive_settings import ArchiveConfig

INCOMPLETE_SUFFIX: Final = ".part"
"""Suffix of a file that is being written to a directory bucket.

A listing omits the bucket's own uploads in progress. It includes the files of other processes, which may have been killed, so
that pruning and erasures can delete them.
"""


class BucketError(Exception):
    """The storage did not respond or rejected the request. The outcome of a write is unknown."""


class MissingObject(BucketError):
    """The requested object does not exist."""


@attrs.frozen
class ObjectInfo:
    """An object in a listing."""

    name: str
    size: int
    modified_ms: int
    """The modification time, according to the storage's own clock."""


class Bucket(Protocol):
    """A store of named objects. Every method returns within a bounded time and may raise ``BucketError``."""

    keeps_versions: bool
    """Whether a response has shown that the storage keeps old versions, so that deleting an object may not remove its data."""

    def put_new(self, name: str, data: bytes) -> bool:
        """Create an object atomically and durably. Return ``False``, changing nothing, if the name already exists.

        Either way, an object of that name is durably stored on return, so callers may delete the object that it replaces.
        """

    def get(self, name: str) -> bytes:
        """Return an object's bytes. Raise ``MissingObject`` if it does not exist."""

    def objects(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield, in name order, the objects under the folder ``prefix`` whose names sort after ``after``."""

    def folders(self) -> list[str]:
        """Return the sorted names of the top-level folders."""

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring any that do not exist."""


def bucket_of(url: str, config: ArchiveConfig) -> Bucket:
    """Return the bucket for ``url``, using the credentials in ``config``. No request is made yet."""
    kind = "directory" if url.startswith("file:") else "object_store"
    opened: Bucket = import_module(f"ayder.archive.{kind}").open_bucket(url, config)
    return opened
