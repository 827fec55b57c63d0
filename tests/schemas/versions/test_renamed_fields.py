"""However often an Avro field is renamed, its stored values stay in it, or else the version is refused."""

import json
import random
from itertools import cycle

import pytest

from tests.schemas.evolving_topic import create, exported, send
from tests.schemas.orders import put as register
from tests.streams.stream_requests import put, records, until_read
from tests.support.in_process import running


def record(name, *fields):
    return {"type": "record", "name": name, "fields": list(fields)}


def number(name, *aliases):
    return {"name": name, "type": "long", "default": 0, "aliases": aliases}


PLACES = {
    # Each turns the type, and a value, of the record that has the renamed field into those of the field ``line``.
    "nested": (lambda line: line, lambda value: value),
    "array": (lambda line: {"type": "array", "items": line}, lambda value: [value]),
    "map": (lambda line: {"type": "map", "values": line}, lambda value: {"k": value}),
    "union": (lambda line: ["null", line], lambda value: value),
}


def schema_with(field, place, version):
    """Each version has a field of its own, so that none equals an earlier one."""
    own = {"name": f"v{version}", "type": "null", "default": None}
    if place == "top":
        return json.dumps(record("Order", field, own))
    return json.dumps(record("Order", {"name": "line", "type": PLACES[place][0](record("Line", field))}, own))


def value_with(name, amount, place, version):
    value = {name: amount} if place == "top" else {"line": PLACES[place][1]({name: amount})}
    return value | {f"v{version}": None}


@pytest.mark.parametrize("place", ["top", *PLACES])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
async def test_a_version_is_accepted_only_if_every_stored_value_stays_in_its_field(seed, place):
    generator = random.Random(f"{seed} {place}")
    framing = generator.choice(["none", "confluent"])
    rule = generator.choice([{}, {"compatibility": "backward"}, {"compatibility": "full"}])
    names, amounts = ["n0"], [100]
    async with running() as client:
        await create(client, schema_with(number("n0"), place, 0), framing=framing)
        await send(client, value_with("n0", 100, place, 0))
        for version in range(1, 6):
            is_new = version == 1 or generator.random() < 0.5
            name = f"n{version}" if is_new else generator.choice(names)
            aliases = [other for other in names if other != name]
            lost = generator.choice(aliases)
            incomplete = number(name, *(alias for alias in aliases if alias != lost))
            refusal = await register(client, "s", schema_with(incomplete, place, version), ok=409, **rule)
            assert [reason for reason in refusal["reasons"] if f".{name}: " in reason and repr(lost) in reason]

            await register(client, "s", schema_with(number(name, *aliases), place, version), **rule)
            names = [name, *aliases]
            amounts.append(100 + version)
            await send(client, value_with(name, amounts[-1], place, version))
            assert await exported(client) == [value_with(name, amount, place, version) for amount in amounts]


RENAMED = [record("Order", number("amount")), record("Order", number("cents", "amount"))]


@pytest.mark.parametrize(
    ("fields", "compatibility", "status"),
    [
        ([number("cents", "amount"), number("amount")], None, 409),  # the new field would get the old one's values
        ([number("cents", "amount"), number("tax")], None, 200),
        ([number("tax")], None, 409),
        ([{"name": "note", "type": "string", "default": ""}], None, 200),
        ([number("cents")], "none", 200),
        ([number("cents")], "forward", 200),
    ],
)
async def test_which_other_versions_may_follow_a_rename(fields, compatibility, status):
    async with running() as client:
        for schema in RENAMED:
            await register(client, "s", json.dumps(schema))
        await register(client, "s", json.dumps(record("Order", *fields)), compatibility=compatibility, ok=status)


@pytest.mark.parametrize("default", [{}, {"default": None}])
@pytest.mark.parametrize("old_type", ["int", "long", ["null", "long"]])
async def test_a_swap_is_refused_with_the_alias_and_takes_two_versions(old_type, default):
    old = {"name": "amt", "type": old_type}
    new = {"name": "amount", "type": ["null", "long"]}
    async with running() as client:
        await register(client, "s", json.dumps(record("Order", old)))
        [reason] = (await register(client, "s", json.dumps(record("Order", new | default)), ok=409))["reasons"]
        assert '"aliases": ["amt"]' in reason
        await register(client, "s", json.dumps(record("Order")))
        await register(client, "s", json.dumps(record("Order", new | {"default": None})))


def message(field):
    return f'syntax = "proto3"; message Order {{ {field}; }}'


@pytest.mark.parametrize("framing", ["none", "confluent"])
@pytest.mark.parametrize("json_name", ["unit_price", "unitPrice"])
async def test_a_protobuf_field_in_json_is_renamed_with_json_name_and_keeps_its_values(json_name, framing):
    async with running() as client:
        await create(client, message("int32 unit_price = 1"), "proto", encoding="json", framing=framing)
        json_names = {"decode": {"type": "proto", "schema": "s", "follow": "topic", "fallback": True, "apply_defaults": True}}
        source = {"topic": "t"} | (json_names if framing == "confluent" else {})
        await put(client, "q", {"source": source, "into": {"topic": "out"}})
        await send(client, {"unit_price": 1})
        await send(client, {"unitPrice": 2})
        refusal = await register(client, "s", message("int32 price = 1"), kind="proto", ok=409)
        assert '[json_name = "unitPrice"]' in refusal["reasons"][0]

        await register(client, "s", message(f'int32 price = 1 [json_name = "{json_name}"]'), kind="proto")
        await send(client, {"price": 4})
        assert await exported(client) == [{"price": 1}, {"price": 2}, {"price": 4}]
        assert (await client.post("/broker/query", {"query": "t select sum(price) as n"}))["aggregates"][0]["n"] == 7
        await until_read(client, "q")
        name = "unit_price" if framing == "none" else "unitPrice"
        assert await records(client, "out") == [{name: 1}, {name: 2}, {name: 4}]


async def test_a_protobuf_field_in_binary_is_renamed_freely():
    async with running() as client:
        await create(client, message("int32 unit_price = 1"), "proto")
        await register(client, "s", message("int32 price = 1"), kind="proto")


@pytest.mark.parametrize("encoding", ["plain-json", "avro-json", "binary"])
async def test_an_avro_field_changes_between_string_and_bytes_only_if_no_topic_stores_json(encoding):
    async with running() as client:
        for place, (old, new) in zip(["top", *PLACES], cycle([("string", "bytes"), ("bytes", "string")])):
            await register(client, place, schema_with({"name": "a", "type": old}, place, 0))
            setting = {"name": place, "encoding": encoding, "framing": "confluent"}
            await client.post("/broker/topics", {"name": place, "partitions": 1, "schema": setting})
            status = 200 if encoding == "binary" else 409
            response = await register(client, place, schema_with({"name": "a", "type": new}, place, 0), ok=status)
            assert response["ok"] or "spelled differently" in response["message"]
