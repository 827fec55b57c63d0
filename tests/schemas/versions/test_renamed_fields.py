"""However often an Avro field is renamed, its stored values stay in it, or else the version is refused."""

import json
import random

import pytest

from tests.schemas.evolving_topic import create, exported, send
from tests.schemas.orders import put as register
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
            if version > 1:  # the first rename, without an alias, is just a removed field and a new one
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
        ([number("tax")], None, 200),
        ([number("cents")], "none", 200),
        ([number("cents")], "forward", 200),
    ],
)
async def test_which_other_versions_may_follow_a_rename(fields, compatibility, status):
    async with running() as client:
        for schema in RENAMED:
            await register(client, "s", json.dumps(schema))
        await register(client, "s", json.dumps(record("Order", *fields)), compatibility=compatibility, ok=status)
