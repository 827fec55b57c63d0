"""Stops this process when its standard input closes, so that a killed parent leaves no orphaned node.

The parent-death signal is unsuitable: Linux sends it when the *thread* that started the process exits, and Trio starts
processes from temporary worker threads.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from typing import Final

_STOP_TIMEOUT_S: Final = 30.0
"""Seconds between SIGTERM and SIGKILL; the same grace period that ``ayder cluster`` uses."""


def stop_with_standard_input() -> None:
    """Start a thread that sends this process SIGTERM when standard input closes, and SIGKILL 30 seconds later."""
    threading.Thread(target=_watch, name="standard input", daemon=True).start()


def _watch() -> None:
    with contextlib.suppress(OSError):  # a missing standard input counts as closed
        while os.read(0, 1 << 16):
            pass
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(_STOP_TIMEOUT_S)
    os.kill(os.getpid(), signal.SIGKILL)
