"""Aggregates cover a whole topic and are sorted on the node, or say which limit stopped them."""

from __future__ import annotations

from decimal import Decimal
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from ayder.http.handlers.streams import queries
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams import scheduler
from ayder.streams.aggregation import ordering
from ayder.streams.aggregation.grouping import Group
from ayder.streams.machine import ERASED, Batch
from ayder.streams.queries import query_machine
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import MAX_SCAN_MS, read_query
from tests.streams.runs import rows_of
from tests.streams.stream_requests import produce, put, records, until_read
from tests.support.in_process import Client, running

TOTAL = {"measures": [{"op": "sum", "field": "n", "as": "total"}]}


async def load(client: Client, count: int = 1500) -> None:
    await client.post("/broker/topics", {"name": "t", "partitions": 3})
    for partition in range(3):
        await produce(client, "t", *({"user": f"u{n}", "n": n} for n in range(partition, count, 3)), partition=partition)


async def ask(client: Client, aggregate: Any = TOTAL, source: Any = None, *, ok: int = 200, **more: Any) -> Any:
    return await client.post("/broker/query", {"source": {"topic": "t", **(source or {})}, "aggregate": aggregate, **more}, ok=ok)


@pytest.mark.sampled
@pytest.mark.parametrize("is_long", [False, True])
async def test_the_top_groups_of_a_whole_topic(monkeypatch: pytest.MonkeyPatch, *, is_long: bool) -> None:
    if is_long:
        monkeypatch.setattr(queries, "MAX_RECORDS", 10)
    top = {**TOTAL, "group_by": ["user"], "order_by": [{"column": "total", "descending": True}], "limit": 2}
    async with running() as client:
        await load(client)
        found = await ask(client, top, max_bytes=1000)
        assert [(one["group"]["user"], one["total"]) for one in found["aggregates"]] == [("u1499", 1499), ("u1498", 1498)]
        assert (found["truncated"], found["stats"]["scanned"], found["stats"]["groups"]) == (False, 1500, 1500)
        assert found["source"]["next_offsets"] == {"0": 500, "1": 500, "2": 500}
        assert len((await ask(client, {"group_by": ["user"]}, {"partitions": "all"}))["aggregates"]) == 1500


async def test_other_sources_are_paged() -> None:
    async with running() as client:
        await load(client)
        for source in ({"limit": 200}, {"partition": 0}, {"partitions": [0, 1]}, {"offsets": {"0": 0}}, {"group": "g"}):
            found = await ask(client, source=source)
            assert (found["aggregates"][0]["count"], found["stopped_by"]) == (200, "limit"), source
            assert "source.limit" in found["incomplete"]
        assert (await ask(client, {}))["stats"]["scanned"] == 200, "rows are paged too"


async def test_records_produced_after_the_start_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def produce_first(*arguments: Any) -> None:
        await produce(client, "t", {"n": 1})
        await scheduler.execute(*arguments)

    monkeypatch.setattr(queries, "execute", produce_first)
    async with running() as client:
        await load(client, 30)
        found = await ask(client)
        assert (found["aggregates"][0]["count"], found["truncated"]) == (30, False)


async def test_an_incomplete_aggregate_names_the_limit_that_it_reached(monkeypatch, virtual_time) -> None:
    async def let_each_slice_take_a_millisecond():
        while True:
            await trio.lowlevel.checkpoint()
            virtual_time.jump(0.001)

    groups = {"group_by": ["user"]}
    async with running() as client:
        await load(client)
        found = {
            "max_bytes": await ask(client, groups, max_bytes=1000),
            "emit_rows": await ask(client, transform={"emit_rows": 1}),
        }
        with monkeypatch.context() as patched:
            patched.setattr(scheduler, "SLICE_S", 0)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(let_each_slice_take_a_millisecond)
                found["max_ms"] = await ask(client, window={"type": "day"}, max_ms=1)
                nursery.cancel_scope.cancel()
        monkeypatch.setattr(query_machine, "SCAN_MEMORY_BYTES", 100_000)
        found["memory"] = await ask(client, groups)
        for limit, one in found.items():
            assert (one["truncated"], one["stopped_by"]) == (True, limit)
            assert limit in one["incomplete"] and "of 1,500 records" in one["incomplete"] and "ayder sql" in one["incomplete"]


async def test_only_a_whole_topic_gets_the_long_time_limit() -> None:
    assert read_query({"source": {"topic": "t"}, "aggregate": TOTAL}).max_ms == MAX_SCAN_MS
    assert read_query({"source": {"topic": "t", "limit": 5}, "aggregate": TOTAL}).max_ms == 10_000
    assert queries.ROUTES[0].time_limit_ms > MAX_SCAN_MS, "a follower must wait at least as long"
    async with running() as client:
        await load(client, 3)
        await ask(client, max_ms=MAX_SCAN_MS)
        await ask(client, source={"limit": 5}, max_ms=60_001, ok=400)


async def test_long_scans_do_not_keep_other_queries_waiting_and_stop_when_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    started, stopped = [], []

    async def endless_scan(run: Any, *arguments: Any, is_long: bool) -> None:
        if not is_long:
            return await scan(run, *arguments, is_long=False)
        started.append(run)
        try:
            await trio.sleep_forever()
        finally:
            stopped.append(run)

    scan = queries._scan
    monkeypatch.setattr(queries, "_scan", endless_scan)
    monkeypatch.setattr(queries, "MAX_RECORDS", 10)
    async with running() as client:
        await load(client, 30)
        async with trio.open_nursery() as nursery:
            for _ in range(scheduler.MAX_RUNNING + 1):
                nursery.start_soon(ask, client)
            await trio.testing.wait_all_tasks_blocked()
            assert (await ask(client, source={"partition": 0}))["aggregates"][0]["count"] == 10
            nursery.cancel_scope.cancel()
    assert len(started) == len(stopped) == scheduler.MAX_LONG_SCANS


async def test_invalid_orders_are_rejected() -> None:
    async with running() as client:
        await load(client, 3)
        refused = await ask(client, {**TOTAL, "order_by": [{"column": "totl"}]}, ok=400)
        assert refused["mistakes"][0]["path"] == "aggregate.order_by[0].column" and "count, total" in refused["message"]
        await ask(client, {"limit": 1}, ok=400)
        await put(client, "s", {"source": {"topic": "t"}, "aggregate": {**TOTAL, "limit": 1}, "into": {"kv": "s"}}, ok=400)


async def test_the_count_of_no_records_is_zero() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t"})
        assert (await ask(client))["aggregates"] == [{"key": "", "group": {}, "count": 0, "total": None}]
        assert (await ask(client, {"group_by": ["user"]}))["aggregates"] == []
        assert (await ask(client, window={"type": "day"}))["aggregates"] == []


async def test_misspelt_fields_are_reported() -> None:
    async with running() as client:
        await load(client, 300)
        await produce(client, "t", {"rare": 1}, partition=2)
        for op in ("min", "max", "first", "last", "distinct", "count"):
            (warning,) = (await ask(client, {"measures": [{"op": op, "field": "usr"}, {"op": op, "field": "rare"}]}))["warnings"]
            assert warning.endswith("no record has a value in usr; did you mean user?")
        (warning,) = (await ask(client, filter={"not": {"field": "usr", "op": "eq", "value": 1}}))["warnings"][:1]
        assert warning.startswith("filter: no record has a value in usr")


async def test_records_in_order_within_their_partition_are_not_late() -> None:
    window = {"size_ms": 10, "time_field": "n", "allowed_lateness_ms": 0}
    async with running() as client:
        await load(client, 300)
        found = await ask(client, window=window)
        assert (found["stats"]["late"], [one["count"] for one in found["aggregates"]]) == (0, [10] * 30)
        await trio.sleep(0.01)  # partitions are merged by timestamp
        await produce(client, "t", {"n": 5}, partition=2)
        await produce(client, "t", {"n": 301}, {"n": 5}, partition=0)
        assert (await ask(client, window=window))["stats"]["late"] == 2


async def test_a_continuous_query_compares_strings_as_text() -> None:
    body = {"source": {"topic": "t"}, "filter": {"field": "v", "op": "eq", "value": "3.10"}}
    async with running() as client:
        await produce(client, "t", {"v": "3.1"}, {"v": "3.10"})
        await put(client, "s", {**body, "into": {"topic": "out"}})
        await until_read(client, "s")
        assert await records(client, "out") == [{"v": "3.10"}]


@pytest.mark.parametrize("limit", [None, 0, 3, 40])
def test_sorting_in_runs_equals_one_stable_sort(monkeypatch: pytest.MonkeyPatch, limit: int | None) -> None:
    monkeypatch.setattr(ordering, "_RUN_ENTRIES", 8)
    ascending = [-(10**30), -1, Decimal("0.5"), "9", 10, "", "\0", "a", "a\0", "ab", "é", "\uffff", "🍎"]
    values = Random(1).choices([*ascending, None], k=100)
    for order in (ascending, ascending[::-1]):
        sorter = ordering.Sorter(limit)
        for number, value in enumerate(values):
            sorter.add([*ordering.sort_key(value, descending=order is not ascending)], Group((), (), number=number))
        expected = sorted(range(100), key=lambda at, order=order: [*order, None].index(values[at]))
        assert [group.number for group in sorter.groups()] == expected[:limit]


ODD = [
    ERASED, b"[1]", b"{", b'{"k":"a","n":1,"x":"\xff"}', b'\xef\xbb\xbf{"k":"a","n":2}',
    b'{"k":"a","n":NaN}', b'{"k":"a","n":"1,5"}',
    b'{"k":true,"n":true}', b'{"k":1.0,"n":0.10}', b'{"k":[1],"n":null}', b'{"\\u006b":"a","n":"7"}', b'{"k":"b","n":1,"n":2}',
    b'{"a.b":3}', b'{"a":{"b":4}}', b'{"k":"b","n":1,"pad":"%b"}' % (b"x" * 1000), b'{"k":"a","n":%d}' % 2**70,
]  # fmt: skip


@pytest.mark.sampled
@pytest.mark.parametrize("keys", [[], ["k"], ["a.b"], ["k", 'q"uote']])
@pytest.mark.parametrize("ops", [("sum", "avg", "count"), ("sum", "min", "first", "last", "distinct", "p50")])
def test_batches_give_the_same_result_as_single_records(keys: list[str], ops: tuple[str, ...]) -> None:
    random = Random(3)
    plain = [b'{"k":%b,"n":%d}' % (random.choice([b'"a"', b'"b"', b"1", b'"1"']), random.randrange(-9, 9)) for _ in range(300)]
    values = random.sample(plain + ODD, len(plain + ODD))
    body = {
        "filter": {"not": {"field": "n", "op": "eq", "value": 3}},
        "aggregate": {"group_by": keys, "measures": [{"op": op, "field": "n"} for op in ops]},
        "explain": True,
    }
    results = []
    for source in ({"topic": "t"}, {"topic": "t", "limit": 1000}):  # only the first is processed in batches
        run = QueryMachine(read_query({**body, "source": source}), JsonCodec(Decode()))
        for first in range(0, len(values), 4):
            assert run.feed(Batch(0, 0, first, values[first : first + 4], [first % 7] * 4)) == 4
        list(run.render_groups())
        skipped = run.decoder.omitted.examples, run.without_number["n"].examples
        results.append((rows_of(run.aggregates.all()), run.scanned, run.matched, skipped))
    assert results[0] == results[1]


@pytest.mark.slow
async def test_records_deleted_during_a_scan_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    scan = queries._scan

    async def delete_then_scan(*arguments: Any, **options: Any) -> None:
        await client.post("/broker/delete-before", {"topic": "t", "partition": 1, "before_offset": 200})
        await scan(*arguments, **options)

    async with running() as client:
        await load(client)
        assert "deleted" not in await ask(client)
        monkeypatch.setattr(queries, "_scan", delete_then_scan)
        found = await ask(client)
        assert (found["deleted"], found["stats"]["scanned"]) == (200, 1300) and "200 records" in found["warnings"][-1]
