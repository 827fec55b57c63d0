"""Detects a file system that has run out of inodes. It fails with the same error as a full one, although ``df`` shows space."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

NO_INODES: Final = "the file system has no free inodes (see `df -i`), so no file can be created"


def free_inodes(path: str) -> int | None:
    """Return how many files can still be created at ``path``, which need not exist, or ``None`` if no limit is known. Blocks."""
    for directory in (Path(path), *Path(path).parents):
        with suppress(OSError):
            stats = os.statvfs(directory)
            return stats.f_favail if stats.f_files else None
    return None
