"""Continuous queries that are older than their schema's versions: what they warn of, when they stop, and what they cost."""

import base64
import json

import pytest
import trio

from ayder.schemas import codec_cache
from ayder.schemas.confluent import header_for, zigzag
from ayder.schemas.errors import LARGE_PAYLOAD_BYTES
from ayder.streams.continuous.plan import build_machine, decode_spec, inputs_of
from ayder.streams.continuous.runner import read_round
from tests.schemas.evolving_topic import COPY, create, exported, send
from tests.schemas.orders import put as register
from tests.schemas.orders import put_while_pinned, record
from tests.streams.stream_requests import put, records, table, until_read
from tests.support.in_process import running
from tests.support.task_meter import metered

ID = {"name": "id", "type": "long"}


def avro(*fields, name="Sale"):
    return {"type": "record", "name": name, "fields": list(fields)}


def number(name, *aliases):
    return {"name": name, "type": "long", "default": 0, "aliases": aliases}


def sale(*fields):
    return json.dumps(avro(ID, *fields))


def proto(fields):
    return f'syntax = "proto3"; message Sale {{ int64 id = 1; {fields} }}'


def total(field, **aggregate):
    measures = [{"op": "sum", "field": field, "as": "total"}]
    return {"source": {"topic": "t"}, "aggregate": {"measures": measures, **aggregate}, "into": {"kv": "totals"}}


async def missing(client, name="q"):
    """Return the start of each warning about a missing field."""
    warnings = (await client.get(f"/streams/{name}")).get("warnings", [])
    return [warning.partition(",")[0] for warning in warnings if "has no field" in warning]


async def settle(client):
    """Wait until the query has read everything or failed, and return its status."""
    with trio.fail_after(20):
        while True:
            status = await client.get("/streams/q")
            if status["state"] == "failed" or not status["lag"]:
                return status
            await trio.sleep(0.02)


async def send_all(client, values):
    lines = [json.dumps({"value_b64": base64.b64encode(value).decode()}) for value in values]
    await client.post("/broker/topics/t/produce-ndjson?format=records", "\n".join(lines).encode())


# -- warnings ---------------------------------------------------------------------------------------------------------
TWO_RENAMES = [sale(number("amount")), sale(number("cents", "amount")), sale(number("net", "cents"))]
HISTORIES = {
    "renamed twice": ("avro", TWO_RENAMES, True),
    "renamed twice with both aliases": ("avro", [*TWO_RENAMES[:2], sale(number("net", "cents", "amount"))], False),
    "removed": ("avro", [*TWO_RENAMES[:2], sale()], True),
    "other field removed": ("avro", [sale(number("amount"), number("tax")), *TWO_RENAMES[:2]], False),
    "removed from a message": ("proto", [proto("int64 amount = 2;"), proto("int64 cents = 2;"), proto("")], True),
    "renamed twice in a message": ("proto", [proto(f"int64 {name} = 2;") for name in ("amount", "cents", "net")], False),
}


@pytest.mark.slow
@pytest.mark.parametrize("framing", ["none", "confluent"])
@pytest.mark.parametrize("history", HISTORIES)
async def test_a_sum_is_right_or_has_a_warning(history, framing):
    kind, versions, is_lost = HISTORIES[history]
    async with running() as client:
        await create(client, versions[0], kind, framing=framing)
        await put(client, "q", total("amount"))
        for text, amount in zip(versions, (5, 50, 500), strict=True):
            await register(client, "s", text, kind=kind, compatibility="none" if history == "renamed twice" else None)
            name = next((name for name in ("net", "cents", "amount") if name in text), None)
            await send(client, {"id": 1} if name is None else {"id": 1, name: amount})
        await until_read(client, "q")

        (row,) = (await table(client, "totals")).values()
        assert row["total"] == (55 if is_lost else 555)
        expected = ["source: version 3 of schema 's' has no field 'amount'"] if is_lost else []
        assert await missing(client) == expected
        await client.post("/streams/q/pause")
        assert await missing(client) == expected


def order(*fields):
    """A schema with these fields at the top level, in a nested record and in the items of an array."""
    nested = {"name": "payment", "type": avro(ID, *fields, name="Payment")}
    lines = {"name": "lines", "type": {"type": "array", "items": avro(ID, *fields, name="Line")}}
    return sale(*fields, nested, lines)


SIDES = {"left": {"topic": "t"}, "right": {"topic": "t"}, "window": {"size_ms": 10}, "into": {"topic": "out"}}
EVERYWHERE = ["amount", "payment.amount", "lines.*.amount"]
USES = [
    ({**COPY, "transform": {"left_fields": ["id"]}}, []),
    ({**COPY, "transform": {"left_fields": ["amount"]}}, ["amount"]),
    ({**COPY, "transform": {"left_fields": ["payment"]}}, ["payment.amount"]),
    ({**COPY, "transform": {"left_fields": ["id"]}, "filter": [{"field": "amount", "op": "gt", "value": 1}]}, ["amount"]),
    (COPY, EVERYWHERE),
    ({**COPY, "into": {"kv": "rows", "by_record_key": True, "decoded": True}}, EVERYWHERE),
    ({**COPY, "into": {"kv": "bytes", "by_record_key": True}}, []),
    (total("id"), []),
    (total("id", group_by=["amount"]), ["amount"]),
    (total("payment.amount"), ["payment.amount"]),
    (total("lines.0.amount"), ["lines.0.amount"]),
    (total("lines.amount", each="lines"), ["lines.*.amount", "lines.amount"]),
    (total("cents"), []),
    (
        {**SIDES, "on": {"left_key": "id", "right_key": "amount"}, "emit": {"left_fields": ["id"], "right_fields": ["id"]}},
        ["amount"],
    ),
    ({**SIDES, "on": {"left_key": "id", "right_key": "id"}, "emit": {"right_fields": ["id"]}}, EVERYWHERE),
]


@pytest.mark.slow
async def test_a_query_warns_of_only_the_fields_that_it_uses_or_returns():
    async with running() as client:
        await create(client, order(number("amount")))
        for index, (query, _) in enumerate(USES):
            into = {name: f"q{index}" if name in ("kv", "topic") else value for name, value in query["into"].items()}
            await put(client, f"q{index}", {**query, "into": into})
        await put_while_pinned(client, "s", order(number("cents", "amount")))
        await put_while_pinned(client, "s", order(number("net", "cents")), compatibility="none")

        for index, (query, fields) in enumerate(USES):
            named = [warning.split("'")[3] for warning in await missing(client, f"q{index}")]
            assert sorted(named) == sorted(fields), query


async def test_a_version_that_the_topic_does_not_allow_yet_gets_no_warning():
    async with running() as client:
        await create(client, sale(number("amount")), version=1)
        await put(client, "q", total("amount"))
        await register(client, "s", sale())
        assert await missing(client) == []
        for version in (2, 1):
            await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": "binary", "version": version}, ok=200)
            assert await missing(client) == ["source: version 2 of schema 's' has no field 'amount'"]


async def test_a_query_that_is_older_than_its_topics_schema_warns_of_a_single_rename():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, "q", total("amount"))
        await register(client, "s", TWO_RENAMES[0])
        await client.call("PUT", "/broker/topics/t/schema", {"name": "s"}, ok=200)
        await register(client, "s", TWO_RENAMES[1])
        assert await missing(client) == ["source: version 2 of schema 's' has no field 'amount'"]


@pytest.mark.parametrize("query", ["", "?dry_run=1"])
async def test_a_query_that_is_created_with_an_old_version_warns_at_once(query):
    async with running() as client:
        await create(client, TWO_RENAMES[0])
        await register(client, "s", sale())
        source = {"topic": "t", "decode": {"type": "avro", "schema": "s", "version": 1}}
        (warning,) = (await put(client, "q", {**total("amount"), "source": source}, query=query))["warnings"]
        assert "has no field 'amount'" in warning


# -- stops ------------------------------------------------------------------------------------------------------------
@pytest.mark.slow
@pytest.mark.parametrize("framing", ["none", "confluent"])
@pytest.mark.parametrize("kind", ["avro", "proto"])
async def test_a_query_stops_once_for_each_removed_field(kind, framing):
    def version(*names):
        if kind == "avro":
            return record(*((name, "long", 0) if name == "note" else (name, "long") for name in ("id", *names)))
        numbers = {"coupon": 2, "tax": 3, "note": 4}
        return proto(" ".join(f"optional int64 {name} = {numbers[name]};" for name in names))

    async def change(*names):
        await put_while_pinned(client, "s", version(*names), kind=kind)
        await send(client, dict.fromkeys(("id", *names), 1))
        return await settle(client)

    async with running() as client:
        await create(client, version("coupon", "tax"), kind, framing=framing)
        await put(client, "q", total("tax", group_by=["coupon"]))
        assert "no field 'coupon'" in (await change("tax"))["reason"]
        await client.post("/streams/q/resume")
        assert (await change("tax", "note"))["state"] == "running"
        assert await missing(client) == ["source: version 2 of schema 's' has no field 'coupon'"]
        assert "no field 'tax'" in (await change("note"))["reason"]


# -- many versions ----------------------------------------------------------------------------------------------------
async def register_many(client, count):
    """Add versions that rename ``amount`` in the end, and return a framed value of each, with the amount 1."""
    values = []
    for index in range(count):
        amount = number("cents", "amount") if index == count - 1 else number("amount")
        registered = await register(client, "s", sale(amount, number(f"extra{index}")), compatibility="none")
        values.append(header_for(registered["id"]) + zigzag(index) + zigzag(1) + zigzag(0))
    return values


@pytest.mark.slow
async def test_more_versions_than_the_cache_holds_are_all_resolved(monkeypatch):
    monkeypatch.setattr(codec_cache, "_MIN_CHARACTERS", codec_cache._MAX_CHARACTERS // 3)
    async with running() as client:
        await create(client, TWO_RENAMES[0], framing="confluent")
        await put(client, "old", {**COPY, "transform": {"left_fields": ["id", "amount"]}})
        values = await register_many(client, 5)
        await send_all(client, values * 2)
        await until_read(client, "old")
        assert await records(client, "out") == [{"id": index, "amount": 1} for index in range(5)] * 2
        assert [row["cents"] for row in await exported(client)] == [1] * 10
        assert (await client.post("/broker/query", {"query": "t select sum(cents)"}))["aggregates"][0]["sum_cents"] == 10


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["binary", "json"])
@pytest.mark.parametrize("kind", ["avro", "proto"])
async def test_interleaved_versions_may_have_large_values(kind, encoding):
    def version(extra):
        if kind == "avro":
            return record(("id", "long"), ("text", "string"), (extra, "long", 0))
        return proto(f"string text = 2; int64 {extra} = {ord(extra)};")

    rows = []
    values = []
    async with running() as client:
        await create(client, version("a"), kind, encoding=encoding, framing="confluent")
        await put(client, "q", {**COPY, "transform": {"left_fields": ["id", "text"]}})
        for extra, length in zip("abcd", (1, 1, LARGE_PAYLOAD_BYTES + 1, 1), strict=True):
            await register(client, "s", version(extra), kind=kind, compatibility="none")
            rows.append({"id": len(rows) + 1, "text": extra * length})
            values.append(await send(client, rows[-1]))
        await send_all(client, values * 3)
        await until_read(client, "q")
        assert await records(client, "out") == rows * 4


async def calls_to_read_everything(client, name):
    """Count the function calls, in Python and C, with which a query's operator reads its topic once it has its codecs."""
    state = client.node.broker.state
    streams = client.node.streams
    spec = decode_spec(state.streams.by_name[name].spec)
    machine = await build_machine(spec, streams.schemas, reason="")
    for is_counted in (False, True):
        inputs = inputs_of(state, spec)
        with metered(calls=is_counted, c_calls=True) as work:
            assert await read_round(machine, streams.fetcher, inputs, streams.now_ms, records=10_000, seconds=10_000)
    return work.calls


@pytest.mark.slow
async def test_an_old_query_on_interleaved_versions_costs_little_more_than_a_new_one(monkeypatch):
    monkeypatch.setattr("ayder.streams.scheduler.SLICE_S", 10_000)  # so that real time does not decide the count
    async with running() as client:
        await create(client, TWO_RENAMES[0], framing="confluent")
        await put(client, "old", total("id"))
        values = await register_many(client, 12)
        await put(client, "new", {**total("id"), "into": {"kv": "other"}})
        for name in ("old", "new"):
            await client.post(f"/streams/{name}/pause")
        await send_all(client, values * 50)
        assert await calls_to_read_everything(client, "old") <= 1.5 * await calls_to_read_everything(client, "new")
