"""Warnings about skipped records and values, and suggestions for invalid requests."""

from __future__ import annotations

from typing import Any

import pytest

from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.spec import read_stream
from ayder.streams.spec import read_join, read_query
from tests.support.in_process import Client, running

SOURCE = {"topic": "t", "partition": 0}
SUM = {"op": "sum", "field": "amount"}
WINDOW = {"type": "tumbling", "size_ms": 60_000, "time_field": "at"}


async def answer(client: Client, *values: bytes, **body: Any) -> Any:
    for value in values:
        await client.post("/broker/topics/t/produce?partition=0", value)
    return await client.post("/broker/query", {"source": SOURCE, **body})


async def test_values_that_a_sum_cannot_use_are_counted() -> None:
    """They are counted once per record, even in several windows. Numeric strings are not skipped."""
    values = (b'{"amount":1}', b'{"amount":"2.5"}', b'{"amount":"12,50"}', b'{"amount":null}', b"{}", b'{"amount":true}', b"[]")
    hopping = {"type": "hopping", "size_ms": 86_400_000, "slide_ms": 3_600_000}
    measures = [SUM, {"op": "avg", "field": "amount"}, {"op": "max", "field": "amount"}, {"op": "p50", "field": "x"}]
    async with running() as client:
        reply = await answer(client, *values, aggregate={"measures": measures}, window=hopping, explain=True)
        assert reply["stats"]["without_number"] == {"amount": 4, "x": 6}
        assert reply["aggregates"][0]["sum_amount"] == 3.5
        assert [one["reason"] for one in reply["explain"]["without_number"] if one["field"] == "amount"] == [
            "'amount' is the string \"12,50\"", "'amount' is null", "'amount' is missing", "'amount' is true",
        ]  # fmt: skip
        (source, _, _, amount, _) = reply["warnings"]
        assert "1 record, first at offset 6 of partition 0: not an object" in source
        assert "avg, sum skipped 2 records, first at offset 2 of partition 0: 'amount' is the string" in amount


async def test_no_warnings_if_nothing_was_skipped() -> None:
    async with running() as client:
        reply = await answer(client, b'{"amount":1,"at":1000}', aggregate={"measures": [SUM]}, window=WINDOW)
        assert "warnings" not in reply and reply["stats"]["without_number"] == {"amount": 0}
        assert (await answer(client))["stats"]["without_number"] == {}


async def test_aggregating_up_to_the_default_limit_warns() -> None:
    total = {"aggregate": {"measures": [SUM]}}
    async with running() as client:
        await client.produce("t", *[b'{"amount":1}'] * 501)
        assert "only the first 200 records were aggregated" in (await answer(client, **total))["warnings"][0]
        for body in (total | {"source": SOURCE | {"limit": 200}}, total | {"source": SOURCE | {"offset": 400}}, {}):
            assert "warnings" not in await answer(client, **body)
        sides = {"left": SOURCE, "right": SOURCE | {"limit": 1}}
        join = sides | {"on": {"left_key": "amount", "right_key": "amount"}, "emit": {"max_rows": 1000}}
        assert "warnings" not in await client.post("/broker/join", join), "a join has no default limit"


async def test_filtering_on_an_absent_field_warns() -> None:
    condition = {"field": "http.metod", "op": "eq", "value": "GET"}
    async with running() as client:
        reply = await answer(client, b'{"http.method":"GET","n":1}', filter={"any": [condition]})
        assert reply["warnings"] == [
            "filter: no record matched, and the first one has no field 'http.metod'. Its fields are http.method, n"
        ]  # fmt: skip
        assert "warnings" not in await answer(client, filter={**condition, "field": "http.method", "value": "PUT"})
        assert "warnings" not in await answer(client, filter={"any": [condition, {**condition, "field": "http.method"}]})


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("field", "op", "value", "expected"),
    [
        (
            "at",
            "gt",
            "2026-03-01",
            "'at' is 1774746000000, but the filter value is the string \"2026-03-01\"; numbers and strings cannot",
        ),
        ("at", "gt", "2026-03-01", "since or before to compare times"),
        ("name", "eq", 5, 'is the string "Ann", but the filter value is 5'),
        ("zip", "prefix", "80", "'zip' is 80331, but prefix needs a string"),
        ("name", "eq", "Bob", ""),
        ("zip", "in", [1], ""),
        ("tags", "contains", "x", ""),
    ],
)
async def test_comparing_a_number_with_a_string_warns(field: str, op: str, value: Any, expected: str) -> None:
    async with running() as client:
        record = b'{"at":1774746000000,"name":"Ann","zip":80331,"tags":["a"]}'
        reply = await answer(client, record, filter={"field": field, "op": op, "value": value})
        assert reply["stats"]["matched"] == 0
        assert expected in reply["warnings"][0] if expected else "warnings" not in reply


async def test_dates_as_numbers_warn_unless_the_unit_is_set() -> None:
    async with running() as client:
        for body in ({}, {"aggregate": {"measures": [SUM]}}):
            reply = await answer(client, b'{"amount":1,"at":20260501}', window=WINDOW, **body)
            assert '"time_unit":"ymd"' in reply["warnings"][0]
        reply = await answer(client, window={**WINDOW, "time_unit": "ymd"})
        assert reply["aggregates"][0]["window"]["start_ms"] == 1_777_593_600_000
        assert "warnings" not in reply
        late = await answer(client, b'{"at":"soon"}', window={**WINDOW, "time_unit": "ymd"})
        assert late["stats"]["without_time"] == 1 and "'at' is the string \"soon\"" in late["warnings"][0]


async def test_a_dry_run_warns_of_dates_as_numbers() -> None:
    async with running() as client:
        await client.produce("t", b'{"at":20260501}')
        body = {"source": SOURCE, "window": WINDOW, "into": {"topic": "out"}}
        reply = (await client.call("PUT", "/streams/s?dry_run=1", body, ok=200)).json()
        assert '"time_unit":"ymd"' in reply["warnings"][0]
        sides = {"left": SOURCE, "right": SOURCE, "on": {"left_key": "at", "right_key": "at"}, "into": {"topic": "out"}}
        body = {**sides, "window": {"left_time_field": "at", "right_time_field": "at", "right_time_unit": "ymd"}}
        reply = (await client.call("PUT", "/streams/s?dry_run=1", body, ok=200)).json()
        assert ['"left_time_unit":"ymd"' in one for one in reply["warnings"]] == [True, False], (
            "it also explains the lack of pairs"
        )


async def test_a_join_warns_about_both_sides() -> None:
    body = {"left": SOURCE, "right": SOURCE, "on": {"left_keys": ["k", "l"], "right_keys": ["k", "k"]}, "explain": True}
    async with running() as client:
        await client.produce("t", b'{"k":1,"l":1,"at":20260501}', b'{"k":1,"at":20260501}', b'{"k":1,"l":2,"at":"x"}', b"text")
        window = {"left_time_field": "at", "right_time_field": "at", "right_time_unit": "ymd"}
        reply = await client.post("/broker/join", {**body, "window": window})
        warnings = " ".join(reply["warnings"])
        for part in (
            "on.left_key: no join key in 1 record, first at offset 1 of partition 0: 'l' is missing",
            '"left_time_unit":"ymd"',
        ):
            assert part in warnings
        assert '"right_time_unit"' not in warnings and "on.right_key" not in warnings
        assert [one["offset"] for one in reply["explain"]["left_without_key"]] == [1]
        assert [one["offset"] for one in reply["explain"]["right_without_time"]] == [2]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ((b"name,amount", b"Ann,1", b"Bob,2"), "format=csv"),
        ((b'[{"a":1}]',), "each element as a record"),
        ((b'{"a":1}\n{"a":2}',), "produce-ndjson to store each line"),
        ((b'{"a":"M\xfcller"}',), r"byte 8 (0xfc) is not UTF-8"),
    ],
)
async def test_non_object_records_are_reported_with_cause_and_remedy(values: tuple[bytes, ...], expected: str) -> None:
    async with running() as client:
        assert expected in " ".join((await answer(client, *values))["warnings"])


async def test_records_with_a_lone_surrogate_or_byte_order_mark_are_read() -> None:
    """The response is still JSON that every client can parse."""
    async with running() as client:
        values = (b'{"t":"\\ud83d!","n":1}', b'\xef\xbb\xbf{"n":2}', '{"n":3}\r\n'.encode("utf-16"))
        reply = await answer(client, *values, transform={"emit_rows": 9}, filter={"field": "n", "op": "exists"})
        assert reply["rows"] == [{"t": "\ufffd!", "n": 1}, {"n": 2}, {"n": 3}]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("read", "body", "path", "expected"),
    [
        (read_query, {"filter": [{"field": "a", "op": "gte", "value": 1}]}, "filter[0].op", "one of eq, ne, gt, ge, lt"),
        (read_query, {"filters": []}, "filters", "did you mean filter?"),
        (read_query, {"groupby": ["a"]}, "groupby", "did you mean aggregate.group_by?"),
        (read_query, {"limit": 5}, "limit", "did you mean source.limit?"),
        (
            read_query,
            {"aggregate": {"measures": [{"op": "sum", "fild": "a"}]}},
            "aggregate.measures[0].fild",
            "measures[0].field",
        ),
        (read_query, {"window": {"size_ms": 5, "time_unit": "s"}}, "window.time_field", "is required when time_unit is set"),
        (read_query, {"xyz": 1}, "xyz", "unknown field"),
        (read_join, {"on": {"left_key": "a", "right_key": "a"}, "max_rows": 5}, "max_rows", "did you mean emit.max_rows?"),
        (read_stream, {"into": {"topik": "x"}}, "into.topik", "did you mean into.topic?"),
    ],
)
def test_a_validation_error_suggests_a_correction(read: Any, body: Any, path: str, expected: str) -> None:
    sources = {"left": SOURCE, "right": SOURCE} if read is read_join else {"source": SOURCE}
    with pytest.raises(SpecRefused) as caught:
        read({**sources, **body})
    assert expected in next(one.message for one in caught.value.mistakes if one.path == path)
