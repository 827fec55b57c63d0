"""The erasures recorded in the replicated state: their key digests, partitions and end offsets.

An erasure is kept until every member has completed it, and after that for as long as the limits allow, so that its status can be
queried. ``broker/cleaning/erasure.py`` rewrites the files.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from ayder.broker.state.topics import TopicCatalogue
from ayder.model.commands import Erase, EraseOwned, EraseWithCopies
from ayder.model.entries import LogEntry
from ayder.model.erasure import Erasure, Owned
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import partition_uid

MAX_ERASURES: Final = 1000
_MAX_PARTITIONS: Final = 200_000
"""Maximum total number of partitions and listed offsets across all erasures. The newest alone may exceed it."""


class ErasureBegun(NamedTuple):
    """Result of an ``Erase`` command. The records are hidden from this entry on."""

    erasure: Erasure


class Erasures:
    """All recorded erasures, oldest first. The tuple ``known`` is immutable, so snapshots can share it."""

    __slots__ = ("_newest_by_topic", "known", "owner_salt")

    def __init__(self, known: Sequence[Erasure] = (), owner_salt: bytes = b"") -> None:
        self.owner_salt = owner_salt
        """The salt of all owners (``model/owners.py``). It is empty until the first is needed, and then never changes."""
        self.known: tuple[Erasure, ...] = tuple(known)
        self._newest_by_topic: dict[int, int] | None = None

    def newest(self, topic_id: int | None = None) -> int:
        """Return the id of the newest erasure that may have applied to a topic (by default, to any), or 0 if there is none."""
        if not self.known:
            return 0
        if topic_id is None:
            return self.known[-1].index
        if self._newest_by_topic is None:
            self._newest_by_topic = {topic: erasure.index for erasure in self.known for topic in erasure.topic_ids}
        return self._newest_by_topic.get(topic_id, self.known[0].index)  # the oldest stands for any that have been evicted

    def begin(
        self, command: Erase, catalogue: TopicCatalogue, entry: LogEntry, read_by_queries: Collection[int] = ()
    ) -> ErasureBegun | AyderError:
        """Apply an ``Erase`` command, evicting the oldest completed erasures if necessary.

        A deleted topic in ``read_by_queries`` gets an empty range, so that the queries that have read it apply the erasure.
        """
        ends = ends_of(command.topic_ids, catalogue, read_by_queries)
        copies = command.copies if isinstance(command, EraseWithCopies) else {}
        owned = None
        if isinstance(command, EraseOwned):
            owned = Owned(ends_of(command.holder_ids, catalogue, read_by_queries), command.scopes, command.left_out)
        erasure = Erasure(entry.index, entry.log_time_ms, command.salt, command.digests, ends, command.deleted, copies, owned)
        kept = self.known
        partitions = sum(map(_size_of, (*kept, erasure)))
        while kept and (len(kept) >= MAX_ERASURES or partitions > _MAX_PARTITIONS):
            if kept[0].index > command.forget_until:  # some member has not completed even the oldest erasure
                return AyderError(
                    ErrorCode.OVERLOADED, "too many erasures are in progress; retry after one has completed", retry_after=60
                )
            partitions -= _size_of(kept[0])
            kept = kept[1:]
        self.known = (*kept, erasure)
        self._newest_by_topic = None
        return ErasureBegun(erasure)


def ends_of(topic_ids: Sequence[int], catalogue: TopicCatalogue, read_by_queries: Collection[int] = ()) -> dict[int, int]:
    """Return the ``Erasure.ends`` of these topics as of now."""
    ends = {
        partition.uid: partition.next_offset
        for topic_id in topic_ids
        if (topic := catalogue.by_id.get(topic_id)) is not None
        for partition in topic.partitions
        if partition.next_offset  # even if retention removed every record, a continuous query may still hold their data
    }
    for topic_id in topic_ids:
        if topic_id in read_by_queries and topic_id not in catalogue.by_id:
            ends[partition_uid(topic_id, 0)] = 0
    return ends


def _size_of(erasure: Erasure) -> int:
    size = len(erasure.ends) + sum(map(len, erasure.copies.values()))
    return size if erasure.owned is None else size + len(erasure.owned.ends) + len(erasure.owned.scopes)
