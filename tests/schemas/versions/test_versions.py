"""Records keep their meaning as their schema evolves. fastavro's own resolution is the reference."""

import base64
import io
import json
import random

import fastavro
import pytest

from ayder.model.commands import TopicSchema
from ayder.schemas.avro.ambiguity import misread_fields
from ayder.schemas.versions.history import SchemaHistory
from ayder.schemas.versions.subjects import Registered, SchemaContent
from tests.schemas.evolving_topic import COPY, ORDER, PRICED, SOLD, SWAPPED, check_every_path, create, exported, send
from tests.schemas.orders import put as register
from tests.schemas.orders import put_while_pinned, record
from tests.streams.stream_requests import put, records, until_read
from tests.support.in_process import running
from tests.support.waiting import until


def evolve(generator, fields, number):
    fields = [dict(field) for field in fields]
    chosen = generator.choice(fields)
    if generator.random() < 0.3 and chosen["name"] != "qty":
        fields.remove(chosen)
    elif isinstance(chosen["type"], str):
        chosen["type"] = generator.choice(["long", [chosen["type"], "null"]])
    fields.append({"name": f"f{number}", "type": "int", "default": number})
    if len(fields) > 2 and generator.random() < 0.7:  # values of equal length are the ones that parse under the wrong version
        fields.remove(next(field for field in fields if field["name"] != "qty"))
    generator.shuffle(fields)
    return fields


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 12))])
async def test_random_histories_read_the_same_on_every_path(seed):
    generator, written, stored = random.Random(seed), [], []
    schema = json.loads(record(("qty", "int"), ("a", "int", 0), ("b", "int", 0)))
    async with running(storage__pause_expiry=bool(seed % 2)) as client:  # which stops log time
        await create(client, json.dumps(schema))
        await put(client, "q", SOLD)
        for number in range(20 if seed == 2 else 5):
            schema = {**schema, "fields": evolve(generator, schema["fields"], number)}
            await put_while_pinned(client, "s", json.dumps(schema), compatibility="none")  # it may swap a field for another
            for _ in range(generator.randint(1, 4)):
                value, data = {field["name"]: generator.randrange(3) for field in schema["fields"]}, io.BytesIO()
                written.append((schema, value := {**value, "qty": len(written) + 1}))
                fastavro.schemaless_writer(data, schema, value)
                stored.append(data.getvalue())
                line = {"value_b64": base64.b64encode(stored[-1]).decode(), "timestamp_ms": generator.randrange(1, 10**12)}
                await client.post("/broker/topics/t/produce-ndjson?format=records", line)
        pairs = zip(stored, written, strict=True)
        expected = [fastavro.schemaless_reader(io.BytesIO(data), writer, schema) for data, (writer, _) in pairs]
        await check_every_path(client, stored, expected)
        await until_read(client, "q")
        assert await records(client, "out") == [{"a": 0, "b": 0, **value} for _, value in written]
        sides = {"left": {"topic": "t"}, "right": {"topic": "out"}, "on": {"left_key": "qty", "right_key": "qty"}}
        joined = await client.post("/broker/join", {**sides, "window": {"left_time_field": "qty", "right_time_field": "qty"}})
        assert sorted(int(row["key"]) for row in joined["rows"]) == [row["qty"] for row in expected]


@pytest.mark.sampled
@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_records_keep_the_version_that_their_topic_required(storage):
    async with running() as client:
        await create(client, PRICED, storage=storage, version=1)
        assert "version 1" in (await client.post("/schemas/s/check", {"type": "avro", "schema": SWAPPED}))["warnings"][0]
        assert "framing" in (await register(client, "s", SWAPPED))["warnings"][0]
        assert "warnings" not in await register(client, "other", SWAPPED)
        stored = [await send(client, ORDER)]
        for setting in ({"version": 2}, {"version": 1}, {}, {"version": 1}, {"name": "other"}):
            await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": "binary", **setting}, ok=200)
            stored.append(await send(client, ORDER))
            await check_every_path(client, stored, [ORDER] * len(stored))
        await client.post("/broker/topics/t/decode", {"values_b64": [], "positions": [[0, 0]]}, ok=400)
        await client.post("/broker/topics/t/decode", {"values_b64": [""], "positions": [[9, 0]]}, ok=404)


async def test_a_value_that_fits_its_version_is_not_tried_with_another():
    async with running() as client:
        await create(client, record(("qty", "long")))
        await put_while_pinned(client, "s", record(("other", "long")), compatibility="none")
        await send(client, {"other": 5})
        await put_while_pinned(client, "s", record(("qty", "long"), ("more", "long", 0)))
        assert await exported(client) == [{"other": 5}]


def test_undated_versions_count_as_existing_since_their_predecessor():
    history = SchemaHistory(TopicSchema("s"), (), {"s": [0, 0, 50, 0]})

    def versions(reader, log_time_ms):
        return [number for _, number in history.writers(Registered("s", reader, 1, SchemaContent("", "", None)), log_time_ms)]

    assert (versions(4, 49), versions(4, 50), versions(1, 49)) == ([2, 1], [4, 3, 2, 1], [1, 2])


@pytest.mark.parametrize(
    ("fields", "is_ambiguous"),
    [
        ([("qty", ["null", "long"]), ("cents", "long")], True),
        ([("qty", "long"), ("discount", "long", 0)], True),
        ([("qty", "long"), ("cents", "long"), ("note", "string", "")], False),
        ([("qty", "long"), ("tax", "long", 0), ("cents", "long")], False),
        ([("cents", "long")], False),
    ],
)
def test_ambiguous_versions_are_found(fields, is_ambiguous):
    assert bool(misread_fields(record(*fields), PRICED)) is is_ambiguous


RENAMED = json.dumps({**json.loads(PRICED), "fields": [{"name": "amount", "aliases": ["qty"], "type": ["null", "long"]}]})
WIDENED = {
    "avro": (record(("qty", "int")), RENAMED),
    "proto": tuple(f'syntax = "proto3"; message M {{ {field} = 1; }}' for field in ("int32 qty", "int64 amount")),
}


async def resume_once_failed(client):
    stream = client.node.broker.state.streams.by_name["q"]
    await until(lambda: stream.state == "failed")
    reason = stream.reason
    await client.post("/streams/q/resume")
    return reason


@pytest.mark.sampled
@pytest.mark.parametrize("framing", ["none", "confluent"])
@pytest.mark.parametrize("kind", ["avro", "proto"])
async def test_a_continuous_query_reads_a_newer_version(kind, framing):
    async with running() as client:
        await create(client, WIDENED[kind][0], kind, framing=framing)
        await put(client, "q", SOLD)
        await send(client, {"qty": 1})
        await put_while_pinned(client, "s", WIDENED[kind][1], kind=kind)
        await send(client, {"amount": 1 << 40})
        assert (await until_read(client, "q"))["undecodable"] == 0
        assert await records(client, "out") == [{"qty": 1}, {"qty": 1 << 40}]


@pytest.mark.parametrize("encoding", ["binary", "json"])
async def test_a_continuous_query_stops_at_a_version_without_a_field_that_it_needs(encoding):
    async with running() as client:
        await create(client, PRICED, encoding=encoding)
        await put(client, "q", SOLD)
        await send(client, ORDER)
        await register(client, "s", record(("cents", "long")))
        await send(client, {"cents": 5})
        assert "no field 'qty'" in await resume_once_failed(client)
        assert (await until_read(client, "q"))["records_in"] == 2 and await records(client, "out") == [ORDER]


async def test_a_continuous_query_copies_to_a_topic_with_the_same_schema():
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    value = {"price": 12.5, "at": "2026-03-01T10:00:00.000Z", "blob": "/wA="}
    async with running() as client:
        await create(
            client, record(("price", decimal), ("at", {"type": "long", "logicalType": "timestamp-millis"}), ("blob", "bytes"))
        )
        await client.post("/broker/topics", {"name": "out", "schema": {"name": "s"}})
        await send(client, value)
        await put(client, "q", COPY, query="?dry_run=1")
        await put(client, "q", COPY)
        await until_read(client, "q")
        assert await exported(client, "out") == [value]


async def test_an_export_keeps_numbers_that_json_lacks():
    async with running() as client:
        await create(client, record(("a", "double"), ("b", {"type": "array", "items": ["null", "float"]})))
        await send(client, value := {"a": "NaN", "b": [None, "-Infinity"]})
        assert await exported(client) == [value]


async def test_a_registration_delays_no_job_while_log_time_is_paused():
    async with running(storage__pause_expiry=True) as client:
        await create(client, PRICED)
        await send(client, ORDER)
        for _ in range(2):
            (job,) = (await client.post("/broker/queue/t/workers/receive"))["messages"]
            await client.post("/broker/queue/t/workers/release", {"receipts": [job["receipt"]]})


def enum(*symbols):
    return {"type": "enum", "name": "E", "symbols": symbols, "default": "X"}


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        (["int64 a = 1;", "int32 a = 1;"], "M.a: in a value of version 1, 9223372036854775807 is read as -1"),
        (["int32 a = 1;", "uint64 a = 1;"], "-1 is read as 18446744073709551615"),
        (["int32 a = 1;", "int32 b = 1; int32 a = 2;"], "2147483647 is read as 0"),
        (["int32 a = 1;", "optional int32 a = 1;"], "0 is read as null"),
        (["bool a = 1;", "int32 a = 1;"], "False is read as 0"),
        (["bool a = 1; bool b = 2;", "oneof o { bool a = 1; } bool b = 2;"], "False is read as null"),
        (["M a = 1; M b = 2;", "oneof o { M a = 1; M b = 2; }"], "{} is read as null"),
        (["enum E { X = 0; Y = 1; Z = 2; } E a = 1;", "enum E { X = 0; Z = 2; } E a = 1;"], "'Y' is read as 1"),
        (["enum E { X = 0; } E a = 1;", "enum E { X = 0; Y = 1; } E a = 1;"], None),
        (["map<string, int64> a = 1;", "map<string, int32> a = 1;"], "is read as -1"),
        (["map<bool, M> a = 1; repeated M c = 3;", "map<bool, M> b = 1; repeated M c = 3; bytes d = 4;"], None),
        (["repeated int64 a = 1;", "", "repeated int32 a = 1;"], "is read as [-1]"),
        ([{"name": "old"}, {"default": 1}, {"default": 2}], "in a value of version 1, 1 is read as 2"),
        ([{"type": "string"}, {"type": "bytes"}], "is read as 'w6k='"),
        ([{"type": "float"}, {"type": "double"}], "19.99 is read as 19.98999"),
        ([{"type": ["null", {"type": "map", "values": enum(*symbols)}]} for symbols in ("XYZ", "ZX")], "'Y' is read as 'X'"),
        (["int32 a = 1;", "", "int32 b = 1;"], "number 1 belonged to the removed field 'a'"),
        (["int32 a = 1;", "int64 b = 1;", "", "int64 b = 1; bool c = 2;"], None),
        ([{}, {"type": "float"}], "2147483647 is read as"),
        ([{"type": enum("X", "Y")}, {"type": enum("X")}], "'Y' is read as 'X'"),
        ([{}, {"name": "b", "aliases": ["a"]}, {"name": "c", "aliases": ["a", "b"], "type": ["null", "long"]}], None),
    ],
)
@pytest.mark.slow
async def test_an_accepted_version_that_changes_stored_values_gets_a_warning(versions, expected):
    warnings = []
    async with running() as client:
        for version in versions:
            if isinstance(version, str):
                text = f'syntax = "proto3"; message M {{ {version} }}'
                response = await register(client, "s", text, kind="proto", compatibility="none")
            else:
                schema = {"type": "record", "name": "R", "fields": [{"name": "a", "type": "int", **version}]}
                response = await register(client, "s", json.dumps(schema), compatibility="none")
            warnings += response.get("warnings", [])
    assert [expected in warning for warning in warnings] == ([True] if expected else []), warnings


NICKNAME = record(("id", "long"), ("nickname", "string", ""))


@pytest.mark.slow
@pytest.mark.parametrize("between", [1, 15])
async def test_a_version_that_misreads_an_old_producer_names_the_field(between):
    async with running() as client:
        await create(client, record(("id", "long"), ("email", "string")))
        for number in range(between):
            doubles = [(name, "double", 0) for name in ("a", "b", f"c{number}")]
            await put_while_pinned(client, "s", record(("id", "long"), *doubles), compatibility="none")
        (warning,) = (await put_while_pinned(client, "s", NICKNAME))["warnings"]
        assert "values of version 1 can" in warning
        assert "(fields: 'nickname')" in warning


async def test_moving_a_topic_to_a_version_that_misreads_its_producers_gets_a_warning():
    async with running() as client:
        for schema in (record(("id", "long"), ("email", "string")), NICKNAME):
            await register(client, "s", schema, compatibility="none")
        await create(client, NICKNAME, version=1)
        response = await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": "binary"}, ok=200)
        assert "(fields: 'nickname')" in response.json()["warnings"][0]


def proto(fields):
    return f'syntax = "proto3"; message M {{ {fields} }}'


def aliased(name, *aliases):
    field = {"name": name, "type": "long", "default": 0, "aliases": aliases}
    return json.dumps({"type": "record", "name": "Order", "fields": [field]})


LATE_CHANGES = {
    "alias dropped": ("avro", [record(), aliased("amount"), aliased("cents", "amount"), aliased("cents")], "$.cents"),
    "name reused": (
        "avro",
        [record(("z", "long")), record(("a", "string", "")), record(), record(("a", "long", 0))],
        "version 2",
    ),
    "default changed": ("avro", [record(), *(record(("a", "long", default)) for default in (1, 2, 3))], "$.a"),
    "number reused": ("proto", list(map(proto, ["bool z = 9;", "int64 a = 1;", "", "int64 b = 1;"])), "M.b"),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", LATE_CHANGES)
async def test_a_change_to_the_values_of_a_very_old_version_is_found(change, monkeypatch):
    monkeypatch.setattr("ayder.schemas.versions.value_changes.MAX_WRITERS", 1)
    kind, (*earlier, last), expected = LATE_CHANGES[change]
    async with running() as client:
        for schema in earlier:
            await register(client, "s", schema, kind=kind)
        rule = "none" if change == "alias dropped" else "backward"
        checked = await client.post("/schemas/s/check", {"type": kind, "schema": last, "compatibility": rule})
        (message,) = checked["reasons" if kind == "proto" else "warnings"]
        assert expected in message


def test_a_string_as_long_as_a_double_is_found():
    assert misread_fields(record(("score", "double", 0)), record(("email", "string"))) == ["score"]
