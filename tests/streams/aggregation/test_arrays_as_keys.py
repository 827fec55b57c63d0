"""Arrays and objects group by their content, in every kind of query."""

from random import Random

import pytest

from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.continuous.state_codec import unpack
from tests.streams.operator_world import CODEC, World
from tests.streams.stream_requests import produce, put, table, until_read
from tests.support.in_process import running
from tests.support.lives import node_on_disk
from tests.support.waiting import until

SOURCE = {"topic": "t"}
BY_TAG = {"source": SOURCE, "aggregate": {"group_by": ["tag"]}}


def drawn_value(random, depth=2):
    kind = random.choice(["scalar", "array", "object"][: 3 if depth else 1])
    if kind == "array":
        return [drawn_value(random, depth - 1) for _ in range(random.randrange(2))]
    if kind == "object":
        return {name: drawn_value(random, depth - 1) for name in random.sample("ab", random.randrange(3))}
    return random.choice([1, 1.0, True, "1", "[]", None])


def identity(value):
    """A value that is equal for the members of one group."""
    if isinstance(value, list):
        return ("array", *map(identity, value))
    if isinstance(value, dict):
        return frozenset((name, identity(item)) for name, item in value.items())
    return (isinstance(value, bool), value)


def counts_of(rows):
    counts = {identity(row["group"]["tag"]): row["count"] for row in rows}
    assert len(counts) == len(rows), "a group appears twice"
    return counts


def drawn_records(seed):
    random = Random(seed)
    values = [drawn_value(random) for _ in range(200)]
    identities = list(map(identity, values))
    return [{"tag": value, "at": 0} for value in values], {each: identities.count(each) for each in identities}


@pytest.mark.parametrize("source", [SOURCE, SOURCE | {"partition": 0}], ids=["whole topic", "page"])
async def test_a_one_off_query(source):
    records, expected = drawn_records(1)
    aggregate = {"group_by": ["tag", "at"], "order_by": [{"column": "tag"}]}
    async with running() as client:
        await produce(client, "t", *records)
        rows = (await client.post("/broker/query", {"source": source, "aggregate": aggregate}))["aggregates"]
    assert counts_of(rows) == expected
    texts = [row["key"] for row in rows if isinstance(row["group"]["tag"], list | dict)]
    assert texts == sorted(texts, key=lambda text: text.partition("|")[0])


@pytest.mark.parametrize("window", [{"type": "tumbling", "size_ms": 10}, {"type": "session", "gap_ms": 10}], ids=str)
def test_a_continuous_query_across_restarts(window):
    records, expected = drawn_records(2)
    spec = read_stream(BY_TAG | {"window": window | {"time_field": "at"}, "into": {"topic": "out"}})
    world = World(lambda: build_query(spec, CODEC))
    for part in (records[:70], records[70:140], records[140:], [{"at": 10**6}], []):
        world.step([(0, record) for record in part], lost=False)
        world.restart()
    assert counts_of(world.rows) == expected


def test_the_stored_form_is_a_string_to_the_previous_release():
    spec = read_stream({"source": SOURCE, "aggregate": {"group_by": ["k", "tag"]}, "into": {"kv": "out"}})
    world = World(lambda: build_query(spec, CODEC))
    world.step([(0, {"k": "x", "tag": {"b": 1.50, "a": [2.0]}})], lost=False)
    assert list(world.table) == [b'k=x|tag={"a":[2],"b":1.5}']
    assert unpack(world.state[1]) == (("x", '{"a":[2],"b":1.5}'), None, None, 0, 1, (), (), (1,))


async def test_a_value_that_is_nested_to_the_limit_does_not_fail_a_query():
    async with running() as client:
        await client.produce("t", b'{"tag":%b}' % (b"[" * 890 + b"]" * 890))
        reply = await client.call("POST", "/broker/query", BY_TAG, ok=200)
        assert b'"count":1' in reply.body


@pytest.mark.slow
async def test_an_erasure_removes_the_groups_whose_key_contains_the_erased_key(tmp_path):
    async with node_on_disk(tmp_path) as client:
        for name in ("ann", "bob"):
            await client.post(f"/broker/topics/t/produce?key={name}", {"tag": {"ids": [name]}})
        await put(client, "q", BY_TAG | {"into": {"kv": "out"}, "person": ["tag"]})
        steps = (await until_read(client, "q"))["steps"]
        await client.post("/broker/erase", {"keys": ["ann"], "topics": ["t"]})
        await until(lambda: client.node.broker.state.streams.by_name["q"].seq > steps)
        assert list(await table(client, "out")) == ['tag={"ids":["bob"]}']

        await produce(client, "t", *[{"tag": {"ids": [name]}} for name in ("ann", "bob")])
        await until_read(client, "q")
        assert [row["count"] for row in (await table(client, "out")).values()] == [1, 2]
