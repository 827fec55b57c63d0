"""Heads: small archive objects that record the time up to which the archived log is complete. All calls block.

The archived entries alone cannot distinguish an idle cluster from an archive whose end is missing. A head can, because it says
that a given entry was still the last one at a given log time. Each history has its own heads, and only the newest matters. A
history that release 0.2.0 wrote has none.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import msgspec

from ayder.archive.bucket import MissingObject
from ayder.archive.catalog import ArchiveCatalog
from ayder.archive.layout import HEADS, HistoryId
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog

_NAME: Final = re.compile(r".*/[0-9a-f]{16}-[0-9a-f]{12}")


class Head(msgspec.Struct, array_like=True, frozen=True):
    """A marker saying that at ``log_time_ms`` the archive was complete, and its last entry was ``index``."""

    index: LogIndex
    log_time_ms: int
    correction_ms: int
    """The difference between record timestamps and log time when the head was written."""
    written_ms: int
    """The writer's wall-clock time when the head was written."""


def write_head(catalog: ArchiveCatalog, history_id: HistoryId, head: Head) -> None:
    """Store a head, which marks the time up to which a history is complete. Raises ``BucketError``."""
    name = f"{history_id}/{HEADS}/{head.index:016x}-{head.log_time_ms:012x}"
    catalog.write(name, msgspec.msgpack.encode(head))


def newest_head(catalog: ArchiveCatalog, history_id: HistoryId) -> Head | None:
    """Return a history's newest readable head (completeness marker), or ``None``. May raise ``BucketError``."""
    names = [info.name for info in catalog.bucket.objects(f"{history_id}/{HEADS}") if _NAME.fullmatch(info.name)]
    for name in reversed(names[-8:]):  # if all of these fail, the encryption key is wrong, and the rest would fail too
        with suppress(CorruptLog, MissingObject, msgspec.MsgspecError):
            return msgspec.msgpack.decode(catalog.read_content(name), type=Head)
    return None
