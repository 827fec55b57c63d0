"""The key index finds what a list of the batches' keys finds, and stays within its memory."""

import random
import tracemalloc

import pytest

from ayder.broker.reading import key_index
from ayder.broker.reading.key_index import UNPACKED, Block, Hashes, KeyIndex
from ayder.model.records import Record
from ayder.model.runs import Run, encode_records

MANY = 10**9
PACKED = 1


def block_of(start, source=UNPACKED, records=100):
    return Block.of(start, [records], [[b"%d" % number for number in range(records)]], source, 0)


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


def test_a_full_index_evicts_only_idle_partitions_and_unpacked_records_for_packed_ones(monkeypatch):
    monkeypatch.setattr(key_index, "MAX_BYTES", 2 * (block_of(0).size_bytes + key_index._PARTITION_OVERHEAD_BYTES))
    now = 0
    index = KeyIndex(lambda: now)
    for uid in (1, 2, 3):
        index.add(uid, block_of(0))
    assert (index.uids(), index.has_capacity(for_packed=False), index.has_capacity(for_packed=True)) == ([1, 2], False, True)

    for uid in (3, 4, 5):
        index.add(uid, block_of(0, PACKED))
    assert (index.uids(), index.has_capacity(for_packed=True)) == ([3, 4], False)

    now = 600
    index.search(3, range(1), Hashes.of([b"a"]), 1, 1)
    assert (index.has_capacity(for_packed=False), index.uids()) == (True, [3])


def test_blocks_are_dropped_once_all_their_records_are_deleted():
    index = KeyIndex(lambda: 0)
    index.add(1, block_of(0))
    index.trim(1, 99)
    assert index.size_bytes
    index.trim(1, 100)
    assert (index.size_bytes, index.uids()) == (0, [])


@pytest.mark.parametrize(("partitions", "batches", "records"), [(100, 1, 1), (1, 1000, 1), (1, 20, 400)])
def test_the_reported_size_covers_the_memory(partitions, batches, records):
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        index = KeyIndex(lambda: 0.5)
        for uid in range(partitions):
            for batch in range(batches):
                index.add(1000 + uid, block_of(1000 + batch * records, records=records))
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
