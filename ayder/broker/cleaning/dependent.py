"""The log cleaner's interface to the KV store.

The cleaner normally removes log entries once the two retained checkpoints cover them. The KV store is not in the checkpoints. It
is rebuilt from an *export file* (a full copy of it) and the later entries, so it may need entries for longer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from ayder.model.entries import LogIndex
from ayder.storage.interface import SegmentInfo


class LogDependent(Protocol):
    """State that is rebuilt after a crash from an export file plus the later log entries, such as the KV store."""

    async def release(self, segments: Sequence[SegmentInfo], limit: LogIndex) -> list[SegmentInfo]:
        """Return those ``segments`` that are not needed to rebuild this state.

        ``limit`` is the log index that both checkpoints have reached. Raises ``CorruptLog``.
        """

    async def exported_index(self) -> LogIndex:
        """Return the log index of the newest intact export file, or 0 if there is none."""

    async def export_cost_bytes(self) -> int:
        """Estimate how many bytes ``export_changes`` would write."""

    async def exported_bytes(self) -> int:
        """Return the size of all export files."""

    async def export_changes(self, needed_until: LogIndex) -> LogIndex:
        """Ensure that an export file includes all changes so far, and return its log index, or 0 if the state is unused.

        The newest export at or before ``needed_until`` is not deleted. Raises ``StorageFull`` or ``CorruptLog``.
        """

    async def rewrite_files(self) -> LogIndex:
        """Rewrite the state's files without deleted data, and return the log index of a new export file, or 0 if unused.

        Afterwards only older export files contain the deleted data. Raises ``StorageFull`` or ``CorruptLog``.
        """

    async def drop_exports_before(self, index: LogIndex) -> None:
        """Delete the export files older than log index ``index``. Both retained checkpoints must already be past it."""

    async def flush_until(self, index: LogIndex) -> None:
        """Persist changes up to ``index`` before a checkpoint is written there, since a restart replays only later entries."""
