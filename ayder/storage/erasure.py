"""The ``erased`` file in a data directory, which records the last erasure applied to the directory's files.

If the file is missing, the node scans the whole log again at startup. It is removed before the log is replaced, so it never
overstates progress.

Format: one JSON object with ``version`` 1 and ``until``, a log index.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from ayder.model.entries import LogIndex
from ayder.storage.files import REAL_FILES, Files, read_file, replace_file

ERASED_FILE = "erased"
_VERSION = 1


class _Content(msgspec.Struct):
    until: int
    version: int = _VERSION


def load_erased(directory: str, files: Files = REAL_FILES) -> LogIndex:
    """Return the log index up to which erasures have been applied to the directory's files.

    Returns 0 if the ``erased`` file is missing or invalid. Raises ``OSError``.
    """
    try:
        found = msgspec.json.decode(read_file(files, f"{directory}/{ERASED_FILE}"), type=_Content)
    except (FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError):
        return 0
    return found.until if found.version == _VERSION else 0


def save_erased(directory: str, until: LogIndex, files: Files = REAL_FILES) -> None:
    """Durably record that erasures up to log index ``until`` have been applied. Raises ``OSError``."""
    replace_file(files, directory, ERASED_FILE, msgspec.json.encode(_Content(until)))


def forget_erased(directory: str, files: Files = REAL_FILES) -> None:
    """Durably remove the ``erased`` file, so that the next start scans the whole log again. Raises ``OSError``."""
    with suppress(FileNotFoundError):
        files.unlink(f"{directory}/{ERASED_FILE}")
        files.fsync_dir(directory)
