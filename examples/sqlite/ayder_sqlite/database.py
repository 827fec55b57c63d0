"""An SQLite connection that threads can share, and that raises ayder's storage errors."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ayder.storage.interface import StorageFull, StoragePoisoned

_PRAGMAS = """
PRAGMA journal_mode = WAL;  -- readers do not wait for the writer
PRAGMA synchronous = FULL;  -- a commit is durable when it returns
PRAGMA fullfsync = ON;      -- on macOS too
PRAGMA secure_delete = ON;  -- freed pages are overwritten
PRAGMA temp_store = MEMORY;
"""


class Database:
    """A connection to the file ``path``. ``corruption_error`` makes the exception to raise if that file is damaged."""

    def __init__(self, path: Path, schema: str, cache_kib: int, corruption_error: Callable[[str], Exception]) -> None:
        self._path = path
        self._corruption_error = corruption_error
        self._lock = threading.RLock()
        self._failure = ""
        self._connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        try:
            with self.locked() as db:
                db.executescript(f"{_PRAGMAS} PRAGMA cache_size = -{cache_kib}; BEGIN; {schema} COMMIT;")
        except BaseException:
            self.close()
            raise

    @contextmanager
    def locked(self) -> Iterator[sqlite3.Connection]:
        """Give the connection to the calling thread alone."""
        with self._lock:
            if self._failure:
                raise StoragePoisoned(self._failure)
            try:
                yield self._connection
            except sqlite3.Error as error:
                raise self._translated(error) from error

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Commit the block's statements durably, or roll them back if it raises."""
        with self.locked() as db, db:
            db.execute("BEGIN")
            yield db

    def close(self) -> None:
        with self._lock:
            self._failure = f"{self._path} is closed"
            self._connection.close()

    def _translated(self, error: sqlite3.Error) -> Exception:
        message = f"{self._path}: {error}"
        name = getattr(error, "sqlite_errorname", "")
        if name == "SQLITE_FULL":
            return StorageFull(message)
        if name.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
            return self._corruption_error(message)
        # After any other failure it is unknown what is on disk, so no later call may succeed.
        self._failure = message
        return StoragePoisoned(message)
