"""Random people are erased through random chains, in which users, shops and statuses have the same numbers.

The model knows nothing of keys or routes: a row is a person's if it has their marker, or a group's row that shows their user id.
It declares each query truthfully, and only after a refusal. No request has ``force`` or ``partial``.
"""

from __future__ import annotations

import json
import random
from collections import defaultdict
from typing import NamedTuple
from urllib.parse import quote

import pytest
import trio

from ayder.streams.continuous.erasing import sweeper
from ayder.streams.continuous.erasing.routes import Routes
from ayder.streams.continuous.erasing.unowned import is_current
from tests.http.handlers.queues.queue_requests import send
from tests.streams.erased_keys import SETTINGS, frequent_polling  # noqa: F401 - a fixture
from tests.streams.erasing.chains import START_MS, contents, dead_letters, declare, erase, expire, order, pipeline, query, refused
from tests.streams.erasing.previous import previous_release
from tests.streams.stream_requests import put, table, until_read
from tests.support.archiving import archived, archiving, restored
from tests.support.erasure import erased, holding
from tests.support.in_process import running
from tests.support.lives import node_on_disk
from tests.support.soak import in_soak
from tests.support.waiting import until

IDS = range(1, 6)
SOURCES = ["orders", "profiles", "requests"]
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

    def __init__(self, client, chance, client_description="tombstones=skipped&owners=1"):
        self.client_description = client_description
        self.client = client
        self.chance = chance
        self.topics = ["orders", "shops", "profiles", "requests"]
        self.tables = []
        self.deletable = []
        self.persons = {}
        """The true declaration of each output that may need one."""
        self.copies = defaultdict(list)
        """The outputs that are copied from each topic."""

    async def add_query(self, name, flow, into, **more):
        await query(self.client, name, flow.topic, into, **more)
        aggregate = more.get("aggregate", {})
        kept = [
            *into.get("partition_by", ()),
            *aggregate.get("group_by", ()),
            *(m["field"] for m in aggregate.get("measures", ())),
        ]
        person = sorted({field for field in kept if field.endswith("user")})
        self.note(name, into, flow.topic, person if person or aggregate or flow.topic == "requests" else None)

    def note(self, name, into, source, person):
        outputs = [into[field] for field in ("topic", "late") if field in into] + [f"kv.{name}"] * ("kv" in into)
        self.copies[source] += outputs
        self.persons |= dict.fromkeys(outputs, person) if person is not None else {}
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
        await self.add_query(name, flow, {"topic": name, "partition_by": [flow.field("shop")]}, skip_tombstones=True)
        await self.add_query(f"{name}.shops", Flow("shops"), {"topic": name}, skip_tombstones=True)
        await self.add_query(f"{name}.copy", Flow(name), {"topic": f"{name}.copy", "kv": f"{name}.copy", "by_record_key": True})

    async def hop_shared_dead_letters(self, name, flow):
        await self.hop_dead_letters(name, flow)
        self.deletable.append(await dead_letters(self.client, "shops", name))

    async def hop_without_keys(self, name, _flow):
        await self.add_query(name, Flow("requests"), {"topic": name, "kv": name}, aggregate={"group_by": ["status"]})
        into = {"topic": f"{name}.copy", "kv": f"{name}.copy", "partition_by": ["status"]}
        await self.add_query(f"{name}.copy", Flow("requests"), into, skip_tombstones=True)

    async def hop_late(self, name, flow):
        """The records are late because their shop serves as their time."""
        window = {"size_ms": 1, "time_field": flow.field("shop"), "time_unit": "ms", "allowed_lateness_ms": 0}
        await self.add_query(name, flow, {"topic": f"{name}.counts", "late": name}, window=window, idle_ms=0)
        return flow._replace(topic=name)

    async def hop_join(self, name, flow):
        if flow.prefix:
            return None
        right, field = self.chance.choice([("shops", "shop"), ("profiles", "user"), ("requests", "shop")])
        into = {"topic": name, "kv": name}
        body = {
            "left": {"topic": flow.topic},
            "right": {"topic": right},
            "on": {"left_key": field, "right_key": "status" if right == "requests" else field},
            "window": {"size_ms": 60_000},
            "emit": {"left_fields": FIELDS, "right_fields": ["owner"]},
            "into": into,
        }
        await put(self.client, name, body)
        await until_read(self.client, name)
        self.note(name, into, flow.topic, ["user"] if field == "user" else None)
        return Flow(name, "left.")

    async def hop_pipeline(self, name, flow):
        field = self.chance.choice([None, "shop", "user"])
        key_field = field and (lambda row: flow.value(field, row))
        await pipeline(self.client, flow.topic, name, key_field=key_field, described=self.client_description)
        self.topics.append(name)
        self.copies[flow.topic].append(name)
        return flow._replace(topic=name)

    async def hop_dead_letters(self, name, flow):
        await self.client.post("/broker/topics", {"name": name, "partitions": 1})
        self.deletable.append(await dead_letters(self.client, flow.topic, name))
        self.topics.append(name)
        self.copies[flow.topic].append(name)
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


async def build(chains):
    client = chains.client
    chance = chains.chance
    for topic in chains.topics:
        await client.post("/broker/topics", {"name": topic, "partitions": 2})
    await send(client, *(order(chance.choice(IDS), chance.choice(IDS), number) for number in range(20)), topic="orders")
    for topic, field, owner in (("shops", "shop", "company"), ("profiles", "user", "person"), ("requests", "status", "server")):
        records = [{"value": json.dumps({field: n, "owner": f"{owner}-{n}."}), "timestamp_ms": START_MS} for n in IDS]
        await send(
            client,
            *(record if owner == "server" else {**record, "key": str(n)} for n, record in zip(IDS, records, strict=True)),
            topic=topic,
        )

    flows = [Flow("orders")]
    for number, hop in enumerate(chance.sample(HOPS, len(HOPS))):
        if flow := await hop(chains, f"h{number}_{hop.__name__}", chance.choice(flows[-3:])):
            flows.append(flow)
    for path in chance.sample(chains.deletable, len(chains.deletable) // 2):
        await client.call("DELETE", path, ok=200)
    for topic in chance.sample(chains.topics, len(chains.topics) // 3):
        await expire(client, topic, keep=chance.choice([0, 3]))


async def rows_of(chains):
    return await contents(chains.client, chains.topics, chains.tables)


async def follow_refusals(chains):
    """Erase a key that nobody has, and do what each refusal says. Return the outputs that had to be emptied."""
    client = chains.client
    declared = set()
    emptied = set()
    while True:
        before = await rows_of(chains)
        reply = await client.call("POST", "/broker/erase", {"keys": ["nobody"], "topics": SOURCES})
        if reply.status == 200:
            await erased(client, reply.json()["id"])
            assert await rows_of(chains) == before
            return emptied
        outputs = await refused(client, 1, *SOURCES)
        assert await rows_of(chains) == before
        for output in outputs:
            if output in chains.persons and output not in declared:
                declared.add(output)
                place = {"table": output[3:]} if output.startswith("kv.") else {"topic": output}
                await declare(client, chains.persons[output], **place)
            else:
                assert output not in emptied
                emptied.add(output)
                await empty(chains, output)


async def empty(chains, output):
    if output.startswith("kv."):
        for key in await table(chains.client, output[3:]):
            await chains.client.call("DELETE", f"/kv/{output[3:]}/{quote(key, safe='')}", ok=200)
    else:
        await expire(chains.client, output)
    for copy in chains.copies[output]:
        await empty(chains, copy)


def has_obsolete_links(client):
    """Until the sweeper has deleted the link of rows that are gone, it takes new copies for theirs."""
    state = client.node.broker.state
    routes = Routes(state)
    return not all(is_current(state, routes, link) for link in routes.unowned)


async def erase_two_at_once(chains):
    """Return the markers of the two people, and the rows that are left."""
    first, second = chains.chance.sample(IDS, 2)
    before = await rows_of(chains)
    async with trio.open_nursery() as nursery:
        for user in (first, second):
            nursery.start_soon(erase, chains.client, user, *SOURCES)
    expected = without(first, without(second, before))
    assert expected != before
    assert await rows_of(chains) == expected
    return [f"person-{user}.".encode() for user in (first, second)], expected


def seeds(quick):
    return pytest.mark.parametrize("seed", [*range(quick), *map(in_soak, range(quick, 30))])


@pytest.mark.slow
@seeds(3)
async def test_nothing_of_an_erased_person_remains_and_every_other_row_does(tmp_path, seed):
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        chains = Chains(client, random.Random(seed))
        await build(chains)
        assert await follow_refusals(chains) == set()
        markers, _ = await erase_two_at_once(chains)
        assert holding(tmp_path, *markers) == []


@pytest.mark.slow
@seeds(1)
async def test_a_restore_to_a_time_before_the_declarations_has_the_same_rows(tmp_path, seed):
    pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")
    async with archiving(tmp_path / "original") as client:
        await archived(client)
        chains = Chains(client, random.Random(100 + seed))
        await build(chains)
        moment = client.node.broker.state.log_time_ms + client.node.broker.state.timestamps.correction_ms
        await trio.sleep(0.01)
        await follow_refusals(chains)
        markers, expected = await erase_two_at_once(chains)
        await archived(client)
        await until(lambda: client.node.archive.has_erased(client.node.broker.state.erasures.newest()))

    async with node_on_disk(restored(tmp_path / "archive", tmp_path / "restored", moment)) as chains.client:
        await erased(chains.client, chains.client.node.broker.state.erasures.newest())
        assert await rows_of(chains) == expected
        assert holding(tmp_path / "restored", *markers) == []


@pytest.mark.slow
@seeds(1)
async def test_the_outputs_of_the_previous_release_are_refused_or_erased_exactly(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(sweeper, "SWEEP_INTERVAL_S", 0.5)
    with previous_release(tmp_path) as (client, directory):
        chains = Chains(client, random.Random(200 + seed), client_description="tombstones=skipped")
        await build(chains)
    async with node_on_disk(directory, raft__node_id="n1") as chains.client:
        await follow_refusals(chains)
        await until(lambda: not has_obsolete_links(chains.client), interval=0.1)
        await send(chains.client, *(order(user, user % len(IDS) + 1, 20 + user) for user in IDS), topic="orders")
        for _ in HOPS:  # once for each hop of the longest chain
            for stream in (await chains.client.get("/streams"))["streams"]:
                await until_read(chains.client, stream["stream"])
        await erase_two_at_once(chains)
