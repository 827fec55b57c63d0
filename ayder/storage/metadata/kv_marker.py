"""The marker file that keeps a damaged KV store from being opened again, whichever backend wrote it. All functions block."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ayder.runtime import platform
from ayder.storage.filesystem.files import NO_SPACE, REAL_FILES
from ayder.storage.interface import KvDamaged

CONDEMNED: Final = "condemned"
"""The marker file of a store that is known to be damaged."""


@contextmanager
def ignoring_full_disk() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise


def mark_damaged(directory: str, reason: str) -> None:
    """Mark the store as damaged. On a full disk the marker may be empty or missing, and the damage is then rediscovered."""
    with ignoring_full_disk(), suppress(FileNotFoundError):  # a deleted store needs no marker
        with open(f"{directory}/{CONDEMNED}", "w", encoding="utf-8") as file:
            file.write(reason + "\n")
            file.flush()
            platform.fsync(file.fileno())
        REAL_FILES.fsync_dir(directory)


def require_unmarked(directory: str) -> None:
    """Raise ``KvDamaged`` if the store is marked as damaged."""
    if os.path.exists(marker := f"{directory}/{CONDEMNED}"):
        raise KvDamaged(f"{directory} was marked as damaged: {marker_text(marker).strip()}")


def marker_text(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        return ""
