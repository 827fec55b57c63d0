"""Finds the records that may have a key, and fills the key index (``key_index.py``) on the way.

Each step starts at some offset, and does the first of these that applies:

1. If the index covers the offset, it takes the next candidates from there.
2. If the log store is a plug-in that can skip records without the key, it lets the store do so.
3. If the record is packed, it indexes the keys of the next chunks, without reading their values.
4. It fetches the next records, and indexes them if the index has space.

A rocket topic is never indexed, because its offsets restart in each epoch.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ayder.broker.reading.key_index import UNPACKED, Block, Hashes
from ayder.broker.reading.record_reader import Fetcher, Page
from ayder.broker.rocket.partitions import RocketPartition
from ayder.broker.state.partition import Partition
from ayder.model.matching import Matcher
from ayder.model.runs import KEYS

STEP_RECORDS: Final = 5000
STEP_BYTES: Final = 1 << 20
"""The most that a filtered read fetches and examines before other tasks may run."""
_FEW_RECORDS: Final = 32
"""No block is begun this close to a partition's end, because a long poll would leave a tiny one behind for each match."""
_FIRST_LOOK_BACK: Final = 64


class _Step(NamedTuple):
    """The result of one step: up to the offset ``reached``, only the ``candidates`` may have the key."""

    candidates: list[range]
    reached: int
    page: Page | None = None
    """The records of the candidates, if the step has fetched them."""

    @classmethod
    def unknown(cls, within: range) -> _Step:
        """Return a step that rules out none of the offsets ``within``."""
        return cls([within], within.stop)

    @classmethod
    def fetched(cls, page: Page) -> _Step:
        return cls([range(page.start_offset, page.next_offset)], page.next_offset, page)


class KeySearch:
    """The search of one request for one key. Its methods raise like ``Fetcher.fetch``."""

    def __init__(self, fetcher: Fetcher, key: bytes, step_bytes: int = STEP_BYTES) -> None:
        self._fetcher = fetcher
        self._indexer = fetcher.key_indexer
        self._index = fetcher.key_indexer.index
        self._key = key
        self._step_bytes = step_bytes
        self._wanted = Hashes.of([key])
        self._look_back_records = _FIRST_LOOK_BACK
        self.scanned_records = 0
        self.scanned_bytes = 0
        """How much was read in order to rule it out."""

    async def fetch(self, partition: Partition, within: range, limit: int) -> Page:
        """Like ``Fetcher.fetch`` for the offsets ``within``, but leave out batches that are known not to have the key.

        The page is therefore not contiguous, and may be empty although it advances. It has up to about ``limit`` batches.
        """
        step = self._look_up(partition, within, limit) or await self._fill_gap(partition, within, limit)
        if step.page is not None:
            return step.page

        rules_out_nothing = step.candidates == [within]
        if not rules_out_nothing:
            page = await self._fetcher.fetch_ranges(partition, step.candidates, step.reached, self._step_bytes)
            if within.start >= partition.log_start_offset:  # otherwise the page must show what retention has just removed
                page.start_offset = within.start
                return page
        return await self._scan(partition, within)

    async def next_candidates(self, partition: Partition, within: range, max_records: int) -> range:
        """Return the first offsets ``within`` that may have the key. No more than about ``max_records`` are looked up.

        At most one step is indexed. If that finds nothing, the result is an empty range at the offset that was reached.
        """
        while (known := self._look_up(partition, within, 1)) is not None:
            if known.candidates:
                first = known.candidates[0]
                return self._index.extend(partition.uid, first, self._wanted, min(first.start + max_records, within.stop))
            within = range(known.reached, within.stop)
        if not within:
            return within

        step = await self._fill_gap(partition, within, 1)
        if step.page is not None:
            return self._first_match(step.page, within.start)
        return step.candidates[0] if step.candidates else range(step.reached, step.reached)

    def look_back(self, partition: Partition, stop: int, count: int) -> range:
        """Return the offsets to search for about ``count`` matches. They start before ``stop``, and leave out no match up to it.

        This reads no records.
        """
        found = self._index.look_back(partition.uid, stop, self._wanted, count, STEP_RECORDS)
        if found.start == stop:  # the distance grows, so that both a recent match and a distant one are found cheaply
            gap = self._index.gap_at(partition.uid, stop - 1, stop)
            found = range(max(gap.start, stop - self._look_back_records), stop)
            self._look_back_records = min(4 * self._look_back_records, 4 * STEP_RECORDS)
        return range(max(found.start, partition.log_start_offset), found.stop)

    def _look_up(self, partition: Partition, within: range, limit: int) -> _Step | None:
        """Take a step with the index, or return ``None`` if it does not cover the first offset."""
        if within.start < partition.log_start_offset:
            return None
        self._index.trim(partition.uid, partition.log_start_offset)
        candidates, reached = self._index.search(partition.uid, within, self._wanted, limit, STEP_RECORDS)
        return _Step(candidates, reached) if reached > within.start else None

    async def _fill_gap(self, partition: Partition, within: range, limit: int) -> _Step:
        """Take a step where the index has a gap."""
        if isinstance(partition, RocketPartition) or within.start < partition.log_start_offset:
            return _Step.unknown(within)
        if (page := self._newest_records(partition, within)) is not None:
            return _Step.fetched(page)

        offset = within.start
        if (answer := await self._indexer.plug_in_candidates(partition.uid, offset, self._key)) is not None:
            self._fetcher.require_live(partition)
            self.scanned_records += answer.scanned_records
            self.scanned_bytes += answer.scanned_bytes
            if answer.offsets.start > offset:
                return _Step([], min(answer.offsets.start, within.stop))
            within = range(offset, min(answer.offsets.stop, within.stop))

        async with self._indexer.lock(partition.uid):
            self._fetcher.require_live(partition)
            # Another reader may have indexed these records while this one waited for the lock.
            return self._look_up(partition, within, limit) or await self._index_from_disk(partition, within, limit)

    def _newest_records(self, partition: Partition, within: range) -> Page | None:
        """Return the records of a gap if they are among the partition's last few, and in memory."""
        offset = within.start
        if partition.next_offset - offset > _FEW_RECORDS:
            return None
        gap = self._index.gap_at(partition.uid, offset, partition.next_offset)
        page = self._fetcher.from_memory(partition, offset, min(gap.stop, within.stop) - offset, self._step_bytes)
        follows_block = 0 < gap.start == offset
        if page is not None and follows_block and self._index.make_space(partition.uid, offset):
            return self._indexed(page)
        return page

    async def _index_from_disk(self, partition: Partition, within: range, limit: int) -> _Step:
        """Index the next records of a gap, if the index has space."""
        uid = partition.uid
        if within.start < partition.log_start_offset or not self._index.make_space(uid, within.start):
            return _Step.unknown(within)
        gap = self._index.gap_at(uid, within.start, partition.next_offset)
        packed = await self._indexer.read_packed(uid, within.start, gap)
        self._fetcher.require_live(partition)
        if packed.block is None:
            page = await self._scan(partition, range(within.start, min(within.stop, gap.stop, packed.end)))
            return _Step.fetched(self._indexed(page))

        self.scanned_records += packed.end - packed.block.start
        self.scanned_bytes += packed.decoded_bytes
        self._index.add(uid, packed.block)
        return self._look_up(partition, within, limit) or _Step.unknown(within)

    async def _scan(self, partition: Partition, within: range) -> Page:
        count = min(len(within), STEP_RECORDS)
        return await self._fetcher.fetch(partition, within.start, count, self._step_bytes, read_ahead=False)

    def _indexed(self, page: Page) -> Page:
        """Add a page that has just been fetched to the index, and return it without the slices that lack the key."""
        pieces = page.slices
        if not pieces:
            return page
        counts = [piece.last - piece.first for piece in pieces]
        keys = (piece.cached.run.keys(piece.first, piece.last) if piece.cached.run.flags & KEYS else () for piece in pieces)
        (log_time_ms,) = pieces[0].cached.log_times_of(pieces[0].first, pieces[0].first + 1)
        block = Block.of(page.start_offset, counts, keys, UNPACKED, log_time_ms)

        page.slices = [pieces[batch] for batch in block.batches(self._wanted)]
        self.scanned_records += sum(counts) - sum([piece.last - piece.first for piece in page.slices])
        self.scanned_bytes += sum([piece.weight for piece in pieces]) - sum([piece.weight for piece in page.slices])
        self._index.add(page.uid, block)
        return page

    def _first_match(self, page: Page, offset: int) -> range:
        """Like ``next_candidates``, for a page that was fetched from ``offset``."""
        if page.start_offset > offset:  # a read from there reports what retention has removed
            return range(offset, offset + 1)
        matcher = Matcher(self._key)
        for piece in page.slices:
            if indexes := matcher.indexes(piece.cached.run, piece.first, piece.last):
                base_offset = piece.cached.base_offset
                return range(base_offset + indexes[0], base_offset + indexes[-1] + 1)
        return range(page.next_offset, page.next_offset)
