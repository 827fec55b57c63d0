"""Fakes for the archive tests: an in-memory bucket with fault injection, compactable logs, and tiny snapshots."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from crc32c import crc32c

from ayder.archive.bucket import BucketError, MissingObject, ObjectInfo
from ayder.archive.catalog import ArchiveCatalog
from ayder.archive.cursor import SnapshotSchedule
from ayder.archive.envelope import Envelope
from ayder.archive.layout import EntryId, HistoryId, Position, SnapshotId
from ayder.archive.log_writer import LogWriter
from ayder.archive.snapshot_writer import SnapshotWriter
from ayder.model.commands import RUN, Erase, decode_block, encode_block, encode_command
from ayder.model.entries import EntryKind, LogEntry
from ayder.model.erasure import Erasure
from ayder.model.owners import digest_of
from ayder.model.records import Record
from ayder.model.runs import encode_records
from ayder.storage.snapshots.backup_tar import BackupManifest, BackupPart
from ayder.storage.snapshots.checkpoints import checkpoint_name
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG

HOUR = 3_600_000
SALT = b"s" * 16
LIMITS = SnapshotSchedule(snapshot_bytes=1 << 20, snapshot_interval_ms=24 * HOUR)


class MemoryBucket:
    """An in-memory ``Bucket``. ``fails`` is consulted before every operation, and also after each write."""

    keeps_versions = False

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self.held: dict[str, tuple[bytes, int]] = {}
        self.fails: Callable[[str], bool] = lambda _what: False
        self._clock_ms = clock_ms

    def _ask(self, what: str) -> None:
        if self.fails(what):
            raise BucketError(what)

    def put_new(self, name: str, data: bytes) -> bool:
        self._ask("before a write")
        if name in self.held:
            return False
        self.held[name] = data, self._clock_ms()
        self._ask("after a write")
        return True

    def get(self, name: str) -> bytes:
        self._ask("get")
        if name not in self.held:
            raise MissingObject(name)
        return self.held[name][0]

    def objects(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        self._ask("list")
        names = sorted(name for name in self.held if name.startswith(f"{prefix}/") and name > after)
        return iter([ObjectInfo(name, len(self.held[name][0]), self.held[name][1]) for name in names])

    def folders(self) -> list[str]:
        self._ask("list")
        return sorted({name.partition("/")[0] for name in self.held})

    def delete(self, names: Iterable[str]) -> None:
        self._ask("delete")
        for name in names:
            self.held.pop(name, None)


class Log:
    """The part of a log store that ``LogWriter`` uses. All nodes have the same entries, but compact them differently."""

    def __init__(self, history: list[LogEntry]) -> None:
        self.history = history
        self.first_index = 1
        self.applied = 0
        self.correction_ms = 0

    def read_entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        if not self.first_index <= first <= last <= len(self.history):
            raise LookupError
        return self.history[first - 1 : min(last, first + max_bytes % 7)]  # all of them fit, because these logs are small

    @property
    def position(self) -> Position:
        return Position(mark_of(self.history[self.applied - 1]), self.correction_ms)


def mark_of(entry: LogEntry) -> EntryId:
    return EntryId(entry.index, entry.term, entry.log_time_ms)


def entry(index: int, term: int, time_ms: int) -> LogEntry:
    """Build a record for one of three customers."""
    run = encode_records(1, 0, [Record(b"%d/%d" % (index, term), b"customer %d" % (index % 3))])
    return LogEntry(index, term, EntryKind.BLOCK, time_ms, encode_block([(RUN, run)]))


def erasure(index: int, term: int, time_ms: int, customer: int) -> LogEntry:
    """Build the entry that erases a customer."""
    command = encode_command(Erase((1,), SALT, (digest_of(SALT, b"customer %d" % customer),)))
    return LogEntry(index, term, EntryKind.BLOCK, time_ms, encode_block([command]))


def erasures_until(log: Log) -> list[Erasure]:
    """Return the erasures as a node's state would list them."""
    found = []
    for one in log.history[: log.applied]:
        for _, _, _, command in decode_block(one.payload):
            if isinstance(command, Erase):
                found.append(Erasure(one.index, one.log_time_ms, command.salt, command.digests, {1 << 16: 1 << 40}))
    return found


class World:
    """A fake clock, one bucket, and the archive writers that use it."""

    def __init__(self, seed: int = 0, key: bytes = b"") -> None:
        self.now_ms = 1_000 * HOUR
        self.release = "0"
        self.chance = random.Random(seed)
        self.bucket = MemoryBucket(lambda: self.now_ms)
        self.archived = ArchiveCatalog(self.bucket, Envelope(key))

    def nonce(self) -> str:
        return f"{self.chance.getrandbits(32):08x}"

    def writer(self, log: Any) -> LogWriter:
        known = partial(erasures_until, log)
        return LogWriter(self.archived, log, LIMITS, clock_ms=lambda: self.now_ms, new_nonce=self.nonce, known=known)

    def copy(self, line: HistoryId, log: Log, known: Any = None, node_id: str = "n") -> SnapshotWriter:
        """Archive a snapshot of a node at its applied index. The fake segment contains its number of entries."""
        mark = log.position.last_entry
        trailer = b"%d entries of %s " % (mark.index, node_id.encode()) * 20
        data = [b"state %d" % mark.index, trailer]
        names = [f"{CHECKPOINTS}/{checkpoint_name(mark.index)}", f"{LOG}/seg-0000000000000001.log"]
        parts = tuple(BackupPart(name, len(one), f"{crc32c(one):08x}") for name, one in zip(names, data, strict=True))
        backup = BackupManifest(
            1, self.release, self.now_ms, node_id, False, "0" * 32, mark.index, mark.term, mark.log_time_ms, "", parts
        )
        name = SnapshotId(mark.index, log.position.timestamp_ms, self.nonce())
        return SnapshotWriter(self.archived, line, name, backup, Pinned(data), dict(known or {}), lambda: self.now_ms)


class Pinned:
    def __init__(self, data: list[bytes]) -> None:
        self._data = data

    def read(self, part: int, offset: int, length: int) -> bytes:
        return self._data[part][offset : offset + length]
