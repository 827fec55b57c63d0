"""Random people are erased through random chains, in which users and shops have the same numbers.

The model knows nothing of keys or routes: a row is a person's if it has their marker, or a group's row that shows their user id.
"""

from __future__ import annotations

import json
import random
from typing import NamedTuple

import pytest

from tests.http.handlers.queues.queue_requests import send
from tests.streams.erased_keys import SETTINGS, frequent_polling  # noqa: F401 - a fixture
from tests.streams.erasing.chains import START_MS, contents, dead_letters, erase, order, pipeline, query
from tests.streams.stream_requests import put, until_read
from tests.support.erasure import holding
from tests.support.in_process import running
from tests.support.soak import in_soak

IDS = range(1, 6)
FIELDS = ["user", "shop", "owner", "n"]
SINGLE_VALUES = ["first_user", "last_user", "min_user", "max_user"]


class Flow(NamedTuple):
    """A topic with one row for each of some orders, whose fields are under ``prefix``."""

    topic: str
    prefix: str = ""

    def field(self, name):
        return self.prefix + name

    def value(self, name, row):
        for part in self.field(name).split("."):
            row = row[part]
        return row


class Chains:
    """Each ``hop_`` method adds a reader of a flow, and returns the flow that it writes, if any."""

    def __init__(self, client, chance):
        self.client = client
        self.chance = chance
        self.topics = ["orders", "shops", "profiles"]
        self.tables = []
        self.deletable = []

    async def add_query(self, name, flow, into, **more):
        await query(self.client, name, flow.topic, into, **more)
        self.note(name, into)

    def note(self, name, into):
        self.topics += [into[field] for field in ("topic", "late") if field in into]
        self.tables += [name] if "kv" in into else []
        self.deletable.append(f"/streams/{name}")

    def key_fields(self, flow):
        return [flow.field(name) for name in self.chance.choice([["shop"], ["user"], ["shop", "user"], ["user", "shop"]])]

    async def hop_filter(self, name, flow):
        condition = {"field": flow.field("n"), "op": "ge", "value": 3}
        await self.add_query(name, flow, {"topic": name}, filter=condition, skip_tombstones=True)
        return flow._replace(topic=name)

    async def hop_new_keys(self, name, flow):
        into = {"topic": name, "kv": name, "partition_by": self.key_fields(flow)}
        await self.add_query(name, flow, into, skip_tombstones=True)
        return flow._replace(topic=name)

    async def hop_table_with_new_keys(self, name, flow):
        selected = {"left_fields": [flow.field("owner")]}
        await self.add_query(name, flow, {"kv": name, "partition_by": self.key_fields(flow)}, transform=selected)

    async def hop_latest(self, name, flow):
        await self.add_query(name, flow, {"kv": name, "by_record_key": True})

    async def hop_by_record_key(self, name, flow):
        await self.add_query(name, flow, {"topic": name, "kv": name, "by_record_key": True})
        return flow._replace(topic=name)

    async def hop_groups(self, name, flow):
        aggregate = {"group_by": self.key_fields(flow), "measures": [{"op": "max", "field": flow.field("shop")}]}
        await self.add_query(name, flow, {"topic": name, "kv": name}, aggregate=aggregate)

    async def hop_measures(self, name, flow):
        measures = [{"op": op, "field": flow.field("user"), "as": f"{op}_user"} for op in ("first", "last", "min", "max", "list")]
        aggregate = {"group_by": [flow.field("shop")], "measures": measures}
        await self.add_query(name, flow, {"topic": name, "kv": name}, aggregate=aggregate)
        await self.add_query(f"{name}.copy", Flow(name), {"topic": f"{name}.copy"}, skip_tombstones=True)

    async def hop_shared_topic(self, name, flow):
        """The shops have the same keys as the users."""
        keys = self.chance.choice([{}, {"partition_by": self.key_fields(flow)}])
        await self.add_query(name, flow, {"topic": name, **keys}, skip_tombstones=True)
        await self.add_query(f"{name}.shops", Flow("shops"), {"topic": name}, skip_tombstones=True)
        await self.add_query(f"{name}.copy", Flow(name), {"topic": f"{name}.copy", "kv": f"{name}.copy", "by_record_key": True})

    async def hop_shared_dead_letters(self, name, flow):
        await self.hop_dead_letters(name, flow)
        self.deletable.append(await dead_letters(self.client, "shops", name))

    async def hop_late(self, name, flow):
        """The records are late because their shop serves as their time."""
        window = {"size_ms": 1, "time_field": flow.field("shop"), "time_unit": "ms", "allowed_lateness_ms": 0}
        await self.add_query(name, flow, {"topic": f"{name}.counts", "late": name}, window=window, idle_ms=0)
        return flow._replace(topic=name)

    async def hop_join(self, name, flow):
        if flow.prefix:
            return None
        right, field = self.chance.choice([("shops", "shop"), ("profiles", "user")])
        into = {"topic": name, "kv": name}
        body = {
            "left": {"topic": flow.topic},
            "right": {"topic": right},
            "on": {"left_key": field, "right_key": field},
            "window": {"size_ms": 60_000},
            "emit": {"left_fields": FIELDS, "right_fields": ["owner"]},
            "into": into,
        }
        await put(self.client, name, body)
        await until_read(self.client, name)
        self.note(name, into)
        return Flow(name, "left.")

    async def hop_pipeline(self, name, flow):
        field = self.chance.choice([None, "shop", "user"])
        await pipeline(self.client, flow.topic, name, key_field=field and (lambda row: flow.value(field, row)))
        self.topics.append(name)
        return flow._replace(topic=name)

    async def hop_dead_letters(self, name, flow):
        await self.client.post("/broker/topics", {"name": name, "partitions": 1})
        self.deletable.append(await dead_letters(self.client, flow.topic, name))
        self.topics.append(name)
        return flow._replace(topic=name)


HOPS = [method for name, method in vars(Chains).items() if name.startswith("hop_")]


def is_of(user, text):
    row = json.loads(text)
    in_group = any(name.endswith("user") and value == user for name, value in row.get("group", {}).items())
    return f"person-{user}." in text or in_group or user in (*row.get("list_user", ()), *map(row.get, SINGLE_VALUES))


def without(user, rows):
    """Return the rows that an erasure must leave. In its own table, a group of many people loses only the user's id."""
    kept = set()
    for place, position, text in rows:
        if place.startswith("kv.") and place.endswith("hop_measures"):
            row = json.loads(text)
            row |= {name: None for name in SINGLE_VALUES if row[name] == user}
            row["list_user"] = [other for other in row["list_user"] if other != user]
            kept.add((place, position, json.dumps(row)))
        elif not is_of(user, text):
            kept.add((place, position, text))
    return kept


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(6), *map(in_soak, range(6, 40))])
async def test_nothing_of_an_erased_person_remains_and_every_other_row_does(tmp_path, seed):
    chance = random.Random(seed)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        chains = Chains(client, chance)
        for topic in chains.topics:
            await client.post("/broker/topics", {"name": topic, "partitions": 2})
        # Nobody buys only at the shop with their own number, or the records could not show which field is the user.
        orders = [(user, user % len(IDS) + 1) for user in IDS for _ in range(4)]
        orders += [(chance.choice(IDS), chance.choice(IDS)) for _ in range(10)]
        chance.shuffle(orders)
        await send(client, *(order(user, shop, number) for number, (user, shop) in enumerate(orders)), topic="orders")
        for topic, field, owner in (("shops", "shop", "company"), ("profiles", "user", "person")):
            values = {number: json.dumps({field: number, "owner": f"{owner}-{number}."}) for number in IDS}
            await send(client, *({"key": str(n), "value": values[n], "timestamp_ms": START_MS} for n in IDS), topic=topic)

        flows = [Flow("orders")]
        for number, hop in enumerate(chance.sample(HOPS, len(HOPS))):
            if flow := await hop(chains, f"h{number}_{hop.__name__}", chance.choice(flows[-3:])):
                flows.append(flow)
        for path in chance.sample(chains.deletable, len(chains.deletable) // 2):
            await client.call("DELETE", path, ok=200)

        for user in chance.sample(IDS, 2):
            before = await contents(client, chains.topics, chains.tables)
            await erase(client, user, "orders", "profiles")
            assert await contents(client, chains.topics, chains.tables) == without(user, before)
            assert holding(tmp_path, f"person-{user}.".encode()) == []
