"""The protocol of the node whose log and state are archived: everything the archive asks of it."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Protocol

from ayder.archive.copy_writer import PinnedParts
from ayder.archive.layout import Position
from ayder.model.entries import LogIndex
from ayder.storage.snapshots.archive import BackupManifest

__all__ = ["ArchivedNode"]


class ArchivedNode(Protocol):
    """The node, as its archive sees it. Event loop."""

    @property
    def node_id(self) -> str:
        """The name of the node."""
        ...

    @property
    def leads(self) -> bool:
        """Whether this node leads, and has applied the log it was started with."""
        ...

    def position(self) -> Position:
        """How far the log is applied."""
        ...

    @property
    def is_following(self) -> bool:
        """Whether another member leads the cluster, or nobody does."""
        ...

    @property
    def is_erasing(self) -> bool:
        """Whether this node has yet to remove an erasure from its files."""
        ...

    def oldest_held(self) -> LogIndex:
        """The entry after which the log is small enough to be kept for the archive (``archive.max_lag_bytes``)."""
        ...

    def erased_everywhere(self) -> LogIndex:
        """The newest erasure of which no member of the cluster has anything left, as far as this node knows."""
        ...

    def pinned(self) -> AbstractAsyncContextManager[tuple[BackupManifest, PinnedParts]]:
        """A new snapshot of everything that is applied; its files do not change for the length of the block.

        Raises ``AyderError``, ``CorruptLog``, ``LookupError``, ``OSError``.
        """
        ...
