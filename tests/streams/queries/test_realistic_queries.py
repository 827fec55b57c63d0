"""Realistic queries from a shop, a support desk and a sensor network, checked against plain Python."""

from __future__ import annotations

import datetime
import json
from collections import Counter, defaultdict
from decimal import Decimal
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.support.in_process import Client, running

BERLIN = ZoneInfo("Europe/Berlin")
SOURCE = {"topic": "t", "partition": 0, "limit": 1000}


async def load(client: Client, records: list[dict[str, Any]], topic: str = "t") -> None:
    await client.produce(topic, *(json.dumps(one, ensure_ascii=False).encode() for one in records))


async def found(client: Client, condition: dict[str, Any]) -> list[Any]:
    """Return the field ``n`` of each matching record."""
    answer = await client.post("/broker/query", {"source": SOURCE, "filter": condition, "transform": {"emit_rows": 100}})
    return [one["n"] for one in answer["rows"]]


def sales() -> list[dict[str, Any]]:
    """Records around a daylight saving change, with times in every supported format."""
    random, first = Random(20260329), datetime.datetime(2026, 3, 27, tzinfo=datetime.UTC)
    records = []
    for number in range(200):
        at = first + datetime.timedelta(minutes=random.randrange(5 * 24 * 60))
        local = at.astimezone(BERLIN)
        spelled = (at.isoformat(), local.isoformat(), int(at.timestamp() * 1000), local.replace(tzinfo=None).isoformat(" "))
        items = [{"sku": random.choice(("Tee", "Käse", "🍎")), "qty": random.randrange(5)} for _ in range(random.randrange(4))]
        records.append({"n": number, "at": spelled[number % 4], "day": local.date().isoformat(), "items": items})
    return records


async def test_sales_per_day() -> None:
    records, expected = sales(), defaultdict[str, int](int)
    for one in records:
        expected[one["day"]] += one["n"]
    window = {"type": "day", "time_zone": "Europe/Berlin", "time_field": "at"}
    body = {"source": SOURCE, "window": window, "aggregate": {"measures": [{"op": "sum", "field": "n", "as": "sum"}]}}
    async with running() as client:
        await load(client, records)
        groups = (await client.post("/broker/query", body))["aggregates"]
        days = {
            datetime.datetime.fromtimestamp(one["window"]["start_ms"] / 1000, BERLIN).isoformat(): one["sum"] for one in groups
        }
        assert {day[:10]: total for day, total in days.items()} == expected
        assert all("T00:00:00+" in day for day in days)
        patient = body | {"window": window | {"allowed_lateness_ms": 5 * 24 * 3_600_000}, "into": {"kv": "days"}}
        table = (await client.call("PUT", "/streams/s?dry_run=1", patient, ok=200)).json()["table"]
        assert {row["value"]["window"]["start_ms"]: row["value"]["sum"] for row in table} == {
            one["window"]["start_ms"]: one["sum"] for one in groups
        }


async def test_quantity_sold_per_product() -> None:
    records, expected = sales(), Counter[str]()
    for one in records:
        for item in one["items"]:
            expected[item["sku"]] += item["qty"]
    measures = [{"op": "sum", "field": "items.qty", "as": "sum"}]
    body = {"source": SOURCE, "aggregate": {"each": "items", "group_by": ["items.sku"], "measures": measures}}
    async with running() as client:
        await load(client, records)
        groups = (await client.post("/broker/query", body))["aggregates"]
        assert {one["group"]["items.sku"]: one["sum"] for one in groups} == expected
        trial = (await client.call("PUT", "/streams/s?dry_run=1", body | {"into": {"kv": "products"}}, ok=200)).json()
        assert {row["value"]["group"]["items.sku"]: row["value"]["sum"] for row in trial["table"]} == expected


async def test_orders_containing_a_product() -> None:
    records = sales()
    async with running() as client:
        await load(client, records[:50])
        expected = [one["n"] for one in records[:50] if any(item["sku"] == "Käse" for item in one["items"])]
        assert await found(client, {"field": "items.*.sku", "op": "contains", "value": "Käse"}) == expected
        body = {"source": SOURCE, "filter": {"field": "items.sku", "op": "eq", "value": "Käse"}}
        assert "'items.*.sku'" in (await client.post("/broker/query", body))["warnings"][0]


async def test_records_with_too_many_elements_are_skipped_and_reported() -> None:
    body = {"source": SOURCE, "aggregate": {"each": "items", "group_by": ["items"]}}
    async with running() as client:
        await load(client, [{"items": [1] * 1001}, {"items": [1] * 1000}, {"items": 1}, {"items": None}, {}])
        answer = await client.post("/broker/query", body)
        assert [one["count"] for one in answer["aggregates"]] == [1001]
        assert "has 1001 elements" in answer["warnings"][0]
        hopping = body | {"window": {"type": "hopping", "size_ms": 100, "slide_ms": 1}}
        assert "at most 20 in this query" in (await client.post("/broker/query", hopping))["warnings"][0]
        refused = await client.post("/broker/query", {"source": SOURCE, "aggregate": {"each": "items"}}, ok=400)
        assert refused["mistakes"][0]["path"] == "aggregate.group_by"


async def test_filtering_by_time() -> None:
    times = [
        "2026-03-01T10:00:00Z",
        "2026-03-01T10:30:00+01:00",
        "2026-03-01T11:30:00+01:00",
        1772361000000,
        "2026-03-01 10:45",
        "?",
        None,
    ]
    async with running() as client:
        await load(client, [{"n": number, "at": at} for number, at in enumerate(times)])
        assert await found(client, {"field": "at", "op": "since", "value": "2026-03-01T10:15:00Z"}) == [2, 3, 4]
        assert await found(client, {"field": "at", "op": "before", "value": "2026-03-01T11:15:00+01:00"}) == [0, 1]
        await load(client, [{"n": 0, "s": 1772361000}], "seconds")
        source, condition = {"topic": "seconds", "partition": 0}, {"field": "s", "op": "since", "value": "2026-03-01"}
        body = await client.post("/broker/query", {"source": source, "filter": condition})
        assert body["stats"]["matched"] == 1 and "warnings" not in body
        body = await client.post("/broker/query", {"source": source, "filter": condition | {"time_unit": "s"}})
        assert body["stats"]["matched"] == 1 and "warnings" not in body
        for value, matched in ((1772361000, 1), (1772361001, 0)):
            since = condition | {"time_unit": "s", "value": value}
            assert (await client.post("/broker/query", {"source": source, "filter": since}))["stats"]["matched"] == matched


async def test_filters_and_day_windows_use_the_same_time_zone() -> None:
    """Otherwise the first day would lack its first two hours."""
    times = ["2026-06-30 23:59", "2026-07-01 00:00", "2026-06-30T22:01Z", "2026-07-01 23:00"]
    body = {
        "source": SOURCE,
        "filter": {"field": "at", "op": "since", "value": "2026-07-01"},
        "window": {"type": "day", "time_zone": "Europe/Berlin", "time_field": "at"},
    }
    async with running() as client:
        await load(client, [{"at": at} for at in times])
        assert [one["count"] for one in (await client.post("/broker/query", body))["aggregates"]] == [3]
        trial = (await client.call("PUT", "/streams/s?dry_run=1", body | {"into": {"kv": "days"}}, ok=200)).json()
        assert [row["value"]["count"] for row in trial["table"]] == [3]


@pytest.mark.slow
async def test_local_times_are_joined_with_zoned_times() -> None:
    window = {"size_ms": 1000, "left_time_field": "at", "right_time_field": "at", "time_zone": "Europe/Berlin"}
    body = {"left": SOURCE, "right": SOURCE | {"topic": "u"}, "on": {"left_key": "n", "right_key": "n"}, "window": window}
    async with running() as client:
        await load(client, [{"n": 1, "at": "2026-07-01 10:00"}])
        await load(client, [{"n": 1, "at": "2026-07-01T08:00:00Z"}], "u")
        assert (await client.post("/broker/join", body))["stats"]["rows"] == 1
        trial = (await client.call("PUT", "/streams/s?dry_run=1", body | {"into": {"kv": "pairs"}}, ok=200)).json()
        assert len(trial["table"]) == 1
        for wrong in ({"time_zone": "Berlin"}, {"left_time_field": None, "right_time_field": None}):
            refused = await client.post("/broker/join", body | {"window": window | wrong}, ok=400)
            assert [one["path"] for one in refused["mistakes"]] == ["window.time_zone"]


async def test_tickets_without_an_address() -> None:
    async with running() as client:
        await load(client, [{"n": 0, "mail": None}, {"n": 1}, {"n": 2, "mail": "a@example.com"}, {"n": 3, "mail": ""}])
        assert await found(client, {"field": "mail", "op": "missing"}) == [0, 1]
        assert await found(client, {"field": "mail", "op": "missing", "value": False}) == [2, 3]
        body = await client.post("/broker/query", {"source": SOURCE, "filter": {"field": "mail", "op": "eq", "value": None}})
        assert '"op":"missing"' in body["warnings"][0]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("condition", "path"),
    [
        ({"field": "at", "op": "since", "value": "yesterday"}, "filter.value"),
        ({"field": "at", "op": "before", "value": None}, "filter.value"),
        ({"field": "at", "op": "eq", "value": 1, "time_unit": "s"}, "filter.time_unit"),
        ({"field": "at", "op": "missing", "value": 1}, "filter.value"),
    ],
)
async def test_a_meaningless_condition_is_rejected(condition: dict[str, Any], path: str) -> None:
    async with running() as client:
        refused = await client.post("/broker/query", {"source": SOURCE, "filter": condition}, ok=400)
        assert [one["path"] for one in refused["mistakes"]] == [path]


async def test_a_join_without_pairs_explains_why() -> None:
    join = {"left": SOURCE, "right": {"topic": "customers", "partition": 0}, "on": {"left_key": "customer", "right_key": "id"}}
    times = {"window": {"left_time_field": "at", "right_time_field": "since"}}
    async with running() as client:
        await load(client, [{"customer": 7, "at": "2026-03-01"}])
        await load(client, [{"id": "7", "since": "2020-01-01"}], "customers")
        assert "a number never equals a string" in (await client.post("/broker/join", join))["warnings"][0]
        await load(client, [{"id": 7, "since": "2020-01-01"}], "customers")
        assert "more than 60000 ms apart" in (await client.post("/broker/join", join | times))["warnings"][0]
        assert "warnings" not in await client.post("/broker/join", join | {"emit": {"left_fields": ["at"]}})


async def test_money_and_large_numbers_are_exact() -> None:
    amounts = [Decimal("0.10"), Decimal("0.20"), Decimal("12345678901234567.89"), Decimal(2**53 + 1)]
    async with running() as client:
        lines = [f'{{"n":{number},"amount":{amount}}}'.encode() for number, amount in enumerate(amounts)]
        await client.produce("t", *lines, b'{"n":4,"amount":"0.70"}')
        measures = [{"op": "sum", "field": "amount", "as": "sum"}]
        reply = await client.ask("POST", "/broker/query", {"source": SOURCE, "aggregate": {"measures": measures}})
        assert f'"sum":{sum(amounts) + Decimal("0.70")}'.encode() in reply.body
        assert await found(client, {"field": "amount", "op": "eq", "value": 2**53 + 1}) == [3]


async def test_a_record_containing_nan_is_counted() -> None:
    measures = [{"op": "avg", "field": "n", "as": "avg"}]
    avro = {"type": "record", "name": "R", "fields": [{"name": "n", "type": "double"}]}
    async with running() as client:
        await load(client, [{"n": 1}, {"n": float("nan")}, {"n": 3}])
        body = {"source": SOURCE, "aggregate": {"measures": measures}, "transform": {"emit_rows": 3}}
        answer = await client.post("/broker/query", body)
        assert answer["rows"] == [{"n": 1}, {"n": None}, {"n": 3}] and answer["stats"]["undecodable"] == 0
        assert answer["aggregates"][0]["count"] == 3 and answer["aggregates"][0]["avg"] == 2
        decode = {"type": "avro", "encoding": "json", "schema_text": json.dumps(avro)}
        answer = await client.post("/broker/query", body | {"source": SOURCE | {"decode": decode}})
        assert answer["rows"] == [{"n": 1}, {"n": "NaN"}, {"n": 3}] and answer["aggregates"][0]["avg"] == 2


async def test_latest_status_per_ticket() -> None:
    tickets = [("open", "10:00Z"), ("closed", "12:00Z"), ("waiting", "12:30+01:00")]
    window = {"type": "all", "time_field": "at"}
    measures = [{"op": one, "field": "status", "as": one} for one in ("first", "last")]
    body = {"source": SOURCE, "window": window, "aggregate": {"group_by": ["n"], "measures": measures}}
    async with running() as client:
        await load(client, [{"n": 1, "status": status, "at": f"2026-03-01T{at}"} for status, at in tickets])
        expected = {"key": "n=1", "group": {"n": 1}, "count": 3, "first": "open", "last": "closed"}
        assert (await client.post("/broker/query", body))["aggregates"] == [expected]
        trial = (await client.call("PUT", "/streams/s?dry_run=1", body | {"into": {"kv": "tickets"}}, ok=200)).json()
        assert [row["value"] for row in trial["table"]] == [expected]
        for changed, path in (
            ({"time_field": None}, "window.time_field"),
            ({"allowed_lateness_ms": 1}, "window.allowed_lateness_ms"),
        ):
            refused = await client.post("/broker/query", body | {"window": window | changed}, ok=400)
            assert [one["path"] for one in refused["mistakes"]] == [path]
