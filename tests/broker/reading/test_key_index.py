"""The key index finds what a list of the batches' keys finds, and stays within its memory."""

import random
import tracemalloc
from collections import Counter

import pytest

from ayder.broker.reading import key_index
from ayder.broker.reading.key_index import UNPACKED, Block, Hashes, KeyIndex
from ayder.broker.reading.key_shares import Shares
from ayder.model.records import Record, partition_uid, topic_of
from ayder.model.runs import Run, encode_records

MANY = 10**9


def block_of(start, records=100):
    return Block.of(start, [records], [[b"%d" % number for number in range(records)]], UNPACKED, 0)


@pytest.mark.parametrize("seed", range(5))
def test_searches_in_both_directions_match_a_list_of_batches(monkeypatch, seed):
    monkeypatch.setattr(key_index, "_NEAR_RECORDS", 0)
    monkeypatch.setattr(key_index, "_MERGED_BLOCK_BYTES", 1200)
    monkeypatch.setattr(key_index, "hash", lambda key: key[0] % 2 * 0xD800 | key[0] << 16, raising=False)  # with a surrogate
    draw = random.Random(seed)
    batches = [draw.sample([b"a", b"b", b"c"], draw.randrange(3)) for _ in range(60)]  # of three records each
    starts = draw.sample(range(0, 60, 4), 13)  # which leaves two gaps
    index = KeyIndex(lambda: 0)
    for first in starts * 2:
        index.add(1, Block.of(3 * first, [3] * 4, batches[first : first + 4], UNPACKED, 0))
    covered = [offset // 12 * 4 in starts for offset in range(181)]

    for _ in range(50):
        key = draw.choice([b"a", b"b", b"c"])
        start, stop = sorted(draw.sample(range(180), 2))
        ranges, reached = index.search(1, range(start, stop), Hashes.of([key]), MANY, MANY)
        assert reached == min(stop, covered.index(False, start))
        assert [offset for found in ranges for offset in found] == [n for n in range(start, reached) if key in batches[n // 3]]

        window = index.look_back(1, stop, Hashes.of([key]), 1, MANY)
        ends_search = (n for n in reversed(range(stop)) if not covered[n] or (key in batches[n // 3] and n % 3 == 0))
        last = next(ends_search, -1)
        assert window.start == last + (last < 0 or not covered[last])
        assert list(window) == [n for n in range(window.start, stop) if key in batches[n // 3]]


class Readers:
    """An index with room for about 400 blocks, and reads that pass over whole topics."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(key_index, "MAX_BYTES", 400 * block_of(0).size_bytes)
        monkeypatch.setattr(key_index, "_MERGED_BLOCK_BYTES", 0)
        monkeypatch.setattr(key_index, "_PARTITION_OVERHEAD_BYTES", 0)
        self.now = 0
        self.index = KeyIndex(lambda: self.now)

    def is_indexed(self, uid, block):
        return self.index.search(uid, range(100 * block, 100 * block + 1), Hashes.of([b""]), 1, 1).reached > 100 * block

    def read(self, topic, partitions, blocks):
        """Read a topic that has this many blocks in each partition, and return how many were not indexed before."""
        missing = 0
        for uid in [partition_uid(topic, number) for number in range(partitions)]:
            for block in range(blocks):
                if not self.is_indexed(uid, block):
                    missing += 1
                    if self.index.make_space(uid, 100 * block):
                        self.index.add(uid, block_of(100 * block, records=100))
        assert self.index.size_bytes <= key_index.MAX_BYTES
        return missing

    def blocks_by(self, owner_of):
        counts = Counter()
        for uid, partition in self.index._partitions.items():
            counts[owner_of(uid)] += len(partition.blocks)
        return counts


@pytest.mark.parametrize(("large", "small"), [((1, 500), (8, 10)), ((8, 60), (1, 80)), ((250, 2), (1, 80)), ((450, 1), (80, 1))])
def test_a_small_topic_stays_indexed_beside_one_that_outgrows_the_index(monkeypatch, large, small):
    readers = Readers(monkeypatch)
    readers.read(1, *large)
    readers.read(2, *small)
    readers.read(1, *large)
    assert readers.read(2, *small) == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_large_topics_settle_on_similar_shares(monkeypatch, seed):
    draw = random.Random(seed)
    readers = Readers(monkeypatch)
    shapes = [(topic, partitions, 480 // partitions) for topic, partitions in enumerate(draw.choices([1, 8, 60, 480], k=3))]
    for shape in shapes + draw.sample(shapes, 3):
        readers.read(*shape)
    shares = readers.blocks_by(topic_of)
    assert 2 * min(shares[topic] for topic in range(3)) + 4 >= max(shares.values())
    for shape in shapes:  # no read evicts what the next one needs
        assert readers.read(*shape) <= 480 - shares[shape[0]] + 20


def test_each_partition_of_a_growing_topic_keeps_its_newest_records(monkeypatch):
    readers = Readers(monkeypatch)
    for blocks in (120, 130):
        readers.read(1, 4, blocks)
        assert all(readers.is_indexed(partition_uid(1, number), blocks - back) for number in range(4) for back in range(1, 40))


def test_idle_partitions_are_evicted_first(monkeypatch):
    readers = Readers(monkeypatch)
    readers.read(1, 1, 20)
    readers.now = 600
    readers.read(2, 1, 380)
    assert readers.blocks_by(topic_of) == {2: 380}
    assert not readers.index.is_outgrown


def test_a_full_index_is_logged_once_until_it_has_had_room_again(monkeypatch, caplog):
    readers = Readers(monkeypatch)
    for times in (1, 2):
        readers.read(1, 1, 450)
        readers.read(1, 1, 460)
        assert caplog.text.count("the key index is full") == times
        readers.index.forget_all(readers.index.uids())
        assert (readers.index.size_bytes, readers.index.is_outgrown) == (0, False)


def test_a_large_user_has_more_than_half_of_what_the_largest_has():
    draw = random.Random(0)
    shares = Shares()
    sizes = Counter()
    for _ in range(500):
        user = draw.randrange(6)
        change = draw.choice([0, draw.randrange(2 ** draw.randrange(12))]) - sizes[user]
        shares.add(user, change)
        sizes[user] += change
        assert bool(shares) == any(sizes.values())
        if shares:
            assert 2 * shares.size_of(shares.large_user()) > max(sizes.values())


def test_blocks_are_dropped_once_all_their_records_are_deleted():
    index = KeyIndex(lambda: 0)
    index.add(1, block_of(0))
    index.trim(1, 99)
    assert index.size_bytes
    index.trim(1, 100)
    assert (index.size_bytes, index.uids()) == (0, [])


@pytest.mark.parametrize(("partitions", "batches", "records"), [(100, 1, 1), (1, 1000, 1), (1, 20, 400)])
@pytest.mark.parametrize("uid_step", [1, partition_uid(1, 0)])
def test_the_reported_size_covers_the_memory(partitions, batches, records, uid_step):
    block_of(0)  # the first block of a process imports a codec
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        index = KeyIndex(lambda: 0.5)
        for uid in range(partitions):
            for batch in range(batches):
                index.add(1000 + uid * uid_step, block_of(1000 + batch * records, records=records))
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before <= index.size_bytes + 5000


@pytest.mark.parametrize("seed", range(5))
def test_a_key_is_found_in_a_run_only_where_it_is_the_whole_key(seed):
    draw = random.Random(seed)
    keys = [draw.choice([b"a", b"aa", b"ab", b"ba", b"", b"aba"]) if draw.random() < 0.1 else b"x" for _ in range(200)]
    run = Run(encode_records(1, 0, [Record(b"aab", key, (("a", b"aa"),)) for key in keys]))
    for wanted in (b"a", b"aa", b"ab", b"ax", b"x", b"xx"):
        first, last = sorted(draw.sample(range(201), 2))
        assert run.keys(first, last) == keys[first:last]
        assert run.indexes_of_key(wanted, first, last) == [index for index in range(first, last) if keys[index] == wanted]
