"""The pending erasures of an archive, stored in *erasure lists* (MessagePack objects). Calls block and run in worker threads.

An erasure is *pending* while the archive may still hold its data. A restore reads the pending erasures and leaves their data out.
``eraser.py`` removes the data from the archive and then deletes the list. A list is always uploaded before the log entries that
contain its erasures.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from threading import Lock

import msgspec

from ayder.archive.bucket import INCOMPLETE_SUFFIX, MissingObject
from ayder.archive.catalog import ArchiveCatalog
from ayder.archive.erasure.entries import ArchivedErasure
from ayder.archive.layout import ERASURES, HistoryId, erasure_name
from ayder.model.commands import Erase, EraseOwned, decode_block
from ayder.model.entries import LogEntry, LogIndex
from ayder.model.erasure import Erasure, deleted_keys
from ayder.model.errors import CorruptLog
from ayder.model.owners import DIGEST_BYTES

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[ArchivedErasure, ...]).decode


class ErasureList:
    """Reads and writes the archive objects that list pending erasures. ``pending`` holds the lists known to this process."""

    def __init__(self, catalog: ArchiveCatalog) -> None:
        self._catalog = catalog
        self.pending: dict[str, tuple[ArchivedErasure, ...]] = {}
        """The pending erasures by object name. The dict is replaced, never modified, so any thread may read it."""
        self._changing = Lock()
        self.damages: list[str] = []
        """A message for each unreadable list, whose erasures are therefore unknown."""

    def load(self) -> None:
        """Read all erasure lists from the archive into ``pending``. Raises ``BucketError``."""
        pending = {}
        damages = []
        for info in self._catalog.bucket.objects(ERASURES):
            if info.name.endswith(INCOMPLETE_SUFFIX):
                continue
            try:
                pending[info.name] = self.pending.get(info.name) or _decode(self._catalog.read_content(info.name))
            except MissingObject:
                continue  # completed since the listing
            except CorruptLog as damage:
                damages.append(str(damage))
            except msgspec.MsgspecError as damage:
                damages.append(f"{info.name}: {damage}")
        with self._changing:
            self.pending = pending
            self.damages = damages

    @property
    def erasures(self) -> list[ArchivedErasure]:
        return [erasure for erasures in self.pending.values() for erasure in erasures]

    def add(self, history_id: HistoryId, erasures: Sequence[ArchivedErasure]) -> None:
        """Store these erasures durably in the archive as a new pending list. Raises ``BucketError``."""
        if erasures:
            last_index = max(erasure.index for erasure in erasures)
            name = erasure_name(history_id, last_index, max(erasure.timestamp_ms for erasure in erasures))
            self._catalog.write(name, _encode(erasures))
            with self._changing:
                self.pending = {**self.pending, name: tuple(erasures)}

    def remove(self, names: Collection[str]) -> None:
        """Delete lists whose erasures are complete. May raise ``BucketError``."""
        with self._changing:  # held during the deletion, or ``rewrite_lost`` could store the lists again
            self._catalog.bucket.delete(names)
            self.pending = {name: erasures for name, erasures in self.pending.items() if name not in names}

    def rewrite_lost(self) -> None:
        """Store the pending lists again that someone else has deleted, or a restore would bring their data back.

        Raises ``BucketError``.
        """
        with self._changing:
            if not self.pending:
                return
            listed = {info.name for info in self._catalog.bucket.objects(ERASURES)}
            for name in self.pending.keys() - listed:
                self._catalog.write(name, _encode(self.pending[name]))

    def has(self, index: LogIndex) -> bool:
        """Return whether the erasure at log index ``index`` may still be pending. Any may be, if a list is unreadable."""
        return bool(self.damages) or any(erasure.index == index for erasure in self.erasures)


def erasures_in(entry: LogEntry, history_id: HistoryId, correction_ms: int) -> list[ArchivedErasure]:
    """Return the archive's record of each erase command in ``entry``. ``correction_ms`` converts log time to wall-clock time."""
    timestamp_ms = entry.log_time_ms + correction_ms
    erasures = []
    for _, _, _, command in decode_block(entry.payload):
        if isinstance(command, Erase):
            erasure = _to_archived(history_id, entry.index, timestamp_ms, command.topic_ids, command.salt, command.digests)
            if isinstance(command, EraseOwned):
                erasure = msgspec.structs.replace(erasure, reach=(command.holder_ids, command.scopes, command.left_out))
            erasures.append(erasure)
    return erasures


def archived_erasure(
    erasure: Erasure, history_id: HistoryId, correction_ms: int, more_topics: Collection[int] = ()
) -> ArchivedErasure:
    """Build the archive's record of an erasure from the node's state, for use when its log entry will not be archived.

    The result names the topics that had records at the time of the erasure, and ``more_topics``.
    """
    topics = tuple(sorted({*erasure.key_topic_ids, *more_topics}))
    archived = _to_archived(history_id, erasure.index, erasure.log_time_ms + correction_ms, topics, erasure.salt, erasure.digests)
    if (owned := erasure.owned) is None:
        return archived
    holder_ids = tuple(sorted(erasure.topic_ids.difference(topics)))
    return msgspec.structs.replace(archived, reach=(holder_ids, owned.scopes, owned.left_out))


def _to_archived(
    history_id: HistoryId, index: LogIndex, timestamp_ms: int, topics: tuple[int, ...], salt: bytes, digests: tuple[bytes, ...]
) -> ArchivedErasure:
    records = tuple(digest for digest in digests if len(digest) == DIGEST_BYTES)  # the digests of KV keys are longer
    return ArchivedErasure(str(history_id), index, timestamp_ms, topics, salt, records, deleted_keys(digests))
