"""Warnings about values that a measure skips for their type, spreadsheet dates, and joins that return no fields."""

from typing import get_args

import pytest

from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.queries.query_warnings import input_warnings
from ayder.streams.spec import MeasureOp, read_query
from tests.streams.operator_world import CODEC, batch, batch_of
from tests.streams.stream_requests import produce
from tests.support.in_process import running

PAGE = {"topic": "t", "partition": 0}
SELF_JOIN = {"left": PAGE, "right": PAGE, "on": {"left_key": "at", "right_key": "at"}}
operators = pytest.mark.parametrize("operator", ["page", "whole topic", "continuous"])


def warnings_of(operator, body, values):
    if operator == "continuous":
        request = read_stream(body | {"source": PAGE, "into": {"topic": "out"}})
        run = build_query(request, CODEC)
    else:
        request = read_query(body | {"source": PAGE if operator == "page" else {"topic": "t"}})
        run = QueryMachine(request, CODEC)
    for value in values:
        run.feed(batch([value]))
    return " ".join(input_warnings(request, run, has_all_rows=True))


@operators
@pytest.mark.parametrize("op", get_args(MeasureOp))
def test_a_measure_warns_of_exactly_the_values_that_leave_its_result_empty(op, operator):
    body = {"aggregate": {"measures": [{"op": op, "field": "n", "as": "result"}]}}
    for value in (1, 1.5, "7", "text", True, [1], {"a": 1}):
        (row,) = batch_of(read_query(body | {"source": PAGE}), [{"n": value}])
        is_skipped = row["result"] in (None, 0, [])
        assert (f"{op} skipped 1 record" in warnings_of(operator, body, [{"n": 1}, {"n": value}])) == is_skipped, value


@operators
def test_null_and_absent_values_are_not_of_a_wrong_type(operator):
    measures = [{"op": op, "field": "n"} for op in ("count", "min", "first", "list", "distinct", "approx_distinct")]
    warnings = warnings_of(operator, {"aggregate": {"measures": measures}}, [{"n": 1}, {"n": None}, {}, {"n": True}])
    assert warnings == "aggregate.measures: min skipped 1 record, first at offset 0 of partition 0: 'n' is true"


@operators
@pytest.mark.parametrize("op", ["sum", "avg", "p50", "approx_p99"])
def test_a_numeric_measure_warns_of_null_and_absent_values_only_if_there_are_no_others(op, operator):
    body = {"aggregate": {"measures": [{"op": op, "field": "n"}]}}
    empty = [{"n": None}, {}]
    assert warnings_of(operator, body, [*empty, {"n": 1}]) == ""
    assert warnings_of(operator, body, empty) == "aggregate.measures: no record has a value in n"
    assert f"{op} skipped 1 record" in warnings_of(operator, body, [*empty, {"n": "x"}])


@operators
@pytest.mark.parametrize(
    ("times", "unit", "warns"),
    [
        ([46082], None, True),
        ([46082.5, "46083", 46084, 0], None, True),
        ([46082], "ms", False),
        ([20260301], None, True),
        ([1_772_323_200], None, False),
        ([1_772_323_200], "ms", False),
        (range(0, 60_000, 5000), None, False),
    ],
)
def test_dates_as_numbers_get_the_warning_about_1970(operator, times, unit, warns):
    body = {"window": {"type": "day", "time_field": "at", "time_unit": unit}}
    assert ("early 1970" in warnings_of(operator, body, [{"at": at} for at in times])) == warns


@pytest.mark.parametrize(
    "body",
    [{"window": {"type": "day", "time_field": "at"}}, {"filter": {"field": "at", "op": "since", "value": "2026-01-01"}}],
)
def test_a_clock_in_1970_among_correct_ones_is_not_taken_for_serial_dates(body):
    warning = warnings_of("page", body, [{"at": 30_000}, {"at": 1_772_323_200_000}])
    assert "correct the clock" in warning
    assert "serial dates" not in warning


async def test_serial_dates_in_a_filter_or_a_join_get_it_too():
    since = {"filter": {"field": "at", "op": "since", "value": "2026-01-01"}}
    assert "serial dates" in warnings_of("page", since, [{"at": 46082}])
    async with running() as client:
        await produce(client, "t", {"at": 46082})
        reply = await client.post("/broker/join", SELF_JOIN | {"window": {"left_time_field": "at"}})
        assert "serial dates" in reply["warnings"][0]


async def test_a_join_that_selects_no_fields_says_how_to():
    async with running() as client:
        await produce(client, "t", {"at": 1})
        assert "emit.left_fields" in (await client.post("/broker/join", SELF_JOIN))["warnings"][0]
        for emit in ({"left_fields": []}, {"right_fields": ["at"]}):
            assert "warnings" not in await client.post("/broker/join", SELF_JOIN | {"emit": emit})
