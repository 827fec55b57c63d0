"""Remembers which stored batches have which keys, so that a read by key fetches only those batches.

The index exists only in memory, and only reads by key fill it (``key_search.py``). An *entry* says that a key's hash occurs in
one range of offsets, which is a run or a packed chunk. A partition's entries are kept in *blocks*, which cover disjoint ranges of
offsets. The offsets that no block covers are *gaps*.

The key at an offset changes only by erasure, so a block never becomes wrong. It is dropped for one of these reasons:

* A block of packed records lives as long as its segment's file. An erasure therefore costs only the blocks of the files that it
  rewrites, and these are dropped before it is reported as complete.
* A block of unpacked records has an entry for each record. It is dropped when an erasure covers its partition, and when its
  records are packed, because a chunk needs only one entry for each distinct key.
* The index is full, and a read needs space for another block.

A full index makes space with the first of these that exists:

1. All blocks of a partition that has been idle.
2. The oldest block of a large partition in a topic that has clearly more than the reader's topic.
3. The oldest block of a partition of the same topic that has clearly more than the reader's partition.
4. The oldest block of the reader's partition, if it precedes the records that are to be indexed.

Otherwise the records are not indexed. So topics share the memory about equally unless they need less, as do a topic's partitions,
and each partition keeps its newest records. Memory moves in only one direction, or each read would evict what the next one needs.

Invariants: only records whose keys were read and had another hash are skipped, so the caller must still compare the keys of the
rest. The index never exceeds ``MAX_BYTES``. Only the event loop uses it, but any thread may build a block.
"""

from __future__ import annotations

import logging
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

import attrs

from ayder.broker.reading.key_shares import Shares
from ayder.model.records import topic_of

logger = logging.getLogger("ayder.fetch")

MAX_BYTES: Final = 64 << 20
UNPACKED: Final = 0
"""The ``source`` of a block whose records were not in a packed segment."""

_IDLE_S: Final = 600
_RESERVE_SHARE: Final = 32
"""The index counts as full when less than one such share is free, so that no block is built only to be refused."""
_MERGED_BLOCK_BYTES: Final = 128 << 10
_MAX_BLOCK_SPAN: Final = 1 << 31
_BLOCK_OVERHEAD_BYTES: Final = 500
_PARTITION_OVERHEAD_BYTES: Final = 500
_TOPIC_OVERHEAD_BYTES: Final = 1000
_SEARCHED_BLOCKS: Final = 64
"""One search ends after this many blocks, which takes about a millisecond."""
_NEAR_RECORDS: Final = 4
"""Candidates that are at most this far apart form one range, because a further disk read costs more than the records between."""
_WORD_BYTES: Final = struct.calcsize("n")
_WITHOUT_SURROGATES: Final = bytes(byte - 8 if 0xD8 <= byte <= 0xDF else byte for byte in range(256))


class Hashes(NamedTuple):
    """The 24-bit hashes of some keys, as one character and one byte for each.

    ``str.find`` locates a single character about ten times as fast as ``bytes.find`` locates three bytes. That is fast enough to
    leave the hashes unsorted, and sorting would double the cost of the first read.
    """

    characters: str
    checks: bytes

    @classmethod
    def of(cls, keys: Collection[bytes]) -> Hashes:
        return cls.from_words(_hash_words(keys))

    @classmethod
    def from_words(cls, words: bytes) -> Hashes:
        checks = words[2::_WORD_BYTES]
        utf16 = bytearray(2 * len(checks))
        utf16[0::2] = words[0::_WORD_BYTES]
        utf16[1::2] = words[1::_WORD_BYTES].translate(_WITHOUT_SURROGATES)
        return cls(utf16.decode("utf-16-le"), checks)


def _hash_words(keys: Collection[bytes]) -> bytes:
    """Return a machine word for each key. Python's hash is salted for each process, so producers cannot arrange collisions."""
    return struct.pack(f"{len(keys)}n", *map(hash, keys))


@attrs.define(eq=False)
class Block:
    """The hashed keys of consecutive batches of records. Create one with ``Block.of``."""

    start: int
    end: int
    source: int
    """Identifies the file of a packed segment, or is ``UNPACKED``."""
    log_time_ms: int
    """The log time of the first record."""
    _hashes: Hashes
    _positions: array[int]
    """Where each batch's hashes begin, followed by the end of the last."""
    _offsets: array[int]
    """Where each batch begins, counted from ``start``, followed by the end of the last."""

    @classmethod
    def of(cls, start: int, counts: Sequence[int], keys: Iterable[Collection[bytes]], source: int, log_time_ms: int) -> Block:
        """Return the block for batches from offset ``start``, given the number of records and the keys of each."""
        words = list(map(_hash_words, keys))
        positions = array("I", accumulate([len(of_batch) // _WORD_BYTES for of_batch in words], initial=0))
        offsets = array("I", accumulate(counts, initial=0))
        return cls(start, start + offsets[-1], source, log_time_ms, Hashes.from_words(b"".join(words)), positions, offsets)

    @property
    def size_bytes(self) -> int:
        return _BLOCK_OVERHEAD_BYTES + 3 * len(self._hashes.checks) + 8 * len(self._offsets)

    def batches(self, wanted: Hashes, first_offset: int = 0) -> Iterator[int]:
        """Yield the numbers of the batches that have the hash ``wanted``, from the one that contains ``first_offset``."""
        characters, checks = self._hashes
        positions = self._positions
        batch = max(0, bisect_right(self._offsets, first_offset - self.start) - 1)
        at = positions[batch]
        while (at := characters.find(wanted.characters, at)) >= 0:
            if checks[at] == wanted.checks[0]:
                batch = bisect_right(positions, at, batch) - 1
                yield batch
                at = positions[batch + 1]
            else:
                at += 1

    def batches_before(self, wanted: Hashes, stop: int) -> Iterator[int]:
        """Like ``batches``, but backwards from the one that contains the offset before ``stop``."""
        characters, checks = self._hashes
        positions = self._positions
        at = positions[bisect_left(self._offsets, min(stop, self.end) - self.start)]
        while (at := characters.rfind(wanted.characters, 0, at)) >= 0:
            if checks[at] == wanted.checks[0]:
                batch = bisect_right(positions, at) - 1
                yield batch
                at = positions[batch]

    def offsets_of(self, batch: int) -> tuple[int, int]:
        """Return a batch's first offset, and the offset after its last."""
        return self.start + self._offsets[batch], self.start + self._offsets[batch + 1]

    def can_absorb(self, following: Block) -> bool:
        is_small = self.size_bytes + following.size_bytes <= _MERGED_BLOCK_BYTES and following.end - self.start < _MAX_BLOCK_SPAN
        return is_small and self.end == following.start and self.source == following.source

    def absorb(self, following: Block) -> None:
        """Append the batches of the block that starts at this one's end."""
        characters, checks = self._hashes
        self._hashes = Hashes(characters + following._hashes.characters, checks + following._hashes.checks)
        self._positions.extend(map(self._positions[-1].__add__, following._positions[1:]))
        self._offsets.extend(map(self._offsets[-1].__add__, following._offsets[1:]))
        self.end = following.end


class Candidates(NamedTuple):
    """The ranges of offsets that may have a key, and the offset up to which no others do."""

    ranges: list[range]
    reached: int


@attrs.define(eq=False)
class _PartitionIndex:
    used_at: float
    blocks: list[Block] = attrs.Factory(list)


_end = attrgetter("end")


class KeyIndex:
    """The blocks of all partitions, by uid. ``clock`` returns the time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._partitions: OrderedDict[int, _PartitionIndex] = OrderedDict()
        """The partitions that have blocks, least recently used first."""
        self._topic_shares = Shares()
        self._partition_shares: dict[int, Shares] = {}
        """By topic id."""
        self.size_bytes = 0
        self.is_outgrown = False
        """Whether reads need more than fits. It stays true until a quarter of the memory is free."""

    def uids(self) -> list[int]:
        return list(self._partitions)

    def search(self, uid: int, within: range, wanted: Hashes, max_batches: int, max_records: int) -> Candidates:
        """Return the first candidates ``within`` some offsets. The search ends at a gap, or when it has reached a limit."""
        blocks = self._use(uid)
        ranges: list[range] = []
        reached = within.start
        first_block = bisect_right(blocks, reached, key=_end)
        for block in blocks[first_block : first_block + _SEARCHED_BLOCKS]:
            if block.start > reached or reached >= within.stop:
                break
            for batch in block.batches(wanted, reached):
                start, stop = block.offsets_of(batch)
                start = max(start, within.start)
                if start >= within.stop:
                    break
                stop = min(stop, within.stop)
                max_batches -= 1
                max_records -= stop - start
                if ranges and start - ranges[-1].stop <= _NEAR_RECORDS:
                    max_records -= start - ranges[-1].stop
                    start = ranges.pop().start
                ranges.append(range(start, stop))
                if max_batches <= 0 or max_records <= 0:
                    return Candidates(ranges, stop)
            reached = min(block.end, within.stop)
        return Candidates(ranges, reached)

    def extend(self, uid: int, candidates: range, wanted: Hashes, stop: int) -> range:
        """Return a range of candidates together with those that directly follow it, up to about ``stop``."""
        batches = 1
        while candidates.stop < stop:
            following, _ = self.search(uid, range(candidates.stop, stop), wanted, batches, stop - candidates.stop)
            if not following or following[0].start - candidates.stop > _NEAR_RECORDS:
                break
            candidates = range(candidates.start, following[0].stop)
            batches *= 8
        return candidates

    def look_back(self, uid: int, stop: int, wanted: Hashes, max_batches: int, max_records: int) -> range:
        """Like ``search``, but go backwards from ``stop``.

        Return the offsets from where the search ended to the end of the last candidate, which are none if there is no candidate.
        """
        blocks = self._use(uid)
        reached = stop
        candidates_end = 0
        last_block = bisect_left(blocks, stop, key=_end)
        for block in reversed(blocks[max(0, last_block - _SEARCHED_BLOCKS) : last_block + 1]):
            if not block.start < reached <= block.end:
                break
            for batch in block.batches_before(wanted, reached):
                batch_start, batch_stop = block.offsets_of(batch)
                candidates_end = candidates_end or min(batch_stop, stop)
                max_batches -= 1
                max_records -= batch_stop - batch_start
                if max_batches <= 0 or max_records <= 0:
                    return range(batch_start, candidates_end)
            reached = block.start
        return range(reached, max(reached, candidates_end))

    def gap_at(self, uid: int, offset: int, end: int) -> range:
        """Return the gap that contains ``offset``, in a partition that ends at ``end``. No block may contain that offset."""
        blocks = self._use(uid)
        following = bisect_right(blocks, offset, key=_end)
        start = blocks[following - 1].end if following else 0
        return range(start, blocks[following].start if following < len(blocks) else end)

    def make_space(self, uid: int, offset: int) -> bool:
        """Evict blocks if the index is full, and return whether one for a partition's records at ``offset`` is likely to fit."""
        while self._is_full:
            least_used, partition = next(iter(self._partitions.items()))
            if self._clock() - partition.used_at >= _IDLE_S:
                self.forget_all([least_used])
                continue

            self._note_outgrown()
            donor = self._donor(uid, offset)
            if donor is None:
                return False
            self._release(donor, [self._partitions[donor].blocks.pop(0)])
        return True

    @property
    def _is_full(self) -> bool:
        return self.size_bytes > MAX_BYTES - MAX_BYTES // _RESERVE_SHARE

    def _note_outgrown(self) -> None:
        if not self.is_outgrown:
            self.is_outgrown = True
            logger.warning(
                "the key index is full, so reads by key in the largest topics scan their older records; "
                "add own_partition=1 where that is safe, or shorten the retention",
                extra={"limit_bytes": MAX_BYTES},
            )

    def _donor(self, uid: int, offset: int) -> int | None:
        """Return the partition that must give up its oldest block for the records at ``offset`` of partition ``uid``, if any."""
        topic_id = topic_of(uid)
        large_topic = self._topic_shares.large_user()
        donor = self._partition_shares[large_topic].large_user()
        if self._can_spare(donor, self._topic_shares.size_of(large_topic) - self._topic_shares.size_of(topic_id)):
            return donor

        if shares := self._partition_shares.get(topic_id):
            donor = shares.large_user()
            if self._can_spare(donor, shares.size_of(donor) - shares.size_of(uid)):
                return donor

        own = self._partitions.get(uid)
        return uid if own is not None and own.blocks[0].end <= offset else None

    def _can_spare(self, donor: int, lead_bytes: int) -> bool:
        """Return whether a share that is ``lead_bytes`` larger than another would stay larger if it gave that one a block."""
        return lead_bytes > 2 * self._partitions[donor].blocks[0].size_bytes

    def add(self, uid: int, block: Block) -> None:
        """Take over a block, unless it does not fit or another read has indexed some of its records."""
        blocks = self._use(uid)
        at = bisect_right(blocks, block.start, key=_end)
        overlaps = at < len(blocks) and blocks[at].start < block.end
        overhead_bytes = 0 if blocks else _PARTITION_OVERHEAD_BYTES
        if topic_of(uid) not in self._partition_shares:
            overhead_bytes += _TOPIC_OVERHEAD_BYTES
        if overlaps or self.size_bytes + overhead_bytes + block.size_bytes > MAX_BYTES:
            return

        if not blocks:
            self._partitions[uid] = _PartitionIndex(self._clock(), blocks)
            self._partition_shares.setdefault(topic_of(uid), Shares())
        self.size_bytes += overhead_bytes
        blocks.insert(at, block)
        added_bytes = block.size_bytes
        added_bytes -= _merge(blocks, at + 1)
        added_bytes -= _merge(blocks, at)
        self._count(uid, added_bytes)

    def drop(self, uid: int, is_obsolete: Callable[[Block], bool]) -> None:
        """Drop some of a partition's blocks."""
        partition = self._partitions.get(uid)
        if partition is None:
            return
        kept: list[Block] = []
        dropped: list[Block] = []
        for block in partition.blocks:
            (dropped if is_obsolete(block) else kept).append(block)
        if dropped:
            partition.blocks = kept
            self._release(uid, dropped)

    def _release(self, uid: int, removed: list[Block]) -> None:
        """Account for blocks that were removed from a partition's list."""
        self._count(uid, -sum([block.size_bytes for block in removed]))
        if not self._partitions[uid].blocks:
            del self._partitions[uid]
            self.size_bytes -= _PARTITION_OVERHEAD_BYTES
        if not self._partition_shares[topic_of(uid)]:
            del self._partition_shares[topic_of(uid)]
            self.size_bytes -= _TOPIC_OVERHEAD_BYTES
        if 4 * self.size_bytes <= 3 * MAX_BYTES:
            self.is_outgrown = False

    def _count(self, uid: int, block_bytes: int) -> None:
        self.size_bytes += block_bytes
        self._topic_shares.add(topic_of(uid), block_bytes)
        self._partition_shares[topic_of(uid)].add(uid, block_bytes)

    def trim(self, uid: int, log_start: int) -> None:
        """Drop the blocks whose records have all been deleted."""
        partition = self._partitions.get(uid)
        if partition is not None and partition.blocks[0].end <= log_start:
            self.drop(uid, lambda block: block.end <= log_start)

    def forget_unpacked(self, uids: Collection[int]) -> None:
        for uid in uids:
            self.drop(uid, lambda block: block.source == UNPACKED)

    def forget_all(self, uids: Collection[int]) -> None:
        for uid in uids:
            self.drop(uid, lambda _: True)

    def _use(self, uid: int) -> list[Block]:
        """Return a partition's blocks, and note that it is not idle."""
        partition = self._partitions.get(uid)
        if partition is None:
            return []
        partition.used_at = self._clock()
        self._partitions.move_to_end(uid)
        return partition.blocks


def _merge(blocks: list[Block], at: int) -> int:
    """Join ``blocks[at]`` with its predecessor if possible, and return the bytes that this saves."""
    if not (0 < at < len(blocks) and blocks[at - 1].can_absorb(blocks[at])):
        return 0
    before = blocks[at - 1]
    separate_bytes = before.size_bytes + blocks[at].size_bytes
    before.absorb(blocks.pop(at))
    return separate_bytes - before.size_bytes
