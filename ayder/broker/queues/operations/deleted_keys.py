"""Finds the dead letters whose key has since been deleted, so that a redrive does not bring it back.

A key is deleted if a producer has sent a tombstone for it after the dead letter's original. A tombstone that is still a dead
letter itself does not count, because a redrive delivers it after the older record, which is the right order.

If a redriven copy fails again, the new dead letter's original is that copy, whose offset says nothing about its age. Its key
counts as deleted if the last record that a producer has sent for it is a tombstone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import partial
from typing import NamedTuple

from ayder.broker.queues.dead_lettering.dead_letter_index import DeadLetterIndex, Position
from ayder.broker.queues.dead_lettering.dead_letters import OFFSET, PARTITION, LeasedRecord
from ayder.broker.reading.bounded_search import BoundedSearch
from ayder.broker.reading.record_reader import Fetcher, Slice
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.model.records import TOMBSTONE_HEADER
from ayder.model.redriven import redriven_indexes
from ayder.model.runs import decode_headers


class Original(NamedTuple):
    """The keyed record from which a dead letter was made."""

    key: bytes
    position: Position
    is_tombstone: bool

    @classmethod
    def of(cls, letter: LeasedRecord, topic: Topic, dead: Topic) -> Original | None:
        """Return ``None`` for a dead letter without a key, or one from a deleted topic with the name of ``topic``."""
        if not (letter.key and letter.came_from(topic, dead)):
            return None
        return cls(letter.key, Position(letter.number(PARTITION), letter.number(OFFSET)), letter.is_tombstone)

    def later_from(self, topic: Topic) -> list[Position]:
        """Return the positions from which the key's records are newer: two, if the key has moved to another partition."""
        partition, offset = self.position
        starts = [Position(partition, offset + 1)] if partition < len(topic.partitions) else []
        if topic.growths and (current := topic.default_partition(self.key)) != partition:
            starts.append(Position(current, 0))
        return starts


class DeletedKeys:
    """The search of one redrive. ``dead`` is the queue's dead-letter topic."""

    def __init__(self, fetcher: Fetcher, index: DeadLetterIndex, queue: Queue, topic: Topic, dead: Topic) -> None:
        self._index = index
        self._queue = queue
        self._topic = topic
        self._dead = dead
        self._search = BoundedSearch(fetcher)
        self._tombstones: dict[tuple[int, bytes], Position] = {}
        """The last tombstone found, by partition and key. This and ``_last`` leave out redriven copies."""
        self._last: dict[tuple[int, bytes], Position] = {}
        """The last record found, by partition and key."""
        self._is_copy: dict[Position, bool] = {}
        """For the position of each original, whether a redriven copy was found there."""

    async def find(self, originals: Collection[Original], *, include_acknowledged: bool) -> set[Original]:
        """Return the originals whose key is deleted, as far as a ``BoundedSearch`` gets. Raises ``AyderError``."""
        self._is_copy = {original.position: False for original in originals}
        starts = [(original, start) for original in originals for start in original.later_from(self._topic)]
        # This begins one record early, with the original, to see whether that is a copy.
        await self._read((original.key, start._replace(offset=start.offset - 1)) for original, start in starts)
        later = [
            (original, tombstone)
            for original, start in starts
            if (tombstone := self._tombstones.get((start.partition, original.key))) is not None and tombstone >= start
        ]
        later += await self._final_tombstones([original for original in originals if self._is_copy[original.position]])
        if not later:
            return set()

        found = {tombstone for _, tombstone in later}
        located = await self._index.locate(self._queue, self._topic, self._dead, found, include_acknowledged=include_acknowledged)
        still_dead = set(located.values())
        return {original for original, tombstone in later if tombstone not in still_dead}

    async def _final_tombstones(self, copies: list[Original]) -> list[tuple[Original, Position]]:
        """Return the updates among ``copies`` whose key's last record is a tombstone, each with that tombstone."""
        updates = [copy for copy in copies if not copy.is_tombstone]
        if not await self._read((copy.key, Position(copy.position.partition, 0)) for copy in updates):
            return []
        found = []
        for copy in updates:
            place = (copy.position.partition, copy.key)
            if place in self._tombstones and self._tombstones[place] == self._last[place]:
                found.append((copy, self._tombstones[place]))
        return found

    async def _read(self, starts: Iterable[tuple[bytes, Position]]) -> bool:
        """Note the records of each key from its position to the end of that partition. Return whether all were read."""
        keys = defaultdict[int, set[bytes]](set)
        first: dict[int, int] = {}
        for key, (number, offset) in starts:
            keys[number].add(key)
            first[number] = min(offset, first.get(number, offset))

        is_complete = True
        for number, offset in first.items():
            partition = self._topic.partitions[number]
            within = range(max(0, offset), partition.next_offset)
            is_complete &= await self._search.visit(partition, within, keys[number], partial(self._note, number))
        return is_complete

    def _note(self, number: int, piece: Slice, indexes: list[int]) -> bool:
        run = piece.cached.run
        keys = run.keys(piece.first, piece.last)
        headers = run.headers(piece.first, piece.last)
        copies = set(redriven_indexes(run, piece.first, piece.last))
        for index in indexes:
            position = Position(number, piece.cached.base_offset + index)
            if index not in copies:
                place = (number, keys[index - piece.first])
                self._last[place] = position
                if _has_tombstone_header(headers[index - piece.first]):
                    self._tombstones[place] = position
            elif position in self._is_copy:
                self._is_copy[position] = True
        return False


def _has_tombstone_header(encoded: bytes) -> bool:
    if TOMBSTONE_HEADER.encode() not in encoded.lower():  # saves decoding them
        return False
    return any(name.lower() == TOMBSTONE_HEADER for name, _ in decode_headers(encoded))
