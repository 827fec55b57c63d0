"""A ``MemberLogStore`` and ``ErasingLogStore`` in one SQLite database. ``ayder.storage.interface`` documents the methods.

* ``entries`` is the Raft log without its payloads, and ``terms`` has the index at which each term starts.
* ``payloads_N`` holds the payloads of segment N. Once the segment is *compacted*, it holds only the retained runs. Each segment
  has its own table because SQLite overwrites every page of a dropped table, whereas copies of a deleted row can remain.
* ``sealed_runs`` and ``open_runs`` are the offset index. The second is a temporary table, because a starting node applies the
  entries of unsealed segments again.

The event loop must not wait for the database. It reads attributes that ``_load`` sets after each change, and it queues its own
changes to ``open_runs`` for the next thread that needs the index.

The node only adds an offset within a payload to an entry's *position*, so a position can be the entry's index times a constant.
"""

import json
import sqlite3
import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple, Self

import attrs

from ayder.storage.interface import (
    CorruptLog,
    EntryKind,
    HardState,
    LogEntry,
    Mask,
    Placement,
    RunEntry,
    RunRead,
    Scrub,
    SegmentInfo,
    StorageFull,
)
from ayder_sqlite.database import Database

_SCHEMA = """
CREATE TABLE IF NOT EXISTS state (name TEXT PRIMARY KEY, value TEXT);
CREATE TABLE IF NOT EXISTS terms (first_index INTEGER PRIMARY KEY, term);
CREATE TABLE IF NOT EXISTS entries (log_index INTEGER PRIMARY KEY, term, kind, log_time_ms, segment_id);
CREATE TABLE IF NOT EXISTS segments (
    id INTEGER PRIMARY KEY, first_index, last_index, size_bytes, sealed, first_time_ms, last_time_ms, compacted
);
CREATE TABLE IF NOT EXISTS sealed_runs (
    segment_id, uid, base_offset, count, bytes_before, log_time_ms, position, length, PRIMARY KEY (uid, base_offset)
);
CREATE INDEX IF NOT EXISTS runs_by_segment ON sealed_runs (segment_id);
CREATE TEMPORARY TABLE open_runs (
    segment_id, uid, base_offset, count, bytes_before, log_time_ms, position, length, PRIMARY KEY (uid, base_offset)
);
CREATE TEMPORARY VIEW runs AS SELECT * FROM sealed_runs UNION ALL SELECT * FROM open_runs;
"""
_POSITIONS_PER_ENTRY = 1 << 31
_ENTRY_OVERHEAD_BYTES = 48
_LARGEST_INTEGER = (1 << 63) - 1


@attrs.frozen
class SqliteLogOptions:
    segment_bytes: int  # from [storage]
    segment_blocks: int  # from [storage]
    cache_kib: int = attrs.field(default=2048, validator=attrs.validators.gt(0))


class _Run(NamedTuple):
    """A row of the offset index."""

    segment_id: int
    uid: int
    entry: RunEntry

    @classmethod
    def from_row(cls, row: Sequence[int]) -> Self:
        segment_id, uid, *entry = row
        return cls(segment_id, uid, RunEntry(*entry))

    @property
    def end_offset(self) -> int:
        return self.entry.base_offset + self.entry.count


class SqliteLogStore:
    options_class = SqliteLogOptions
    survives_restart = True

    def __init__(self, path: Path, options: SqliteLogOptions, *, is_member: bool) -> None:
        self._path = path
        self._options = options
        self._is_member = is_member
        self._index_changes: deque[tuple[str, tuple[int, ...]]] = deque()
        self._wants_new_segment = False
        self._tell_corruption: Callable[[], None] = lambda: None
        self.opening_warnings: list[str] = []
        path.mkdir(exist_ok=True)
        self._database = Database(path / "log.sqlite", _SCHEMA, options.cache_kib, CorruptLog)

    @classmethod
    def open(
        cls,
        path: Path,
        options: SqliteLogOptions,
        *,
        monotonic_ns: Callable[[], int],
        node_id: str,
        cluster_id: str,
        incarnation: int,
        start_over: bool = False,
    ) -> Self:
        store = cls(path, options, is_member=incarnation > 0)
        try:
            store._recover(node_id, cluster_id, incarnation, start_over)
        except BaseException:
            store.close()
            raise
        return store

    def _recover(self, node_id: str, cluster_id: str, incarnation: int, start_over: bool) -> None:
        with self._changing() as db:
            state = _read_state(db)
            if not state:
                _write_state(db, node_id=node_id, cluster_id=cluster_id, founders="", term=0, vote=None, had_log=False)
                self._begin_empty_log(db, incarnation)
            elif state["node_id"] != node_id:
                raise CorruptLog(f"{self._path} belongs to node {state['node_id']!r}, but this node is {node_id!r}")
            elif self._is_member and state["cluster_id"] != cluster_id:
                raise CorruptLog(f"{self._path} belongs to another cluster")
            elif self._is_member and (start_over or state["loss"]):
                self.opening_warnings.append(f"the log was discarded: {state['loss'] or 'no checkpoint matches it'}")
                _write_state(db, had_log=True)
                self._begin_empty_log(db, incarnation)
        self._overwrite_old_pages()  # a crash may have interrupted that

    def _begin_empty_log(self, db: sqlite3.Connection, incarnation: int) -> None:
        for (segment_id,) in db.execute("SELECT id FROM segments").fetchall():
            db.execute(f"DROP TABLE payloads_{segment_id}")
        for table in ("terms", "entries", "segments", "sealed_runs"):
            db.execute(f"DELETE FROM {table}")
        _add_segment(db, segment_id=1, first_index=1)
        # A member with an empty log may have voted or acknowledged entries before, so it counts as damaged until it is repaired.
        _write_state(db, first_index=1, incarnation=max(1, incarnation), damaged=self._is_member, loss="")

    @contextmanager
    def _changing(self) -> Iterator[sqlite3.Connection]:
        """Run the block as a transaction, and show its changes to the event loop once they are durable."""
        with self._indexed() as db:
            with self._database.transaction():
                yield db
            self._load(db)

    @contextmanager
    def _indexed(self) -> Iterator[sqlite3.Connection]:
        """Lock the database, and bring the offset index up to date."""
        with self._database.locked() as db:
            while self._index_changes:
                db.execute(*self._index_changes.popleft())
            yield db

    def _load(self, db: sqlite3.Connection) -> None:
        state = _read_state(db)
        self.cluster_id: str = state["cluster_id"]
        self.incarnation: int = state["incarnation"]
        self.damaged: bool = state["damaged"]
        self.had_log: bool = state["had_log"]
        self.founders: str = state["founders"]
        self.first_index: int = state["first_index"]
        self.hard_state = HardState(state["term"], state["vote"])
        self._terms = db.execute("SELECT first_index, term FROM terms ORDER BY first_index").fetchall()
        self._segments = [
            SegmentInfo(segment_id, first, last, size, bool(sealed), first_ms, last_ms)
            for segment_id, first, last, size, sealed, first_ms, last_ms, _ in db.execute("SELECT * FROM segments ORDER BY id")
        ]

    # -- on the event loop ----------------------------------------------------------------------------------------
    @property
    def last_index(self) -> int:
        return self._segments[-1].end_index

    @property
    def unsealed_first_index(self) -> int:
        return next(info.first_index for info in self._segments if not info.sealed)

    def term_at(self, index: int) -> int:
        if index == 0:
            return 0
        self._require_entries(index, index)
        terms = self._terms
        _, term = terms[bisect_right(terms, index, key=itemgetter(0)) - 1]
        return term

    def _require_entries(self, first: int, last: int) -> None:
        if not self.first_index <= first <= last <= self.last_index:
            raise LookupError(f"entries {first} to {last} are not within {self.first_index} to {self.last_index}")

    def placement(self, index: int) -> Placement:
        for info in reversed(self._segments):
            if not info.sealed and info.first_index <= index <= info.last_index:
                return Placement(info.segment_id, index * _POSITIONS_PER_ENTRY)
        raise LookupError(f"entry {index} is not in an unsealed segment")

    def segments(self) -> list[SegmentInfo]:
        return list(self._segments)

    def end_segment(self) -> None:
        self._wants_new_segment = True

    def note_run(self, segment_id: int, uid: int, entry: RunEntry) -> None:
        statement = "REPLACE INTO open_runs SELECT id, ?, ?, ?, ?, ?, ?, ? FROM segments WHERE id = ? AND NOT sealed"
        self._index_changes.append((statement, (uid, *entry, segment_id)))

    def forget_partition(self, uid: int) -> None:
        self._index_changes.append(("DELETE FROM open_runs WHERE uid = ?", (uid,)))

    def on_rot(self, tell: Callable[[], None]) -> None:
        self._tell_corruption = tell

    # -- in the writer thread -------------------------------------------------------------------------------------
    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None) -> list[Placement]:
        with self._changing() as db:
            segment_id = self._segment_to_fill(db)
            if hard_state is not None:
                _write_state(db, term=hard_state.term, vote=hard_state.voted_for)
            if entries:
                self._truncate_for(db, entries)
            for entry in entries:
                _add_entry(db, segment_id, entry)
        return [self.placement(entry.index) for entry in entries]

    def _segment_to_fill(self, db: sqlite3.Connection) -> int:
        """Return the ID of the open segment, after starting a new one if that is due."""
        info = self._segments[-1]
        entry_count = info.end_index + 1 - info.first_index
        is_due = info.size_bytes >= self._options.segment_bytes or entry_count >= self._options.segment_blocks
        if self._wants_new_segment:
            self._wants_new_segment = False
            is_due = entry_count > 0
        if not is_due:
            return info.segment_id
        _add_segment(db, info.segment_id + 1, first_index=info.end_index + 1)
        return info.segment_id + 1

    def _truncate_for(self, db: sqlite3.Connection, entries: Sequence[LogEntry]) -> None:
        """Remove the entries that ``entries`` replace, if any. Raises ``ValueError`` if they cannot follow the log."""
        first = entries[0].index
        is_contiguous = all(entry.index == index for index, entry in enumerate(entries, start=first))
        if not is_contiguous or not self.unsealed_first_index <= first <= self.last_index + 1:
            raise ValueError(f"the entries from {first} cannot follow entry {self.last_index}")
        if first <= self.last_index:
            db.execute("DELETE FROM entries WHERE log_index >= ?", (first,))
            db.execute("DELETE FROM terms WHERE first_index >= ?", (first,))
            db.execute("UPDATE segments SET first_index = ?, last_index = 0 WHERE first_index >= ?", (first, first))
            db.execute("UPDATE segments SET last_index = ? WHERE last_index >= ?", (first - 1, first))

    def idle(self) -> None:
        try:
            with self._database.locked():
                if self._wants_new_segment:
                    self.append([], None)
        except StorageFull:
            self._wants_new_segment = True

    def release_reserve(self) -> bool:
        return False

    def record_founders(self, founders: str) -> None:
        with self._changing() as db:
            _write_state(db, founders=founders)

    def mark_repaired(self) -> None:
        with self._changing() as db:
            _write_state(db, damaged=False, had_log=False)

    def close(self) -> None:
        self._database.close()

    # -- reading, in worker threads -------------------------------------------------------------------------------
    def read_entries(self, first: int, last: int, max_bytes: int) -> list[LogEntry]:
        query = "SELECT * FROM entries WHERE log_index BETWEEN ? AND ? ORDER BY log_index"
        entries: list[LogEntry] = []
        size = 0
        with self._database.locked() as db, closing(db.execute(query, (first, last))) as rows:
            self._require_entries(first, last)
            for index, term, kind, log_time_ms, segment_id in rows:
                payload = self._read_from(db, segment_id, index * _POSITIONS_PER_ENTRY)
                size += len(payload)
                if entries and size > max_bytes:
                    break
                entries.append(LogEntry(index, term, EntryKind(kind), log_time_ms, payload))
        return entries

    def read_runs(self, uid: int, offset: int, *, max_records: int, max_bytes: int) -> list[RunRead]:
        reads: list[RunRead] = []
        records = 0
        size = 0
        with self._indexed() as db:
            while run := self._run_from(uid, offset):
                size += run.entry.length
                if reads and (records >= max_records or size > max_bytes):
                    break
                reads.append(RunRead(run.entry, self._read_run(db, run)))
                records += run.end_offset - max(offset, run.entry.base_offset)
                offset = run.end_offset
        return reads

    def find_run(self, uid: int, offset: int) -> RunEntry | None:
        return _entry_of(self._run_from(uid, offset))

    def find_time(self, uid: int, time_ms: int) -> RunEntry | None:
        return _entry_of(self._find(uid, "log_time_ms >= ? ORDER BY base_offset", time_ms))

    def find_bytes(self, uid: int, bytes_before: int) -> RunEntry | None:
        return _entry_of(self._find(uid, "bytes_before <= ? ORDER BY base_offset DESC", bytes_before))

    def _run_from(self, uid: int, offset: int) -> _Run | None:
        """Return the run that contains ``offset``, or else the next one."""
        # In this order, a run that is noted between the two lookups cannot be skipped.
        following = self._find(uid, "base_offset > ? ORDER BY base_offset", offset)
        run = self._find(uid, "base_offset <= ? ORDER BY base_offset DESC", offset)
        if run is not None and offset < run.end_offset:
            return run
        return following

    def _find(self, uid: int, condition: str, value: int) -> _Run | None:
        query = f"SELECT * FROM runs WHERE uid = ? AND {condition} LIMIT 1"
        with self._indexed() as db:
            row = db.execute(query, (uid, min(value, _LARGEST_INTEGER))).fetchone()
        return None if row is None else _Run.from_row(row)

    def _read_run(self, db: sqlite3.Connection, run: _Run) -> bytes:
        return self._read_from(db, run.segment_id, run.entry.position)[: run.entry.length]

    def _read_from(self, db: sqlite3.Connection, segment_id: int, position: int) -> bytes:
        """Return the bytes from ``position`` to the end of their payload. SQLite has no checksums, so each row has one."""
        query = f"SELECT * FROM payloads_{segment_id} WHERE position <= ? ORDER BY position DESC LIMIT 1"
        start, checksum, data = db.execute(query, (position,)).fetchone()
        if zlib.crc32(data) != checksum:
            problem = self._describe_damage(start)
            if self.start_over_next(problem):
                self._tell_corruption()
            raise CorruptLog(problem)
        return data[position - start :]

    def _describe_damage(self, position: int) -> str:
        return f"{self._path}: entry {position // _POSITIONS_PER_ENTRY} fails its checksum"

    def scrubs(self) -> list[Scrub]:
        return []

    def verify(self) -> list[str]:
        with self._database.locked() as db:
            problems = [problem for (problem,) in db.execute("PRAGMA integrity_check") if problem != "ok"]
            for info in self._segments:
                for position, checksum, data in db.execute(f"SELECT * FROM payloads_{info.segment_id}"):
                    if zlib.crc32(data) != checksum:
                        problems.append(self._describe_damage(position))
        return problems

    def start_over_next(self, reason: str) -> bool:
        if self._is_member:
            with self._database.transaction() as db:
                _write_state(db, loss=reason)
        return self._is_member

    # -- sealing, retention and erasure, in worker threads --------------------------------------------------------
    def seal(self, segment_id: int, end_offsets: Mapping[int, int]) -> None:
        with self._changing() as db:
            full = [info.segment_id for info in self._segments[:-1] if not info.sealed]
            if not full or full[0] != segment_id:
                raise ValueError(f"segment {segment_id} is not the oldest full segment")
            statement = "INSERT INTO sealed_runs SELECT * FROM open_runs WHERE uid = ? AND segment_id = ?"
            db.executemany(statement, [(uid, segment_id) for uid in end_offsets])
            db.execute("DELETE FROM open_runs WHERE segment_id = ?", (segment_id,))
            db.execute("UPDATE segments SET sealed = 1 WHERE id = ?", (segment_id,))

    def live_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        return sum(run.entry.length for run in self._retained_runs(segment_id, log_starts))

    def drop_segment(self, segment_id: int) -> int:
        with self._changing() as db:
            freed_bytes = self._delete_contents(db, segment_id)
            db.execute("DELETE FROM segments WHERE id = ?", (segment_id,))
        self._overwrite_old_pages()
        return freed_bytes

    def rewrite_segment(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        return self._compact(segment_id, log_starts, Mask())

    def holds_erased(self, segment_id: int, mask: Mask) -> bool:
        with self._database.locked() as db:
            runs = self._sealed_runs(segment_id)
            (is_compacted,) = db.execute("SELECT compacted FROM segments WHERE id = ?", (segment_id,)).fetchone()
            if not is_compacted:  # its entries may hold KV keys, or records that are not in the index
                return True
            for run in runs:
                data = self._read_run(db, run)
                if mask.applied(run.uid, run.entry.base_offset, data) != data:
                    return True
        return False

    def erase_records(self, segment_id: int, log_starts: Mapping[int, int], mask: Mask) -> None:
        self._compact(segment_id, log_starts, mask)

    def _compact(self, segment_id: int, log_starts: Mapping[int, int], mask: Mask) -> int:
        """Replace a segment's entries with its retained runs, as ``mask`` leaves them. Return the number of bytes freed."""
        with self._database.locked() as db:
            retained = self._retained_runs(segment_id, log_starts)
            kept = [(run, mask.applied(run.uid, run.entry.base_offset, self._read_run(db, run))) for run in retained]
            new_bytes = sum(len(data) for _, data in kept)
            with self._changing():
                old_bytes = self._delete_contents(db, segment_id)
                _create_payloads(db, segment_id)
                for run, data in kept:
                    entry = run.entry._replace(length=len(data))
                    _add_payload(db, segment_id, entry.position, data)
                    db.execute("INSERT INTO sealed_runs VALUES (?, ?, ?, ?, ?, ?, ?, ?)", (segment_id, run.uid, *entry))
                db.execute("UPDATE segments SET compacted = 1, size_bytes = ? WHERE id = ?", (new_bytes, segment_id))
            self._overwrite_old_pages()
        return old_bytes - new_bytes

    def _delete_contents(self, db: sqlite3.Connection, segment_id: int) -> int:
        """Delete a sealed segment's entries, payloads and runs, and return the size that it had."""
        info = self._sealed_segment(segment_id)
        db.execute(f"DROP TABLE payloads_{segment_id}")
        db.execute("DELETE FROM entries WHERE log_index BETWEEN ? AND ?", (info.first_index, info.last_index))
        db.execute("DELETE FROM sealed_runs WHERE segment_id = ?", (segment_id,))
        _write_state(db, first_index=max(self.first_index, info.end_index + 1))
        return info.size_bytes

    def _overwrite_old_pages(self) -> None:
        """Move SQLite's write-ahead log into the database. Until then, either file may still hold deleted data."""
        with self._database.locked() as db:
            is_blocked, _, _ = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            if is_blocked:
                raise sqlite3.OperationalError("another program has the database open")

    def _sealed_segment(self, segment_id: int) -> SegmentInfo:
        for info in self._segments:
            if info.segment_id == segment_id and info.sealed:
                return info
        raise LookupError(f"there is no sealed segment {segment_id}")

    def _sealed_runs(self, segment_id: int) -> list[_Run]:
        with self._database.locked() as db:
            self._sealed_segment(segment_id)
            return [_Run.from_row(row) for row in db.execute("SELECT * FROM sealed_runs WHERE segment_id = ?", (segment_id,))]

    def _retained_runs(self, segment_id: int, log_starts: Mapping[int, int]) -> list[_Run]:
        return [run for run in self._sealed_runs(segment_id) if run.uid in log_starts and run.end_offset > log_starts[run.uid]]


def _entry_of(run: _Run | None) -> RunEntry | None:
    return None if run is None else run.entry


def _read_state(db: sqlite3.Connection) -> dict[str, Any]:
    return {name: json.loads(value) for name, value in db.execute("SELECT * FROM state")}


def _write_state(db: sqlite3.Connection, **values: object) -> None:
    db.executemany("REPLACE INTO state VALUES (?, ?)", [(name, json.dumps(value)) for name, value in values.items()])


def _add_segment(db: sqlite3.Connection, segment_id: int, first_index: int) -> None:
    db.execute("INSERT INTO segments VALUES (?, ?, 0, 0, 0, 0, 0, 0)", (segment_id, first_index))
    _create_payloads(db, segment_id)


def _create_payloads(db: sqlite3.Connection, segment_id: int) -> None:
    db.execute(f"CREATE TABLE payloads_{segment_id} (position INTEGER PRIMARY KEY, checksum, data BLOB)")


def _add_payload(db: sqlite3.Connection, segment_id: int, position: int, data: bytes) -> None:
    db.execute(f"REPLACE INTO payloads_{segment_id} VALUES (?, ?, ?)", (position, zlib.crc32(data), data))


def _add_entry(db: sqlite3.Connection, segment_id: int, entry: LogEntry) -> None:
    row = (entry.index, entry.term, int(entry.kind), entry.log_time_ms, segment_id)
    db.execute("INSERT INTO entries VALUES (?, ?, ?, ?, ?)", row)
    _add_payload(db, segment_id, entry.index * _POSITIONS_PER_ENTRY, entry.payload)
    if db.execute("SELECT term FROM terms ORDER BY first_index DESC LIMIT 1").fetchone() != (entry.term,):
        db.execute("INSERT INTO terms VALUES (?, ?)", (entry.index, entry.term))
    db.execute("UPDATE segments SET first_time_ms = ? WHERE id = ? AND last_index = 0", (entry.log_time_ms, segment_id))
    db.execute(
        "UPDATE segments SET last_index = ?, last_time_ms = max(last_time_ms, ?), size_bytes = size_bytes + ? WHERE id = ?",
        (entry.index, entry.log_time_ms, len(entry.payload) + _ENTRY_OVERHEAD_BYTES, segment_id),
    )
