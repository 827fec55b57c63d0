"""A small record that is updated in place, in a file with two slots so that a torn write leaves one valid copy.

Saves always go to the slot that was not synced last. Copy-on-write file systems allocate a block for every write, so a save
can fail on a full disk.
"""

from __future__ import annotations

import abc
from typing import ClassVar, Generic, Self, TypeVar

from ayder.model.errors import LostBytes
from ayder.storage.files import NO_SPACE, Files, Poison, pread_readable, replace_file, write_exactly
from ayder.storage.interface import StorageFull

_State = TypeVar("_State")


class SlotFile(abc.ABC, Generic[_State]):
    """Base class for an open two-slot file. Only the writer thread may use it."""

    file_name: ClassVar[str]
    slot_bytes: ClassVar[int]
    """Maximum size, in bytes, of the encoded state that one slot holds."""
    slot_step: ClassVar[int]
    """Distance in bytes between the starts of the two slots."""
    lost: ClassVar[str]
    """The error message to use, after the file's path, when both slots are invalid."""

    def __init__(
        self, files: Files, directory: str, poison: Poison, fd: int, state: _State, *, sequence: int, stable: int
    ) -> None:
        """Wrap an open file. ``sequence`` is the number of the latest save, and ``stable`` is the slot synced last."""
        self._files = files
        self._directory = directory
        self._poison = poison
        self._fd = fd
        self._sequence = sequence
        self._stable = stable
        self.state = state

    @classmethod
    @abc.abstractmethod
    def encode(cls, state: _State, sequence: int) -> bytes:
        """Return the contents of a slot, including a checksum."""

    @classmethod
    @abc.abstractmethod
    def decode(cls, data: bytes) -> tuple[int, _State] | None:
        """Return ``(sequence, state)``, or ``None`` if the slot is invalid. Raises ``CorruptLog`` for a newer format."""

    @classmethod
    def create(cls, files: Files, directory: str, poison: Poison, state: _State) -> Self:
        """Durably create the file with ``state`` in its first slot, and open it. Raises ``OSError``."""
        replace_file(files, directory, cls.file_name, cls.encode(state, 1).ljust(cls.slot_step + cls.slot_bytes, b"\0"))
        return cls(files, directory, poison, files.open(f"{directory}/{cls.file_name}"), state, sequence=1, stable=0)

    @classmethod
    def open(cls, files: Files, directory: str, poison: Poison) -> Self:
        """Open an existing file. Raises ``LostBytes`` if both slots are invalid, or ``FileNotFoundError``."""
        path = f"{directory}/{cls.file_name}"
        fd = files.open(path)
        try:
            data = [pread_readable(files, fd, cls.slot_bytes, slot * cls.slot_step) for slot in (0, 1)]
            found = [(slot[0], number, slot[1]) for number, slot in enumerate(map(cls.decode, data)) if slot is not None]
            if not found:
                raise LostBytes(f"{path}: {cls.lost}")
            sequence, stable, state = max(found, key=lambda slot: slot[0])
            # The slot may exist only in the page cache: the previous process was killed before syncing it, or a failed sync left
            # the page marked clean. Rewriting makes the sync effective, and identical bytes cannot tear the copy on disk.
            write_exactly(files, fd, data[stable], stable * cls.slot_step)
            files.fsync(fd)
        except BaseException:
            files.close(fd)
            raise
        return cls(files, directory, poison, fd, state, sequence=sequence, stable=stable)

    def save(self, state: _State, *, sync: bool) -> None:
        """Write ``state`` to the slot that was not synced last, and sync it if ``sync`` is true.

        Raises ``StoragePoisoned``. If the disk is full, a synced save raises ``StorageFull`` and an unsynced one is skipped.
        """
        slot = 1 - self._stable
        try:
            write_exactly(self._files, self._fd, self.encode(state, self._sequence + 1), slot * self.slot_step)
        except OSError as error:
            if error.errno not in NO_SPACE:
                self._poison.raise_for(f"writing {self._directory}/{self.file_name}", error)
            if sync:
                raise StorageFull(f"no space to update {self._directory}/{self.file_name}: {error}") from error
            return  # the previous record is still valid
        if sync:
            try:
                self._files.fsync(self._fd)
            except OSError as error:
                self._poison.raise_for(f"syncing {self._directory}/{self.file_name}", error)
        self._sequence += 1
        self.state = state
        if sync:
            self._stable = slot

    def close(self) -> None:
        """Close the file without writing anything."""
        self._files.close(self._fd)
