"""Stops the node if its data directory is removed or replaced, for example by ``rm -r data``.

Unlinked files stay open, so writes and syncs would keep succeeding and their data would vanish when the process exits.
"""

from __future__ import annotations

import os

import trio

from ayder.model.clocks import next_wake
from ayder.model.errors import FatalError
from ayder.storage.directory_lock import LOCK_FILE

INTERVAL_S = 5.0


class DirectoryGone(FatalError):
    """The data directory was removed or replaced while the node was running."""


async def watch_directory(directory: str) -> None:
    """Check the directory periodically until cancelled. Raises ``DirectoryGone`` if it was removed or replaced."""
    path = f"{directory}/{LOCK_FILE}"
    original = await trio.to_thread.run_sync(os.stat, path)
    while True:
        await trio.sleep_until(next_wake(trio.current_time(), INTERVAL_S))
        if not await trio.to_thread.run_sync(_is_same_file, path, original):
            raise DirectoryGone(f"{directory} was removed or replaced while the node was running; all writes since then are lost")


def _is_same_file(path: str, original: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(path), original)
    except FileNotFoundError:
        return False
    except OSError:  # this does not show that the file is gone, so the node keeps running
        return True
