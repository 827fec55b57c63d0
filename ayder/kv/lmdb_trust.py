"""Whether the LMDB store in a directory may be used: the marks that earlier processes left, and the proof that it is damaged.

Owns: the files ``condemned``, ``starts`` and ``crash`` of the directory; reading the whole store where one of them, or the length
of its file, gives reason to. Must not know: LMDB's functions.

A damaged page may end the process that reads it, without an exception. So may a lack of memory or an impatient supervisor, and
neither says anything about the disk. Therefore a process that died is only a reason to look: damage is what is proven by reading
the store past LMDB.
"""

from __future__ import annotations

import faulthandler
import logging
import os
from typing import IO, Final

from ayder.kv.backend import KvDamaged
from ayder.kv.items import decode_changes, verify_item
from ayder.kv.lmdb_pages import PageReader
from ayder.runtime import platform
from ayder.storage.files import NO_SPACE, REAL_FILES, remove_if_there

__all__ = ["CONDEMNED", "CrashTrace", "condemn", "count_start", "demand_whole", "forget_starts", "uncount_start"]

logger = logging.getLogger("ayder.kv_recovery")

CONDEMNED: Final = "condemned"
"""A file of this name in the directory marks the store as damaged."""
_STARTS: Final = "starts"
"""A file with one byte for each process that opened the store and neither closed it nor lived for some seconds."""
_MAX_STARTS: Final = 5
_CRASH: Final = "crash"
"""A file into which the interpreter writes what a process was doing when a signal ended it."""
_IN_LMDB: Final = "lmdb_backend.py"


def condemn(directory: str, reason: str) -> None:
    """Mark the store as damaged. On a full disk the mark is empty, or missing: the damage is found again then."""
    try:
        with open(f"{directory}/{CONDEMNED}", "w", encoding="utf-8") as file:
            file.write(reason + "\n")
            file.flush()
            platform.fsync(file.fileno())
        REAL_FILES.fsync_dir(directory)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise


def demand_whole(directory: str, reason: str = "") -> None:
    """Raise ``KvDamaged`` for a store that was marked as damaged, or that there is reason to read and that proves to be damaged.

    Raises ``OSError`` where it cannot be read for another reason.
    """
    try:
        with open(f"{directory}/{CONDEMNED}", encoding="utf-8") as file:
            raise KvDamaged(f"{directory} was condemned: {file.read().strip()}")
    except FileNotFoundError:
        pass
    path = f"{directory}/data.mdb"
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        pages = PageReader(fd, path)
        reason = reason or _reason_to_read(directory, os.fstat(fd).st_size < pages.newest_meta().end)
        if reason:
            logger.warning("the key-value store is read before it is used", extra={"reason": reason})
            _read_all(pages)
    finally:
        os.close(fd)


def _reason_to_read(directory: str, is_short: bool) -> str:
    if is_short:
        return "its file ends before its last page, which may be a free one"
    if len(_text_of(f"{directory}/{_STARTS}")) >= _MAX_STARTS:
        return f"it was open in {_MAX_STARTS} processes that died within seconds"
    if _IN_LMDB in _text_of(f"{directory}/{_CRASH}"):
        return "a process was ended by a signal while it read or wrote it"
    return ""


def _read_all(pages: PageReader) -> None:
    """Raises ``KvDamaged``, ``OSError``."""
    for _ in pages.free_pages():
        pass
    for key, item in pages.records(b"items"):
        verify_item(key, item)
    for revision, record in pages.records(b"history"):
        for _ in decode_changes(int.from_bytes(revision, "big"), record):
            pass
    for name in (b"expiries", b"meta"):
        for _ in pages.records(name):
            pass


def _text_of(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except FileNotFoundError:
        return ""


# -- processes that died ------------------------------------------------------------------------------------------
def count_start(directory: str) -> None:
    """Count this process among those that died soon after they opened the store, until ``forget_starts``.

    On a full disk it is not counted, because a node must be able to start there (guarantee S-9).
    """
    try:
        with open(f"{directory}/{_STARTS}", "a", encoding="ascii") as file:
            file.write(".")
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise


def uncount_start(directory: str) -> None:
    """The store could not be opened: this process says nothing about it."""
    counted = _text_of(f"{directory}/{_STARTS}")
    if len(counted) <= 1:
        forget_starts(directory)
    else:
        os.truncate(f"{directory}/{_STARTS}", len(counted) - 1)


def forget_starts(directory: str) -> None:
    """The store was read without harm, or closed."""
    remove_if_there(REAL_FILES, f"{directory}/{_STARTS}")


class CrashTrace:
    """Has the interpreter write down what it was doing when a signal ends it, in the file ``crash`` of a store in use.

    The newest of these counts for the process. Where somebody else asked for that (``PYTHONFAULTHANDLER``), nothing is changed.
    """

    _current: CrashTrace | None = None

    def __init__(self, directory: str) -> None:
        self._file: IO[str] | None = None
        if faulthandler.is_enabled() and CrashTrace._current is None:
            return
        try:
            self._file = open(f"{directory}/{_CRASH}", "w", encoding="utf-8")  # noqa: SIM115  (open as long as the store is)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            return
        faulthandler.enable(self._file, all_threads=False)
        CrashTrace._current = self

    def end(self) -> None:
        """The store is closed."""
        if CrashTrace._current is self:
            faulthandler.disable()
            CrashTrace._current = None
        if self._file is not None:
            self._file.close()
