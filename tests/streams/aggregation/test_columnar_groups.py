"""An aggregate over a whole topic gives exactly the response that the record-by-record operator gives."""

from __future__ import annotations

import gc
import json
from random import Random
from typing import Any

import pytest

from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams.aggregation.columnar_groups import ColumnarGroups
from ayder.streams.machine import Batch
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import Aggregate, read_query

OPS = ("count", "sum", "avg", "min", "max")
MEASURES = [{"op": "count", "as": "records"}, *({"op": op, "field": "n", "as": f"{op}_n"} for op in OPS)]
KEYS = [b"1", b"1.0", b'"1"', b"true", b"null", b"[]", *(b'"k%d"' % at for at in range(20))]
SMALL = [b"%d" % n for n in range(-3, 4)]


def responses(aggregate: Any, values: list[bytes]) -> list[Any]:
    found = []
    for source in ({"topic": "t"}, {"topic": "t", "limit": 1000}):  # only the first uses columns
        run = QueryMachine(read_query({"source": source, "aggregate": aggregate}), JsonCodec(Decode()))
        for first in range(0, len(values), 8):
            batch = values[first : first + 8]
            assert run.feed(Batch(0, 0, first, batch, [0] * len(batch))) == len(batch)
        list(run.render_groups())
        found.append((b"".join(run.aggregates.all()), run.groups, run.without_number["n"].count))
        list(run.release())
    return found


def drawn_records(random: Random, keys: list[bytes], numbers: list[bytes], count: int = 64) -> list[bytes]:
    return [b'{"k":%b,"n":%b}' % (random.choice(keys), random.choice(numbers)) for _ in range(count)]


@pytest.mark.sampled
@pytest.mark.parametrize("group_by", [[], ["k"], ["k", "n"]])
@pytest.mark.parametrize(
    "later",
    [
        [b"null"],
        [b"3.0", b"-3.0", b'"3"', b"0.5"],
        [b'"text"', b"true", b"{}"],
        [b"%d" % 2**62],
        [b"%d" % n for n in (2**63 - 1, 1 - 2**63)],
        [b"%d" % n for n in (2**63, -(2**63))],
    ],
)
def test_other_values_can_follow_small_integers(group_by: list[str], later: list[bytes]) -> None:
    random = Random(1)
    values = drawn_records(random, KEYS[:9], [*SMALL, b"null"])
    values += [b'{"k":"no value"}', *drawn_records(random, KEYS[3:14], later), *drawn_records(random, KEYS[6:], SMALL)]
    in_columns, one_by_one = responses({"group_by": group_by, "measures": MEASURES}, values)
    assert in_columns == one_by_one


@pytest.mark.sampled
@pytest.mark.parametrize("column", ["count", "k", "sum_n", "avg_n", "max_n"])
@pytest.mark.parametrize("descending", [False, True])
def test_the_top_groups_include_ties_and_nulls(column: str, *, descending: bool) -> None:
    values = drawn_records(Random(2), KEYS, [*SMALL, b"null", b"null", b"null"], 50)
    for limit in (1, 3, 22):
        order_by = [{"column": column, "descending": descending}, {"column": "min_n"}]
        in_columns, one_by_one = responses(
            {"group_by": ["k"], "measures": MEASURES, "order_by": order_by, "limit": limit}, values
        )
        assert in_columns == one_by_one


def test_few_objects_are_created_for_the_top_groups() -> None:
    aggregate = {"group_by": ["k"], "measures": MEASURES, "order_by": [{"column": "sum_n"}], "limit": 3}
    table = ColumnarGroups(read_query({"source": {"topic": "t"}, "aggregate": aggregate}).aggregate)
    table.add([{"k": f"k{n}", "n": n} for n in Random(3).sample(range(1000), 1000)], [0] * 1000, print, print)
    assert 3 <= len(list(filter(None, table.finish()))) < 100


def test_the_keys_are_hidden_from_the_garbage_collector_and_freed_incrementally() -> None:
    table = ColumnarGroups(Aggregate(group_by=["k"]))
    table.add([{"k": f"k{n}"} for n in range(2000)], [0] * 2000, print, print)
    assert gc.is_tracked(table._tables[None, None]) == gc.is_tracked({})  # from Python 3.14 on, every dict is tracked
    assert len(list(table.release())) > 3 and not table._tables


@pytest.mark.sampled
@pytest.mark.parametrize("window", [{"size_ms": 3_600_000}, {"size_ms": 1000}, {"type": "day", "time_zone": "Asia/Kolkata"}])
@pytest.mark.parametrize("odd_times", [(), ("2026-03-01 10:00:00", "2026-03-01T23:59:60Z", "soon", None, 1777593600)])
@pytest.mark.parametrize("op", ["sum", "first"])
def test_windows_equal_those_of_one_record_at_a_time(window: Any, odd_times: Any, op: str) -> None:
    random = Random(3)
    times = [f"2026-03-01T{n // 25 + 8:02}:00:0{n % 3}.9999996{random.choice(['Z', '+00:00'])}" for n in range(300)]
    for odd_time in odd_times:
        times[random.randrange(300)] = odd_time
    values = [json.dumps({"k": random.randrange(4), "v": n, "at": at}).encode() for n, at in enumerate(times)]
    aggregate = {"group_by": ["k"], "measures": [{"op": op, "field": "v"}]}
    results = []
    for source in ({"topic": "t"}, {"topic": "t", "partition": 0}):  # only a whole topic is processed in batches
        request = read_query({"source": source, "window": {**window, "time_field": "at"}, "aggregate": aggregate})
        run = QueryMachine(request, JsonCodec(Decode()))
        for first in range(0, 300, 10):
            assert run.feed(Batch(0, 0, first, values[first : first + 10], [0] * 10)) == 10
        list(run.render_groups())
        results.append((run.aggregates.all(), run.missing_time.examples, run.early_times))
    assert results[0] == results[1]
