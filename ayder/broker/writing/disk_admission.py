"""Decides which writes a leader admits while its own disk is full, or too many others are to leave a majority.

Whatever it admits then is written to the *reserve* (``storage/reserve.py``), so each write has a ``Purpose``:

* New data is rejected until space is free.
* The progress of workers and consumers may use a share of the reserve, so that a backlog can still be worked off.
* Deletions and pauses may use the reserve almost down to its floor.
* Trims are always admitted, because they are the way out.

A cluster cannot withdraw an entry once it is proposed. Admission is therefore the only protection of the followers' reserves.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Final, Protocol

import attrs

from ayder.kv.idempotency import wrapped_tag
from ayder.model.commands import (
    KV_DELETE,
    KV_EXPIRE,
    KV_FORGET,
    KV_ONCE,
    BeginOwners,
    ClaimPartitions,
    Command,
    CommitOffsets,
    DeleteQueue,
    DeleteStream,
    DeleteTopic,
    Erase,
    PutQueue,
    RaiseLevel,
    RequireLevel,
    SetJobRetention,
    SetRetention,
    SetStreamState,
    SetTopicSchema,
    TrimPartitions,
)
from ayder.model.resources import REMEDIES, DiskFull, Resource


class Purpose(enum.IntEnum):
    """What a write is for. A greater one may use more of the reserve, and a block has the least of its commands' purposes."""

    DATA = 0
    PROGRESS = 1
    """Offset commits, leases and their outcomes. Dead letters count too, because an unfinished job can hold up retention."""
    DELETION = 2
    """Deletions, purges, erasures and pauses."""
    TRIM = 3
    """The deletions that free the space of records: trims, retention and the deletion of topics."""


FREES_DISK_COMMANDS: Final = (DeleteTopic, SetRetention, SetJobRetention, TrimPartitions)
FREES_DISK_KV_TAGS: Final = frozenset((KV_DELETE, KV_EXPIRE, KV_FORGET))
_DELETION_COMMANDS: Final = (DeleteQueue, DeleteStream, Erase, BeginOwners, PutQueue, SetStreamState, RaiseLevel, RequireLevel)
"""These include the pause of a query, and the queue or feature level that a deletion or pause may need first."""
_PROGRESS_COMMANDS: Final = (CommitOffsets, ClaimPartitions)
_FOLLOWER_SHARES: Final = {Purpose.PROGRESS: 0.25, Purpose.DELETION: 0.5}
"""Fractions of ``storage.reserve_bytes``. They are cautious, because the leader cannot see what a follower has left."""
_ENTRY_OVERHEAD_BYTES: Final = 64
"""An upper bound on what the log stores with an entry's payload."""


def purpose_of_command(command: Command) -> Purpose:
    if isinstance(command, _PROGRESS_COMMANDS):
        return Purpose.PROGRESS
    if isinstance(command, FREES_DISK_COMMANDS):
        return Purpose.TRIM
    if isinstance(command, SetTopicSchema) and command.schema is None:
        return Purpose.DELETION
    return Purpose.DELETION if isinstance(command, _DELETION_COMMANDS) else Purpose.DATA


def purpose_of_encoded(tag: int, body: bytes) -> Purpose:
    if tag == KV_ONCE:
        tag = wrapped_tag(body)
    return Purpose.DELETION if tag in FREES_DISK_KV_TAGS else Purpose.DATA


class Reserve(Protocol):
    """The bytes that are left for each purpose. ``storage/reserve.py`` implements it."""

    @property
    def progress_bytes(self) -> int: ...

    @property
    def deletion_bytes(self) -> int: ...


@attrs.define(eq=False)
class DiskAdmission:
    """One node's rules for writes on full disks."""

    _reserve_bytes: int
    reserve: Reserve | None = None
    """This node's reserve. If its log store has none, workers and consumers have no share."""
    describe_usage: Callable[[], str] = str
    """Returns a sentence that says what takes the space on this node's disk."""
    remedy: Callable[[], str] = lambda: REMEDIES[Resource.DISK]
    """Returns what to delete."""
    has_space_for: Callable[[int], bool] = lambda _size_bytes: True
    """Returns whether new data of this size is expected to fit on this node's disk."""
    ask_for_space: Callable[[], None] = lambda: None
    """Tells the log cleaner that a write waits for space, although smaller ones may fit."""
    full_followers: tuple[str, ...] = ()
    """The other voters whose disks are full, if no majority is left without them. Otherwise it is empty."""
    _sent_bytes: int = 0
    """What has been proposed while only ``full_followers`` were full."""

    def set_full_followers(self, names: tuple[str, ...]) -> None:
        self.full_followers = names
        if not names:
            self._sent_bytes = 0

    def sent_to_full_followers(self, payload_bytes: int) -> None:
        self._sent_bytes += payload_bytes + _ENTRY_OVERHEAD_BYTES

    def may_use_reserve(self, purpose: Purpose, size_bytes: int) -> bool:
        """Return whether a write fits in its purpose's share of this node's reserve."""
        if purpose is Purpose.PROGRESS:
            return self.reserve is not None and size_bytes <= self.reserve.progress_bytes
        if purpose is Purpose.DELETION:
            return self.reserve is None or size_bytes <= self.reserve.deletion_bytes
        return purpose is Purpose.TRIM

    def may_use_followers_reserves(self, purpose: Purpose, size_bytes: int) -> bool:
        """Return whether a leader that has space itself may send a write to ``full_followers``."""
        if purpose in _FOLLOWER_SHARES:
            return self._sent_bytes + size_bytes <= _FOLLOWER_SHARES[purpose] * self._reserve_bytes
        return purpose is Purpose.TRIM

    def expects_to_admit(self, size_bytes: int) -> bool:
        """Return whether there seems to be space for new data of this size, both here and on a majority."""
        return not self.full_followers and self.has_space_for(size_bytes)

    def error(self, *, is_own_disk_full: bool) -> DiskFull:
        if is_own_disk_full:
            cause = f"the disk is full; nothing was written. {self.describe_usage()}".rstrip()
        else:
            cause = f"the disk is full on {' and '.join(self.full_followers)}; nothing was written."
        remedy = self.remedy()
        return DiskFull(f"{cause} {remedy[0].upper()}{remedy[1:]}")
