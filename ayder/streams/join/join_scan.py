"""Reads the two topics of a ``POST /broker/join`` request and feeds them to the operators in ``join_machine.py``.

The two topics are the join's *sides*. The *driving side* (``machine.driver``) determines the order of the rows, and is the left
one except in a right join. A record's *partners* are the records of the other side that have its key and are close enough in
event time. A *pass* has two steps:

1. Index the other side: divide it into *blocks* of consecutive records, and note the range of event times in each.
2. Read the driving side in log order, and look up each record's partners in a cache of blocks (``WindowedJoin``). Whenever the
   cache lacks blocks for a record's time, pause to load them.

A full join makes a second pass with the sides swapped, to find the right side's unmatched records. ``machine.driver``
still names the left side during that pass.

A large result is returned in *pages*, one per request. To avoid indexing the same records for every page, the node caches the
indexes of the last few unfinished joins. A node that lacks an index builds it again, and returns the same rows.

Each page of a full join recomputes the join from the start and skips the rows already returned. All its pages must therefore stop
reading at the same offsets. The client should send these back as ``end_offsets``; in case it does not, they are cached too.
"""

from __future__ import annotations

import math
import sys
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from functools import partial
from typing import Final, NamedTuple

import attrs
import trio

from ayder.streams.join.join_machine import NEEDS_BLOCKS, BlockLoader, Indexer, JoinMachine, SidePartition
from ayder.streams.join.windowed_join import LEFT, RIGHT, JoinBlock, TimeIndex, WindowedJoin, opposite
from ayder.streams.machine import Machine
from ayder.streams.scheduler import CLEANUP_S, QueryScheduler, drain, execute
from ayder.streams.sources.merge import Budget, Cursor, Merge
from ayder.streams.sources.partition_reader import merge_of
from ayder.streams.spec import EndOffsets

_MAX_UNFINISHED_JOINS: Final = 8
_FEW_PARTITIONS: Final = 32
"""With more partitions than this, blocks are not enlarged by ``_SCALE``, because each partition keeps a block in memory."""
_SCALE: Final = 4
"""Factor by which a join's reads and batches are larger than usual."""

Indexes = tuple[TimeIndex, TimeIndex]
"""The index of the left side and that of the right side."""


class UnfinishedJoin(NamedTuple):
    """The state that is cached between two pages of a join: each side's index, and a full join's end offsets."""

    indexes: Indexes
    ends: EndOffsets | None


class UnfinishedJoins:
    """The joins that most recently returned a page, by a key that identifies the request for the next page."""

    def __init__(self) -> None:
        self._joins: OrderedDict[Hashable, UnfinishedJoin] = OrderedDict()

    def take(self, key: Hashable, ends: EndOffsets | None) -> UnfinishedJoin:
        """Remove and return the cached state of a join.

        Return an empty state if none is cached, or if ``ends`` is given and differs from the cached end offsets.
        """
        join = self._joins.pop(key, None)
        if join is not None and (ends is None or ends == join.ends):
            return join
        return UnfinishedJoin((TimeIndex(), TimeIndex()), ends)

    def keep(self, key: Hashable, join: UnfinishedJoin) -> None:
        self._joins[key] = join
        if len(self._joins) > _MAX_UNFINISHED_JOINS:
            self._joins.popitem(last=False)  # the oldest


@attrs.define(slots=True, eq=False)
class JoinScan:
    """Computes one page of a join's result. Records that retention deletes before they are read are counted in ``cursors``."""

    machine: JoinMachine
    cursors: tuple[Sequence[Cursor], Sequence[Cursor]]
    """The cursors of each side. A source's record limit applies only to the driving side, and not at all in a full join."""
    indexes: Indexes
    scheduler: QueryScheduler
    deadline: float
    memory_limit: int
    _start_offsets: dict[SidePartition, int] = attrs.field(init=False)
    """The offset at which this request starts in each partition."""
    _blocks_read: set[JoinBlock] = attrs.field(factory=set)
    _records_read_again: int = 0
    """Number of records in blocks that were loaded more than once, since the cache last grew."""

    def __attrs_post_init__(self) -> None:
        self._start_offsets = {(cursor.source, cursor.partition): cursor.next_offset for side in self.cursors for cursor in side}
        self.machine.is_overdue = partial(_has_passed, self.deadline)

    async def run(self) -> None:
        """Compute the page's rows into ``machine.rows``. Errors from ``RecordSource.read`` propagate."""
        machine = self.machine
        if not machine.is_full_join:
            await self._run_pass(machine.driver, self.cursors[machine.driver])
            return

        for side in (LEFT, RIGHT):
            if machine.stopped_by is not None:
                break
            originals = self.cursors[side]
            cursors = [self._unlimited_cursor(cursor, self._start_offset(cursor), cursor.end_offset) for cursor in originals]
            await self._run_pass(side, cursors)

    @property
    def has_more(self) -> bool:
        """Whether there is another page."""
        machine = self.machine
        if machine.stopped_by is not None:
            return True
        return not machine.is_full_join and any(cursor.has_more for cursor in self.cursors[machine.driver])

    def next_offsets(self, side: int) -> dict[int, int]:
        """Return the offset at which the next request continues in each partition of a side."""
        cursors = self.cursors[side]
        if not self.has_more:
            return {cursor.partition: cursor.end_offset for cursor in cursors}
        if side == self.machine.driver and not self.machine.is_full_join:
            return {cursor.partition: cursor.next_offset for cursor in cursors}
        # Every page needs all of this side.
        return {cursor.partition: self._start_offset(cursor) for cursor in cursors}

    def _start_offset(self, cursor: Cursor) -> int:
        return self._start_offsets[cursor.source, cursor.partition]

    @staticmethod
    def _unlimited_cursor(original: Cursor, first_offset: int, end_offset: int) -> Cursor:
        """Return a new cursor for a range of the same partition, to which the source's record limit does not apply.

        It shares the original's ``gaps``, so a deleted record is counted once, however many cursors miss it.
        """
        budget = Budget(sys.maxsize)
        return Cursor(original.source, original.partition, original.records, first_offset, end_offset, budget, gaps=original.gaps)

    async def _execute(self, operator: Machine, merge: Merge, deadline: float = math.inf) -> None:
        """Feed the records of ``merge`` to an operator, until they run out, it stops, or ``deadline`` passes.

        Only indexing passes a ``deadline``. ``self.machine`` checks the time itself, with ``is_overdue``, because it must not
        stop before the page has made progress. Loading a block has no deadline.
        """
        await execute(operator, merge, self.scheduler, deadline, [side.decoder.codec for side in self.machine.sides])

    async def _run_pass(self, side: int, cursors: Sequence[Cursor]) -> None:
        """Index the opposite side by event time, and then look up the partners of each record of ``side`` in it."""
        machine = self.machine
        other_side = opposite(side)
        cache = WindowedJoin(self.indexes[other_side], machine.request.window.size_ms)
        try:
            if limit := await self._index(other_side, cache):
                machine.stopped_by = limit
                return
            machine.start_pass(side, cache)
            merge = await merge_of(cursors, scale=_SCALE)
            await self._execute(machine, merge)
            # ``stopped_by`` normally names the limit that ended the page. ``NEEDS_BLOCKS`` only asks for a pause to load blocks.
            while machine.stopped_by == NEEDS_BLOCKS:
                # If the blocks fit in memory, this clears ``stopped_by``, and the machine continues. If not, the machine must
                # still run once more, to report how much of its current batch it has consumed.
                machine.stopped_by = await self._load(other_side, cache)
                await self._execute(machine, merge)
        finally:
            with trio.move_on_after(CLEANUP_S, shield=True):  # even if the client has disconnected
                await drain(cache.release(), self.scheduler)

    async def _index(self, indexed_side: int, cache: WindowedJoin) -> str | None:
        """Add the records of a side that are not indexed yet to ``cache.index``. If a limit stops this, return its name."""
        machine = self.machine
        index = cache.index
        is_first_pass = indexed_side != machine.driver  # a second pass must not count the same records again
        indexer = Indexer(machine.sides[indexed_side], cache, updates_statistics=is_first_pass)
        scale = _SCALE if len(self.cursors[indexed_side]) <= _FEW_PARTITIONS else 1
        # A full join ignores the deadline here. Its next page starts over, so a page without a row would make no progress.
        deadline = math.inf if machine.is_full_join else self.deadline
        for original in self.cursors[indexed_side]:
            # An earlier page may have indexed some or all of the partition.
            first_offset = index.ends.get(original.partition, self._start_offset(original))
            cursor = self._unlimited_cursor(original, first_offset, original.end_offset)
            if cursor.has_more and indexer.stopped_by is None:
                await self._execute(indexer, Merge([cursor], scale=scale), deadline)
                index.ends[cursor.partition] = cursor.next_offset
        index.seal()  # sorts the blocks for lookups by time
        return indexer.stopped_by

    async def _load(self, side: int, cache: WindowedJoin) -> str | None:
        """Load the blocks of ``side`` that may have partners for ``machine.needed_ms``. Return ``"memory"`` if they do not fit.

        Besides those blocks, the cache keeps up to ``cache.spare_bytes`` of recently used ones. ``update_covered`` recomputes
        the range of times whose partners are all cached. The machine pauses again at the first record outside that range.
        """
        machine = self.machine
        missing_blocks = cache.move_to(machine.needed_ms)  # also protects the needed blocks from eviction
        if not missing_blocks:
            cache.update_covered()
            return None

        await drain(cache.evict(cache.spare_bytes), self.scheduler)
        originals = {cursor.partition: cursor for cursor in self.cursors[side]}
        for block in missing_blocks:
            original = originals[block.partition]
            cursor = self._unlimited_cursor(original, block.first_offset, block.end_offset)
            loader = BlockLoader(machine.sides[side], cache, block)
            await self._execute(loader, Merge([cursor], scale=_SCALE))
            if cursor.deleted:  # retention has deleted records of the block since it was indexed
                block.first_offset = cursor.deleted.stop  # so that loading it again does not ask for them
            self._grow_cache_if_needed(block, cache)
            if cache.memory_bytes > self.memory_limit:
                await drain(cache.evict(spare_bytes=0), self.scheduler)  # keep only the blocks that are needed now
                if cache.memory_bytes > self.memory_limit:
                    return "memory"
        cache.update_covered()
        return None

    def _grow_cache_if_needed(self, block: JoinBlock, cache: WindowedJoin) -> None:
        """Note that ``block`` has been loaded, and double the cache if it is too small.

        It is too small if more records have been reloaded than the driving side has consumed. That happens when the driving
        side's event times are far out of order.

        In the second pass of a full join, ``machine.driver`` is still the left side, which is now the cached one. The threshold
        is then constant: the number of records that the first pass consumed.
        """
        if block in self._blocks_read:
            self._records_read_again += block.end_offset - block.first_offset
            if self._records_read_again > self.machine.sides[self.machine.driver].consumed:
                cache.spare_bytes = min(2 * cache.spare_bytes, self.memory_limit)
                self._records_read_again = 0
        self._blocks_read.add(block)


def _has_passed(deadline: float) -> bool:
    return trio.current_time() >= deadline
