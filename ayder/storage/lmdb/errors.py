"""Classifies LMDB errors as corruption, a resource shortage or a disk failure.

An error counts as corruption only if it shows that the file's contents are invalid. Other errors leave the files unchanged.
"""

from __future__ import annotations

import errno
import os
import struct
from typing import Final

from ayder.storage.filesystem.files import NO_SPACE
from ayder.storage.interface import KvDamaged, KvNotOpened, StorageFull
from ayder.storage.lmdb.preallocation import is_out_of_space

_DAMAGE: Final = frozenset(
    (
        "BadDbiError", "BadRslotError", "BadTxnError", "CorruptedError", "CursorFullError", "IncompatibleError", "InvalidError",
        "PageFullError", "PageNotFoundError", "ProblemError", "VersionMismatchError",
    )
)  # fmt: skip
"""Names of the ``lmdb.Error`` subclasses that indicate corruption. Only ``backend.py`` may import the classes.

A new transaction raises ``BadTxnError`` only if LMDB hit a corrupt page without reporting it.
"""
_SHORTAGES: Final = frozenset((errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.EAGAIN)) | NO_SPACE
"""System errors after which nothing was written and a retry may succeed."""
_TOO_MANY_FILES: Final = "raise the open file limit (ulimit -n)"
_NO_PERMISSION: Final = "the user that runs the node needs read and write access to the directory and its files"
_ADVICE: Final = {
    errno.ENOMEM: "the store maps 25% more than kv.map_bytes, so raise the address space limit (ulimit -v) or lower kv.map_bytes",
    errno.EMFILE: _TOO_MANY_FILES,
    errno.ENFILE: _TOO_MANY_FILES,
    errno.EACCES: _NO_PERMISSION,
    errno.EPERM: _NO_PERMISSION,
    errno.EROFS: "remount the file system read-write",
    errno.EAGAIN: "another process may be using it; stop that process or try again",
}


class NoDiskSpace(StorageFull):
    """The store cannot grow because its disk is full, and not because of a limit on memory or on the size of a file."""


def translate_error(directory: str, error: Exception) -> KvDamaged | StorageFull | OSError:
    """Translate an ``lmdb.Error``, or a ``struct.error`` from decoding, into the exception to raise.

    ``StorageFull`` means that nothing was written.
    """
    if type(error).__name__ in _DAMAGE or isinstance(error, struct.error):
        return KvDamaged(f"{directory}: {error}")
    if type(error).__name__ == "MapFullError":
        return StorageFull(f"{directory} is full: {error}; increase kv.map_bytes")
    number = _system_error(error)
    return storage_full_error(directory, number) if number in _SHORTAGES else OSError(number, str(error), directory)


def _system_error(error: Exception) -> int:
    """Recover the errno from the error's text, since LMDB does not expose it. Returns ``EINVAL`` for LMDB's own errors."""
    text = str(error).rpartition(": ")[2]
    return next((number for number in errno.errorcode if os.strerror(number) == text), errno.EINVAL)


def is_ambiguous(error: Exception) -> bool:
    """Return whether an LMDB error may be due to a corrupt page but has other possible causes too."""
    return not isinstance(error, OSError) and type(error).__name__ not in _DAMAGE and _system_error(error) == errno.EINVAL


def storage_full_error(directory: str, number: int | None) -> StorageFull:
    kind = NoDiskSpace if number in (errno.ENOSPC, errno.EDQUOT) else StorageFull
    return kind(f"{directory} cannot be written: {os.strerror(number or 0)}")


def translate_open_error(directory: str, error: Exception) -> KvDamaged | StorageFull | KvNotOpened:
    if type(error).__name__ in _DAMAGE:
        return KvDamaged(f"{directory}: {error}")
    number = (error.errno or 0) if isinstance(error, OSError) else _system_error(error)
    if number in NO_SPACE or (number == errno.EIO and is_out_of_space(f"{directory}/data.mdb")):
        return StorageFull(f"the KV store in {directory} cannot be opened: {os.strerror(errno.ENOSPC)}")
    text = f"the KV store in {directory} cannot be opened and was left unchanged: {os.strerror(number)}"
    return KvNotOpened(f"{text}; {_ADVICE[number]}" if number in _ADVICE else text)
