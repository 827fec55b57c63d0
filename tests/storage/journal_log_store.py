"""An example third-party log store: a single journal of all changes, which is replayed into memory at startup.

Lookups are delegated to ``MemoryLogStore``. It supports standalone nodes and cluster members. It has no segment files, so it
cannot make snapshots, and the journal never shrinks.

A record is ``u32 length | u32 crc32c | pickled change``. A truncated last record was never acknowledged. A record that fails
its checksum had been synced, so a standalone node refuses to start, while a member truncates its log there and is repaired.
"""

from __future__ import annotations

import os
import pickle
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any

import attrs
from crc32c import crc32c

from ayder.model.entries import HardState, LogEntry, Placement
from ayder.model.errors import CorruptLog, LostBytes, StoragePoisoned
from ayder.storage.interface import RunEntry
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions

_HEAD = struct.Struct("<II")


@attrs.frozen(kw_only=True)
class JournalOptions:
    segment_bytes: int = 64 << 20
    segment_blocks: int = 32_768


class JournalLogStore:
    survives_restart = True

    def __init__(self, path: Path, cluster_id: str, incarnation: int) -> None:
        self._path = path
        self._is_member = incarnation > 0
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._lock = Lock()  # the writer thread appends while workers seal
        self._disk = MemoryDisk()
        self._memory = MemoryLogStore(self._disk, MemoryOptions())
        self._runs: dict[int, list[tuple[int, RunEntry]]] = {}
        """The runs of the unsealed segments, with their partitions."""
        self.cluster_id, self.incarnation, self.damaged = cluster_id, max(1, incarnation), self._is_member
        self.founders = ""
        self.opening_warnings: list[str] = []

    @classmethod
    def open(
        cls, path: Path, options: JournalOptions, *, monotonic_ns: Callable[[], int], node_id: str, cluster_id: str,
        incarnation: int, start_over: bool = False,
    ) -> JournalLogStore:  # fmt: skip
        if start_over:
            os.replace(path, f"{path}.lost")
        store = cls(path, cluster_id, incarnation)
        for change in store._read():
            with suppress(ValueError, LookupError):  # it was refused the first time, too
                store._apply(*change, replayed=True)
        if store._is_member and store.cluster_id != cluster_id:
            raise CorruptLog(f"{path} belongs to another cluster")
        if store.opening_warnings:
            store.incarnation, store.damaged = incarnation, True
        store._write("life", store.cluster_id, store.incarnation, store.damaged, attrs.asdict(options))
        return store

    def _read(self) -> Iterator[Any]:
        data, at = self._path.read_bytes(), 0
        while len(data) >= (start := at + _HEAD.size):
            length, crc = _HEAD.unpack_from(data, at)
            if len(data) < start + length:
                break
            if crc32c(data[start : start + length]) != crc:
                lost = f"{self._path} fails its checksum at byte {at}"
                if not self._is_member:
                    raise LostBytes(f"{lost}: restore a backup")
                self.opening_warnings.append(f"{lost}, and is cut there")
                break
            yield pickle.loads(data[start : start + length])
            at = start + length
        os.ftruncate(self._file, at)

    def _write(self, *change: Any) -> Any:
        """Make a change durable, then apply it."""
        with self._lock:
            self._memory.idle()  # refuses when the store is closed
            record = pickle.dumps(change)
            try:
                os.pwrite(self._file, _HEAD.pack(len(record), crc32c(record)) + record, os.fstat(self._file).st_size)
                os.fsync(self._file)
            except OSError as error:
                self._memory.close()
                raise StoragePoisoned(f"{self._path}: {error}") from error
            return self._apply(*change)

    def _apply(self, kind: str, *args: Any, replayed: bool = False) -> Any:
        match kind:
            case "life":
                self.cluster_id, self.incarnation, self.damaged, options = args
                self._memory = MemoryLogStore(self._disk, MemoryOptions(**options))
            case "append":
                return self._memory.append(*args)
            case "seal":
                segment_id, end_offsets, runs = args
                for uid, entry in runs if replayed else ():
                    self._memory.note_run(segment_id, uid, entry)
                self._memory.seal(segment_id, end_offsets)
                self._runs.pop(segment_id, None)
            case "drop":
                return self._memory.drop_segment(*args)
            case "rewrite":
                return self._memory.rewrite_segment(*args)
            case "founders":
                (self.founders,) = args
            case "repaired":
                self.damaged = False
        return None

    def __getattr__(self, name: str) -> Any:
        """Delegate all read-only operations."""
        return getattr(self._memory, name)

    # -- changes --------------------------------------------------------------------------------------------------
    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None) -> list[Placement]:
        placements: list[Placement] = self._write("append", list(entries), hard_state)
        return placements

    def note_run(self, segment_id: int, uid: int, entry: RunEntry) -> None:
        self._runs.setdefault(segment_id, []).append((uid, entry))
        self._memory.note_run(segment_id, uid, entry)

    def seal(self, segment_id: int, end_offsets: Mapping[int, int]) -> None:
        self._write("seal", segment_id, dict(end_offsets), list(self._runs.get(segment_id, ())))

    def drop_segment(self, segment_id: int) -> int:
        return int(self._write("drop", segment_id))

    def rewrite_segment(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        return int(self._write("rewrite", segment_id, dict(log_starts)))

    def close(self) -> None:
        with self._lock:
            if self._file >= 0:
                os.close(self._file)
                self._file = -1
            self._memory.close()

    # -- for a member of a cluster --------------------------------------------------------------------------------
    @property
    def had_log(self) -> bool:
        return os.path.exists(f"{self._path}.lost")

    def record_founders(self, founders: str) -> None:
        self._write("founders", founders)

    def mark_repaired(self) -> None:
        self._write("repaired")
        with suppress(FileNotFoundError):
            os.unlink(f"{self._path}.lost")

    def start_over_next(self, reason: str) -> bool:
        if self._is_member:
            os.replace(self._path, f"{self._path}.lost")
        return self._is_member

    def on_rot(self, tell: Callable[[], None]) -> None:
        """Do nothing: all reads are served from memory."""
