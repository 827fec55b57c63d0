"""Keeps SIGHUP from ending a node that is not serving: while it starts, restarts itself or stops.

``http/reload.py`` handles the signal while the node serves. This module is separate so that it loads before the slow imports.
"""

from __future__ import annotations

import os
import signal


def ignore_unless_terminal_closed() -> None:
    """Ignore SIGHUP from now on, unless the process has lost its terminal; then raise SIGTERM.

    No reload is lost, because a serving node also checks its credential files every few seconds.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # nohup
        return
    had_terminal = has_terminal()

    def handle(_number: int, _frame: object) -> None:
        if had_terminal and not has_terminal():
            signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGHUP, handle)


def has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
