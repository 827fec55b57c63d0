"""The interface through which the archive accesses its node."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Protocol

from ayder.archive.layout import Position
from ayder.archive.snapshot_writer import PinnedParts
from ayder.model.entries import LogIndex
from ayder.storage.snapshots.backup_tar import BackupManifest


class ArchivedNode(Protocol):
    """The node whose log and state are archived. Use it only on the event loop."""

    @property
    def node_id(self) -> str: ...

    @property
    def leads(self) -> bool:
        """Whether this node is the leader and has applied the log that it started with."""

    @property
    def term(self) -> int: ...

    async def still_leads(self, term: int) -> bool:
        """Return whether a majority confirms that this node has been the leader without interruption since ``term``."""

    def position(self) -> Position:
        """Return the position of the last applied entry."""

    @property
    def is_following(self) -> bool:
        """Whether this node is not the leader, including when there is no leader."""

    @property
    def is_erasing(self) -> bool:
        """Whether this node still has to remove erased data from its files."""

    @property
    def repairs(self) -> int:
        """How many damaged files this node has repaired or deleted since it started, or 0 while a segment is still damaged."""

    def oldest_held(self) -> LogIndex:
        """Return the index after which unarchived entries are kept. Keeping older ones would exceed ``archive.max_lag_bytes``."""

    def erased_everywhere(self) -> LogIndex:
        """Return the index of the newest erasure that every member is known to have completed."""

    def pinned(self) -> AbstractAsyncContextManager[tuple[BackupManifest, PinnedParts]]:
        """Take a snapshot of the applied state, and keep its files unchanged until the context exits.

        Raise ``AyderError``, ``CorruptLog``, ``LookupError`` or ``OSError`` on failure.
        """
