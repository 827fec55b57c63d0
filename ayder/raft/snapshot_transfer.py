"""The definitions that both sides of a snapshot transfer use. ``snapshot_stream.py`` describes the protocol and its terms."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Protocol

import attrs

from ayder.raft.membership import Membership
from ayder.raft.messages import InstallSnapshot, SnapshotMeta
from ayder.storage.snapshots.install import IncomingSet
from ayder.storage.snapshots.snapshot_set import Manifest, PinnedSet

CHUNK_BYTES = 256 << 10


class SnapshotHolder(Protocol):
    """Provides the snapshots of this node, and installs received ones. ``pin`` and ``prepare`` run in worker threads."""

    @property
    def damage_found(self) -> int:
        """How many times this node has found one of its files damaged."""

    async def finish_cleaning(self) -> None:
        """Wait until the log cleaner has finished the changes that it is making. The caller must set a timeout."""

    def pin(self, *, reread: bool = False) -> PinnedSet:
        """Return the snapshot at the newest checkpoint, with its files pinned (kept available until released).

        With ``reread``, every file is verified now. Raises ``LookupError`` if there is no checkpoint, ``CorruptLog`` or
        ``OSError``.
        """

    async def make_space(self, offer: InstallSnapshot, wanted_bytes: int) -> str:
        """Try to free disk space for a snapshot. Return a text that says what prevents that, or an empty string.

        Raises ``StartAgain`` if the node must be reopened to continue, or ``OSError``.
        """

    async def catch_up(self) -> None:
        """Write a checkpoint if ``pin`` may have failed for lack of a recent one. The caller must set a timeout."""

    def prepare(self, incoming: IncomingSet, manifest: Manifest) -> None:
        """Decode the state in a fully received snapshot. If ``CorruptLog`` or ``OSError`` is raised, nothing has changed."""

    def exclusive(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which no other task changes whole segments or applies entries read from disk."""

    def install(self, manifest: Manifest) -> None:
        """Replace the log with the prepared snapshot, on the writer thread. Raises ``StorageFull`` or ``StoragePoisoned``."""

    def installed(self) -> None:
        """Switch to the prepared state after the log has been replaced. Called synchronously on the event loop."""


@attrs.define(slots=True)
class TransferCounts:
    """Counters of snapshot transfers since the node started, for metrics."""

    pinned: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    installed: int = 0
    failed: int = 0
    """The number of abandoned transfers. The next offer resumes them."""


def snapshot_meta(manifest: Manifest) -> SnapshotMeta:
    return SnapshotMeta(manifest.index, manifest.term, Membership.decode(manifest.membership), manifest.log_time_ms)
