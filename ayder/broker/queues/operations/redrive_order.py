"""Checks whether a redrive has put records behind newer ones of their key, which an ordered queue otherwise never does.

A redriven record is a copy at the end of its partition. A worker that applies each record, to keep a copy of a table, would then
overwrite a newer row. (``deleted_keys.py`` keeps it from bringing back a deleted one.) The order is intact if each newer record
of the key was redriven by the same request, or is still a dead letter.
"""

from __future__ import annotations

from collections import defaultdict
from enum import Enum, auto
from functools import partial
from typing import Final

from ayder.broker.queues.dead_lettering.dead_letter_index import DeadLetterIndex, Position
from ayder.broker.queues.operations.deleted_keys import Original
from ayder.broker.reading.bounded_search import BoundedSearch
from ayder.broker.reading.record_reader import Fetcher, Slice
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError
from ayder.model.redriven import redriven_indexes

_ENOUGH_NEWER: Final = 1000
"""The search stops at this many newer records. If all are dead letters, the redrive of those checks the records after them."""


class Order(Enum):
    KEPT = auto()
    BROKEN = auto()
    UNKNOWN = auto()
    """The later records could not all be searched."""


class RedrivenKeys:
    """The keys of the dead letters that one request has moved from ``dead`` back to ``topic``, and their original positions."""

    def __init__(self, queue: Queue, topic: Topic, dead: Topic) -> None:
        self._queue = queue
        self._topic = topic
        self._dead = dead
        self._ends = [partition.next_offset for partition in topic.partitions]
        """Where the partitions ended before the redrive."""
        self._newer_from = defaultdict[int, dict[bytes, int]](dict)
        """By partition and key, the offset from which a record is newer than a redriven one."""
        self._moved = set[Position]()
        self._newer = set[Position]()

    def add(self, original: Original) -> None:
        self._moved.add(original.position)
        for number, offset in original.later_from(self._topic):
            if number < len(self._ends):
                offsets = self._newer_from[number]
                offsets[original.key] = min(offset, offsets.get(original.key, offset))

    async def check(self, fetcher: Fetcher, index: DeadLetterIndex) -> Order:
        search = BoundedSearch(fetcher)
        is_complete = True
        for number, offsets in self._newer_from.items():
            if len(self._newer) < _ENOUGH_NEWER:
                later = range(min(offsets.values()), self._ends[number])
                partition = self._topic.partitions[number]
                is_complete &= await search.visit(partition, later, offsets.keys(), partial(self._note_newer, number))

        if self._newer:
            try:
                still_dead = await index.locate(self._queue, self._topic, self._dead, self._newer, include_acknowledged=False)
            except AyderError:  # the records have been moved, so the request must not fail
                return Order.UNKNOWN
            if not self._newer.issubset(still_dead.values()):
                return Order.BROKEN
        return Order.KEPT if is_complete else Order.UNKNOWN

    def _note_newer(self, number: int, piece: Slice, indexes: list[int]) -> bool:
        run = piece.cached.run
        keys = run.keys(piece.first, piece.last)
        copies = set(redriven_indexes(run, piece.first, piece.last))
        for index in indexes:
            position = Position(number, piece.cached.base_offset + index)
            is_newer = position.offset >= self._newer_from[number][keys[index - piece.first]]
            if is_newer and index not in copies and position not in self._moved:
                self._newer.add(position)
        return len(self._newer) >= _ENOUGH_NEWER
