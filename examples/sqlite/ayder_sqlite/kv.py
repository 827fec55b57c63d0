"""A ``KvBackend`` in one SQLite database. ``ayder.storage.interface`` documents the methods.

The event loop, the writer thread and views each have a connection of their own, so that none waits for another.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Self

import attrs

from ayder.storage.interface import EMPTY_STATS, SCAN_BYTES, ComputedView, Expiry, KvBatch, KvDamaged, KvStats, KvView
from ayder_sqlite.database import Database

_SCHEMA = """
CREATE TABLE IF NOT EXISTS items (key BLOB PRIMARY KEY, item BLOB);
CREATE TABLE IF NOT EXISTS expiries (time_ms INTEGER, version INTEGER, key BLOB, PRIMARY KEY (time_ms, version));
CREATE TABLE IF NOT EXISTS history (revision INTEGER PRIMARY KEY, record BLOB);
CREATE TABLE IF NOT EXISTS stats (applied_index, log_time_ms, revision, keys, live_bytes, ttl_keys, state_hash);
"""
_AFTER_ALL_KEYS = b"\xff" * 512


@attrs.frozen
class SqliteKvOptions:
    cache_kib: int = attrs.field(default=2048, validator=attrs.validators.gt(0))


class SqliteKv:
    options_class = SqliteKvOptions

    def __init__(
        self, directory: str, options: SqliteKvOptions, *, map_bytes: int, history_revisions: int, history_bytes: int
    ) -> None:
        self._options = options
        self._map_bytes = map_bytes
        self._max_history_revisions = history_revisions
        self._max_history_bytes = history_bytes
        self._connect(directory)
        with self._writer.locked() as db:
            self.stats = _read_stats(db)
            first, size = db.execute("SELECT min(revision), sum(length(record)) FROM history").fetchone()
        self.history_first: int = first or self.stats.revision + 1
        self.history_bytes: int = size or 0

    @classmethod
    def open(cls, directory: str, options: SqliteKvOptions, **limits: int) -> Self:
        return cls(directory, options, **limits)

    def _connect(self, directory: str) -> None:
        path = Path(directory, "keys.sqlite")
        self._writer = Database(path, _SCHEMA, self._options.cache_kib, KvDamaged)
        self._reader = Database(path, _SCHEMA, self._options.cache_kib, KvDamaged)
        self._viewer = Database(path, _SCHEMA, self._options.cache_kib, KvDamaged)

    # -- on the event loop ----------------------------------------------------------------------------------------
    def fill_ratio(self) -> float:
        return (self.stats.live_bytes + self.history_bytes) / self._map_bytes

    def get(self, key: bytes) -> bytes | None:
        with self._reader.locked() as db:
            row = db.execute("SELECT item FROM items WHERE key = ?", (key,)).fetchone()
        return None if row is None else row[0]

    def scan(self, first: bytes, stop: bytes | None, limit: int) -> list[tuple[bytes, bytes]]:
        if stop is None:
            stop = _AFTER_ALL_KEYS
        query = "SELECT key, item FROM items WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
        items = []
        size = 0
        with self._reader.locked() as db, closing(db.execute(query, (first, stop, limit))) as rows:
            for key, item in rows:
                items.append((key, item))
                size += len(item)
                if size >= SCAN_BYTES:
                    break
        return items

    def read_expiries(self, until_ms: int, limit: int, start: Expiry | None = None) -> list[Expiry]:
        start = start or Expiry(0, 0, b"")
        query = "SELECT * FROM expiries WHERE (time_ms, version) >= (?, ?) AND time_ms <= ? ORDER BY time_ms, version LIMIT ?"
        with self._reader.locked() as db:
            return [Expiry(*row) for row in db.execute(query, (start.expires_at_ms, start.version, until_ms, limit))]

    def read_history(self, after: int, max_bytes: int) -> list[tuple[int, bytes]]:
        if after >= self.stats.revision:
            return []
        record_with_next_revision = "SELECT coalesce(max(revision), 0) FROM history WHERE revision <= ?"
        query = f"SELECT revision, record FROM history WHERE revision >= ({record_with_next_revision}) ORDER BY revision"
        records: list[tuple[int, bytes]] = []
        size = 0
        with self._reader.locked() as db, closing(db.execute(query, (after + 1,))) as rows:
            for revision, record in rows:
                size += len(record)
                if records and size > max_bytes:
                    break
                records.append((revision, record))
        return records

    # -- in the writer thread -------------------------------------------------------------------------------------
    def write(self, batch: KvBatch) -> None:
        with self._writer.transaction() as db:
            for key, item in batch.items.items():
                if item is None:
                    db.execute("DELETE FROM items WHERE key = ?", (key,))
                else:
                    db.execute("REPLACE INTO items VALUES (?, ?)", (key, item))
            db.executemany("REPLACE INTO expiries VALUES (?, ?, ?)", batch.expiries)
            db.executemany("DELETE FROM expiries WHERE time_ms = ? AND version = ?", batch.obsolete_expiries)
            history_first, history_bytes = self._write_history(db, batch)
            db.execute("DELETE FROM stats")
            db.execute("INSERT INTO stats VALUES (?, ?, ?, ?, ?, ?, ?)", batch.stats)
        self.history_first = history_first
        self.history_bytes = history_bytes
        self.stats = batch.stats

    def _write_history(self, db: sqlite3.Connection, batch: KvBatch) -> tuple[int, int]:
        """Add the batch's records and drop the oldest. Return the history's first revision and its size."""
        records = list(batch.history)
        db.executemany("INSERT INTO history VALUES (?, ?)", records)
        size = self.history_bytes + sum(len(record) for _, record in records)
        oldest_needed = batch.stats.revision + 1 - self._max_history_revisions
        with closing(db.execute("SELECT revision, length(record) FROM history ORDER BY revision")) as rows:
            first, first_bytes = next(rows, (batch.stats.revision + 1, 0))
            for second, second_bytes in rows:
                if second > oldest_needed and size <= self._max_history_bytes:
                    break
                size -= first_bytes
                first = second
                first_bytes = second_bytes
        db.execute("DELETE FROM history WHERE revision < ?", (first,))
        return first, size

    def sync(self) -> None:
        """Do nothing, because every commit is synced."""

    def close(self) -> None:
        for database in (self._viewer, self._reader, self._writer):
            database.close()

    # -- in worker threads ----------------------------------------------------------------------------------------
    @contextmanager
    def view(self) -> Iterator[KvView]:
        with self._viewer.transaction() as db, closing(db.cursor()) as items, closing(db.cursor()) as history:
            yield ComputedView(
                stats=_read_stats(db),  # a transaction's first read fixes what it sees
                items=lambda: items.execute("SELECT key, item FROM items ORDER BY key"),
                history=lambda: history.execute("SELECT revision, record FROM history ORDER BY revision"),
            )


def _read_stats(db: sqlite3.Connection) -> KvStats:
    row = db.execute("SELECT * FROM stats").fetchone()
    return EMPTY_STATS if row is None else KvStats(*row)
