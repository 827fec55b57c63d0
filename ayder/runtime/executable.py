"""Support for running as the single executable that ``make binary`` builds with PyInstaller.

The file starts as a *launcher*, which unpacks Python and ayder into a temporary directory and runs them in a child process::

    launcher                  forwards signals, waits for its child, and then deletes the directory
    └ ayder serve             dies with the launcher
      ├ frontend              started with ``own_environment``, so it uses the same directory and has no launcher
      └ any other program     gets the environment that the launcher got

A launcher that is killed cannot delete its directory. Every process therefore locks the directory that it uses, and each start
deletes those that are not locked. The lock also keeps systemd-tmpfiles from cleaning the directory of a running node.

Python modules are not unpacked, but read from the file itself when they are imported. An upgrade may replace that file at any
time, so a process keeps reading the one that it was started from, and does not start the new one as its child.
"""

# ruff: noqa: TID251  (the launcher's variables are not settings)

from __future__ import annotations

import fcntl
import math
import os
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Final

DIRECTORY: Final[str | None] = getattr(sys, "_MEIPASS", None)
"""Where the launcher has unpacked the files, or ``None`` if this process is not the executable."""
FORWARDING_S: Final = 0.25
"""The time allowed for the launcher to forward a signal."""

_LIBRARY_PATH: Final = "LD_LIBRARY_PATH"
_ORIGINAL_LIBRARY_PATH: Final = "LD_LIBRARY_PATH_ORIG"
_STARTED: Final = "ayder/started"
"""A file that shows that a directory was locked. Without it, a launcher may still be unpacking."""
_MAX_UNPACKING_S: Final = 600
_RUNNING_FILE: Final = "/proc/self/exe"
"""The file that this process was started from, even if it has been replaced or deleted."""

_launcher_variables: dict[str, str] = {}
_last_received: dict[int, float] = {}


def set_up(*, has_launcher: bool) -> None:
    """Prepare a process of the executable, before it does anything else."""
    assert DIRECTORY is not None
    directory = Path(DIRECTORY)
    _import_from_running_file()
    _hide_launcher_variables()
    fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_SH)  # held until the process exits
    if has_launcher:
        (directory / _STARTED).touch()
        _die_with_launcher()
        _delete_abandoned_directories(directory.parent)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupt_once)


def own_environment() -> dict[str, str] | None:
    """Return the environment for a child process that runs ayder, or ``None`` if it can inherit this one's.

    Raises ``OSError`` if the executable has been replaced, because the child would mix the code of two releases.
    """
    if DIRECTORY is None:
        return None
    if os.path.exists(_RUNNING_FILE) and not os.path.samefile(_RUNNING_FILE, sys.executable):
        raise OSError(f"{sys.executable} has been replaced since this process started; restart it")
    return {**os.environ, **_launcher_variables}


def is_forwarded_copy(number: int) -> bool:
    """Note the arrival of a signal, and return whether it only repeats the previous one.

    Ctrl-C signals the launcher too, which forwards it. The copy must not count as a second request to stop.
    """
    now = time.monotonic()
    if DIRECTORY is not None and now - _last_received.get(number, -math.inf) < FORWARDING_S:
        return True
    _last_received[number] = now
    return False


def _interrupt_once(number: int, _frame: FrameType | None) -> None:
    if not is_forwarded_copy(number):
        raise KeyboardInterrupt


def _import_from_running_file() -> None:
    """PyInstaller reopens the executable by its path for each import, and has no option to change that."""
    if os.path.exists(_RUNNING_FILE):
        sys.modules["pyimod02_importers"].pyz_archive._filename = _RUNNING_FILE  # noqa: SLF001


def _hide_launcher_variables() -> None:
    """Keep other programs from loading the bundled libraries, or from taking this directory for their own."""
    for name in list(os.environ):
        if name.startswith("_PYI_") or name in (_LIBRARY_PATH, _ORIGINAL_LIBRARY_PATH):
            _launcher_variables[name] = os.environ.pop(name)
    if _ORIGINAL_LIBRARY_PATH in _launcher_variables:
        os.environ[_LIBRARY_PATH] = _launcher_variables[_ORIGINAL_LIBRARY_PATH]


def _die_with_launcher() -> None:
    from ayder.runtime.platform import kill_when_parent_exits  # noqa: PLC0415  (only the executable needs it)

    kill_when_parent_exits()
    if not Path("/proc/self").exists():
        return

    # The launcher may have been killed while Python was starting. It has the same arguments as this process.
    with suppress(OSError):
        if Path(f"/proc/{os.getppid()}/cmdline").read_bytes() == Path("/proc/self/cmdline").read_bytes():
            return
    sys.exit("ayder: the launcher has exited")


def _delete_abandoned_directories(parent: Path) -> None:
    for directory in parent.glob("_MEI*"):
        with suppress(OSError):  # it is in use, is being deleted, or belongs to another user
            _delete_if_abandoned(directory)


def _delete_if_abandoned(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(descriptor)
        is_ours = status.st_uid == os.geteuid() and (directory / "ayder").is_dir()
        is_old = time.time() - status.st_mtime > _MAX_UNPACKING_S
        if is_ours and (is_old or (directory / _STARTED).exists()):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(directory)
    finally:
        os.close(descriptor)
