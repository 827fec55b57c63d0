"""Tells which log store wrote a data directory. All functions block.

A store sees only its own files, so it would take another store's log for an empty one. AOF's files can be recognised. For any
other store, the node writes its name to the file ``log-store``, before it appends anything.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from ayder.storage.filesystem.files import REAL_FILES, replace_file
from ayder.storage.metadata.meta import is_meta_file
from ayder.storage.segments.segment import segment_id_in
from ayder.storage.snapshots.install import is_installing

LOG_STORE_FILE: Final = "log-store"
_MAX_NAME_CHARACTERS: Final = 200


def has_aof_files(directory: str) -> bool:
    """Return whether a data directory has a log in AOF's format, even a damaged one. Raises ``OSError``."""
    if is_installing(directory):  # the log may be absent at this point
        return True
    with suppress(FileNotFoundError, NotADirectoryError):
        return any(segment_id_in(path.name) is not None or is_meta_file(path) for path in Path(directory, "log").iterdir())
    return False


def load_log_store(directory: str) -> str | None:
    """Return the name of the plug-in that last opened the log, or ``None`` if none is recorded. Raises ``OSError``."""
    try:
        with open(Path(directory, LOG_STORE_FILE), encoding="utf-8", errors="replace") as file:
            return file.read(_MAX_NAME_CHARACTERS).strip()
    except (FileNotFoundError, NotADirectoryError):
        return None


def save_log_store(directory: str, name: str | None) -> None:
    """Record a plug-in's name durably, or remove the record if ``name`` is ``None``. Raises ``OSError``."""
    if name == load_log_store(directory):
        return
    if name is None:
        Path(directory, LOG_STORE_FILE).unlink()
    else:
        replace_file(REAL_FILES, directory, LOG_STORE_FILE, f"{name}\n".encode())
