"""Everything that a node looks for in a backend beyond the public protocols in ``interface``.

Only the built-in backends and their subclasses have these methods and attributes, which may change in any release. A node works
without each of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol, TypeGuard

from ayder.model.records import RecordRange
from ayder.storage.capabilities import missing_names
from ayder.storage.filesystem.files import Files
from ayder.storage.interface import (
    KvBackend,
    LogIndex,
    LogStore,
    Mask,
    SegmentInfo,
)
from ayder.storage.known_damage import KnownDamage
from ayder.storage.reserve import Reserve
from ayder.storage.segments.packed_keys import PackedKeys
from ayder.storage.segments.record_copy import RecordCopy
from ayder.storage.segments.sealed import SealedSegment


class RepairingLogStore(LogStore, Protocol):
    """A log store that can replace damaged records with copies. It lists its damaged segments in ``known_damage``.

    ``log_starts`` maps each partition to its oldest retained offset.
    """

    def sealed_segments(self) -> Sequence[SealedSegment]:
        """Return the sealed segments, oldest first."""

    def repair_when(self, is_repairable: Callable[[SegmentInfo], bool]) -> None:
        """Set which segments are repaired while the node runs. Damage in any other makes a cluster member exit (``on_rot``)."""

    def lost_records(self, segment_id: int, log_starts: Mapping[int, int]) -> list[RecordRange]:
        """Read a sealed segment and return its unreadable retained records. Raises ``LookupError`` or ``CorruptLog``."""

    def repair_segment(
        self, segment_id: int, log_starts: Mapping[int, int], mask: Mask, copies: Mapping[RecordRange, Sequence[RecordCopy]]
    ) -> None:
        """Atomically rewrite a damaged segment with copies of its lost records, and without those that ``mask`` erases.

        Lost records without a copy remain damaged. Raises like ``rewrite_segment``.
        """

    def end_segment_at(self, index: LogIndex) -> int | None:
        """Move the entries after ``index`` to a new segment and return its ID, or ``None`` if that is not possible now.

        Call this on the writer thread. The entries must not have been applied, because their placements change. Raises
        ``StorageFull`` or ``CorruptLog`` (nothing has changed), or ``StoragePoisoned``.
        """

    def give_up_repair(self, reason: str) -> None:
        """Make a cluster member exit, and truncate its log in the segment that ``reason`` names at the next start."""

    def set_aside_files(self) -> list[Path]:
        """Return the segments, oldest first, and the checkpoints that a member set aside when it lost data."""

    def delete_set_aside(self, path: Path) -> None:
        """Free the space of one of the ``set_aside_files``. None of them can be put back afterwards. Raises ``OSError``."""

    def delete_sealed_segments(self) -> None:
        """Delete most of the log at once, after ``start_over_next``. Raises ``OSError``."""


def repairs_segments(store: LogStore) -> TypeGuard[RepairingLogStore]:
    return not missing_names(store, RepairingLogStore)


class PackedKeysLogStore(Protocol):
    """A log store that can read the keys of packed records without their values."""

    def read_packed_keys(self, uid: int, offset: int, gap: range) -> PackedKeys | int:
        """See ``segments/packed_keys.py``."""

    def packed_generations(self) -> Mapping[int, int]:
        """Return the newest log time in each packed segment, by a number that changes when its file is rewritten.

        This does not block, and returns the same object until the list of segments changes.
        """


def reads_packed_keys(store: object) -> TypeGuard[PackedKeysLogStore]:
    return not missing_names(store, PackedKeysLogStore)


class FileCheckingLogStore(Protocol):
    """A log store that notices when its files are deleted or replaced. ``AofLogStore`` documents the methods."""

    def check_open_files(self) -> None: ...

    def check_sealed_files(self) -> None: ...


def checks_files(store: LogStore) -> TypeGuard[FileCheckingLogStore]:
    return not missing_names(store, FileCheckingLogStore)


def known_damage_of(store: object) -> KnownDamage:
    """Return the record that a log store keeps, or a new one if it keeps none. A node has it as ``Broker.known_damage``."""
    known = getattr(store, "known_damage", None)
    return known if isinstance(known, KnownDamage) else KnownDamage()


def reserve_of(store: object) -> Reserve | None:
    """Return the log store's reserved disk space, or ``None`` if it has none. Plug-in stores need not reserve any."""
    reserve = getattr(store, "reserve", None)
    return reserve if isinstance(reserve, Reserve) else None


def loss_reasons(store: object) -> list[str]:
    """Return what a damaged member's log store has lost and what to do about it, if the store keeps track of that."""
    loss = getattr(store, "loss", "")
    return [loss] if loss else []


class MappedKvBackend(KvBackend, Protocol):
    """A KV backend on a memory-mapped file, which must find damage before a read does."""

    file_name: str

    def trace_crashes(self) -> None:
        """Arrange for a fatal signal to leave a traceback, which the next start inspects."""

    def check_files(self) -> None:
        """Raise ``KvDamaged`` if the file was deleted, replaced or truncated."""

    def scrub(self) -> Iterator[int]:
        """Verify every record, and yield the bytes read in each step. Raises ``KvDamaged``."""

    def allocate(self, files: Files, length: int) -> None:
        """Try to find disk space for ``length`` bytes through ``files``, which may draw on a reserve."""


def has_mapped_file(backend: KvBackend) -> TypeGuard[MappedKvBackend]:
    return not missing_names(backend, MappedKvBackend)
