"""The file by whose modification time a liveness probe sees that a worker's process still runs Python code."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

TOUCH_INTERVAL_S = 1.0

logger = logging.getLogger("ayder.client")


@contextmanager
def touching(path: Path) -> Iterator[None]:
    """Touch a file from a thread of its own, because a restart helps neither a busy worker nor one whose cluster is down."""
    stopped = threading.Event()

    def keep_touching() -> None:
        has_warned = False
        while not stopped.is_set():
            try:
                path.touch()
            except OSError as error:
                if not has_warned:
                    logger.warning("cannot touch the liveness file: %s", error)
                has_warned = True
            stopped.wait(TOUCH_INTERVAL_S)

    thread = threading.Thread(target=keep_touching, name="ayder liveness", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(TOUCH_INTERVAL_S)
