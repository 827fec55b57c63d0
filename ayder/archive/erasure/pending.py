"""The pending erasures of an archive, stored in *erasure lists* (MessagePack objects). Calls block and run in worker threads.

A restore omits the data that these lists cover. ``eraser.py`` removes that data from the archive and then deletes the list. A
list is always written before the log object that contains its erasures.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from threading import Lock
from typing import Final

import msgspec

from ayder.archive.bucket import MissingObject
from ayder.archive.catalog import ArchiveCatalog
from ayder.archive.erasure.entries import ArchivedErasure
from ayder.archive.layout import ERASURES, HistoryId, erasure_name
from ayder.model.commands import Erase, decode_block
from ayder.model.entries import LogEntry, LogIndex
from ayder.model.erasure import DIGEST_BYTES, Erasure, deleted_keys
from ayder.model.errors import CorruptLog
from ayder.model.records import topic_of

_TEMPORARY_SUFFIX: Final = ".part"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[ArchivedErasure, ...]).decode


class ErasureList:
    """Reads and writes the archive objects that list pending erasures. ``open`` holds the lists known to this process."""

    def __init__(self, catalog: ArchiveCatalog) -> None:
        self._catalog = catalog
        self.open: dict[str, tuple[ArchivedErasure, ...]] = {}
        """The pending erasures by object name. The dict is replaced, never modified, so any thread may read it."""
        self._changing = Lock()
        self.damages: list[str] = []
        """A message for each unreadable list, whose erasures are therefore unknown."""

    def load(self) -> None:
        """Read all erasure lists from the archive into ``open``. Raises ``BucketError``."""
        found, damages = {}, []
        for one in self._catalog.bucket.objects(ERASURES):
            if not one.name.endswith(_TEMPORARY_SUFFIX):
                try:
                    found[one.name] = self.open.get(one.name) or self._read(one.name)
                except MissingObject:
                    continue  # completed since the listing
                except (CorruptLog, msgspec.MsgspecError) as damage:
                    damages.append(str(damage) if isinstance(damage, CorruptLog) else f"{one.name}: {damage}")
        with self._changing:
            self.open, self.damages = found, damages

    def _read(self, name: str) -> tuple[ArchivedErasure, ...]:
        return _decode(self._catalog.envelope.open(name, self._catalog.bucket.get(name)))

    @property
    def erasures(self) -> list[ArchivedErasure]:
        return [one for erasures in self.open.values() for one in erasures]

    def add(self, history_id: HistoryId, erasures: Sequence[ArchivedErasure]) -> None:
        """Store these erasures durably in the archive as a new pending list. Raises ``BucketError``."""
        if erasures:
            name = erasure_name(history_id, max(one.index for one in erasures), max(one.timestamp_ms for one in erasures))
            self._catalog.bucket.put_new(name, self._catalog.envelope.close(name, _encode(erasures)))
            with self._changing:
                self.open = {**self.open, name: tuple(erasures)}

    def remove(self, names: Collection[str]) -> None:
        """Delete lists whose erasures are complete. May raise ``BucketError``."""
        self._catalog.bucket.delete(names)
        with self._changing:
            self.open = {name: erasures for name, erasures in self.open.items() if name not in names}

    def has(self, index: LogIndex) -> bool:
        """Return whether the erasure at ``index`` may still be pending."""
        return bool(self.damages) or any(one.index == index for one in self.erasures)


def erasures_in(entry: LogEntry, history_id: HistoryId, correction_ms: int) -> list[ArchivedErasure]:
    """Return the erasures that a log entry starts."""
    commands = (command for _, _, _, command in decode_block(entry.payload) if isinstance(command, Erase))
    return [
        _to_archived(history_id, entry.index, entry.log_time_ms + correction_ms, one.topic_ids, one.salt, one.digests)
        for one in commands
    ]


def archived_erasure(erasure: Erasure, history_id: HistoryId, correction_ms: int) -> ArchivedErasure:
    """Build the archive's record of an erasure from the node's state, for use when its log entry will not be archived.

    The result names only the topics that had records at the time of the erasure.
    """
    topics = tuple(dict.fromkeys(map(topic_of, erasure.ends)))
    return _to_archived(history_id, erasure.index, erasure.log_time_ms + correction_ms, topics, erasure.salt, erasure.digests)


def _to_archived(
    history_id: HistoryId, index: LogIndex, timestamp_ms: int, topics: tuple[int, ...], salt: bytes, digests: tuple[bytes, ...]
) -> ArchivedErasure:
    records = tuple(one for one in digests if len(one) == DIGEST_BYTES)
    return ArchivedErasure(str(history_id), index, timestamp_ms, topics, salt, records, deleted_keys(digests))
