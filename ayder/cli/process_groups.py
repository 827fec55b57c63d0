"""Signals and inspects process groups, and controls which of them has the terminal."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, Self

from ayder.runtime.zombies import has_only_zombies

_WATCHDOG: Final = (
    "trap '' HUP INT TERM; while read -r line; do last=$line; done; for group in $last; do kill -s KILL -- -$group; done"
)


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Return whether any process received it."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def has_members(group: int) -> bool:
    """Return whether a process of the group is still running.

    Zombies do not count, because the first process of a container often does not reap them.
    """
    return signal_group(group, 0) and not has_only_zombies(group)


def foreground_group() -> int | None:
    """Return the foreground process group of the controlling terminal, or ``None`` if there is no terminal."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno())
    return None


def set_foreground_group(group: int) -> None:
    """Give the controlling terminal, if there is one, to a process group."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})  # It would suspend a caller in the background.
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        os.tcsetpgrp(terminal.fileno(), group)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class Watchdog:
    """A shell process that kills the watched groups if this process dies, even of SIGKILL.

    It reads the current list of groups from a pipe, and acts when the pipe closes. Without ``/bin/sh``, nothing is watched.
    """

    def __enter__(self) -> Self:
        self._shell: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            self._shell = subprocess.Popen(  # noqa: S603  (a constant)
                ["/bin/sh", "-c", _WATCHDOG],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                bufsize=0,
                start_new_session=True,
            )
        return self

    def __exit__(self, *_: object) -> None:
        if self._shell is not None:
            self._shell.communicate()

    def watch(self, groups: Iterable[int]) -> None:
        """Replace the list of watched groups."""
        if self._shell is not None and self._shell.stdin is not None:
            with suppress(OSError):
                self._shell.stdin.write(" ".join(map(str, groups)).encode() + b"\n")
