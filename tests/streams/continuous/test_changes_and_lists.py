"""Running windows, the measure ``list``, and averages."""

import json
from collections import defaultdict
from random import Random

import pytest

from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.continuous.watermark import PartitionRead
from tests.schemas import orders
from tests.streams.erased_keys import ANN, SETTINGS, erase, frequent_polling, produce_keyed  # noqa: F401 - a fixture
from tests.streams.operator_world import CODEC, World, batch
from tests.streams.stream_requests import COUNT, JOIN, produce, put, table, until_read
from tests.support.erasure import erased, holding
from tests.support.in_process import running

LIST = {"op": "list", "field": "n", "as": "all"}
LISTS = {"source": {"topic": "t"}, "aggregate": {"group_by": ["k"], "measures": [LIST]}, "into": {"topic": "out"}}
CHANGES = {"topic": "out", "changes": True}


def world_of(body):
    spec = read_stream(body)
    return World(lambda: build_query(spec, CODEC))


@pytest.mark.parametrize("slide_ms", [20, 5])
@pytest.mark.parametrize("seed", range(3))
def test_each_step_writes_exactly_the_windows_that_it_changed(seed, slide_ms):
    random = Random(seed)
    window = {"type": "hopping", "size_ms": 20, "slide_ms": slide_ms, "time_field": "at", "allowed_lateness_ms": 7}
    world = world_of(LISTS | {"window": window, "into": CHANGES})
    model, newest = defaultdict(list), -100
    for step in range(30):
        values = [{"k": random.choice("ab"), "at": 4 * step + random.randrange(30), "n": random.random()} for _ in range(3)]
        changed = set()
        for value in values:
            for start in range(-20, 200, slide_ms):
                if start <= value["at"] < start + 20 and start + 20 > newest - 7:
                    model[value["k"], start].append(value)
                    changed.add((value["k"], start))
            newest = max(newest, value["at"])
        expected = [(*key, [value["n"] for value in sorted(model[key], key=lambda value: value["at"])]) for key in changed]

        world.rows.clear()
        for is_lost in random.choice([[False], [True, False]]):
            world.step([(0, value) for value in values], lost=is_lost)
        assert sorted((row["group"]["k"], row["window"]["start_ms"], row["all"]) for row in world.rows) == sorted(expected)
    assert len(world.state) == sum(start + 20 > newest - 7 for _, start in model)


def test_the_clock_does_not_close_a_running_window_and_rows_get_the_time_of_writing():
    query = world_of(COUNT | {"into": CHANGES}).machine
    for count in (1, 2):
        query.feed(batch([{"at": 1}]))
        (row,) = query.take().rows
        assert (json.loads(row.value)["count"], row.timestamp_ms) == (count, None)
        for now_ms in (1, 10**9):
            query.advance_clock(now_ms, [PartitionRead(0, 0, had_records=False, at_end=True)])


@pytest.mark.parametrize(
    "body",
    [
        LISTS | {"into": CHANGES},
        JOIN | {"into": CHANGES},
        COUNT | {"into": CHANGES, "window": {"type": "session", "gap_ms": 5}},
        COUNT | {"into": {"kv": "t", "changes": True}},
        {"source": {"topic": "t"}, "into": {"kv": "t", "by_record_key": True, "changes": True}},
    ],
)
def test_changes_need_a_topic_and_windows_that_never_merge(body):
    with pytest.raises(SpecRefused, match=r"into\.changes"):
        read_stream(body)


@pytest.mark.parametrize("sizes", [(50, 50), (50, 51), (0, 101), (101, 0), (120, 130)])
def test_merged_sessions_keep_their_latest_values_through_a_restart(sizes):
    window = {"type": "session", "gap_ms": 1000, "time_field": "at", "allowed_lateness_ms": 5000}
    world = world_of(LISTS | {"window": window})
    times = [*range(sizes[0]), *range(1500, 1500 + sizes[1])]
    values = [{"at": 0}, {"at": 1500}, *({"at": at, "n": at} for at in Random(1).sample(times, len(times)))]
    world.step([(0, value) for value in values], lost=False)
    world.restart()
    world.step([(0, {"at": 800}), (0, {"at": 99_000})], lost=False)
    assert [row["all"] for row in world.rows] == [times[-100:]]
    assert bool(world.machine.truncated_lists) == (len(times) > 100)


def test_a_step_stores_few_full_lists_although_they_do_not_grow():
    query = world_of(LISTS).machine
    values = [{"k": k, "n": "x" * 5000} for k in range(8)]
    for value in values:
        query.feed(batch([value] * 100))
        query.take()
    assert query.feed(batch(values)) == 5


async def test_a_one_off_list_warns_if_it_is_cut_and_a_field_may_be_named_list():
    async with running() as client:
        await produce(client, "t", *({"list": n} for n in range(101)))
        reply = await client.post("/broker/query", {"query": "t select list(list) as all"})
        assert reply["aggregates"][0]["all"] == list(range(1, 101))
        assert "latest 100" in reply["warnings"][0]
        assert (await client.post("/broker/query", {"query": "t select list limit 1"}))["rows"] == [{"list": 0}]
        refusal = await client.call("POST", "/broker/query", {"query": "t select list(list) as l order by l"}, ok=400)
        assert "sorted by a list" in refusal.json()["message"]


@pytest.mark.parametrize(("kind", "status"), [({"type": "array", "items": "long"}, 200), ("long", 422)])
async def test_a_list_needs_an_array_in_the_output_schema(kind, status):
    schema = orders.record(("key", "string"), ("group", {"type": "map", "values": "string"}), ("count", "long"), ("all", kind))
    async with running() as client:
        await orders.put(client, "out", schema)
        await client.post("/broker/topics", {"name": "out", "schema": {"name": "out"}})
        await produce(client, "t", {"k": "a", "n": 1})
        await put(client, "s", LISTS, ok=status)


@pytest.mark.slow
async def test_an_erased_key_leaves_lists_and_running_windows(tmp_path):
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        for user in (ANN, "bob"):
            await produce_keyed(client, "clicks", user, {"user": user, "k": 1, "n": user, "at": 0})
        await put(client, "changes", COUNT | {"into": CHANGES, "person": ["user"]})
        await put(client, "lists", LISTS | {"source": COUNT["source"], "person": ["n"], "into": {"kv": "lists"}})
        for name in ("changes", "lists"):
            await until_read(client, name)
        await erased(client, await erase(client, "clicks"))
        assert [row["all"] for row in (await table(client, "lists")).values()] == [["bob"]]
        await produce(client, "clicks", {"k": 1, "n": "eve", "at": 0})
        await until_read(client, "lists")
        assert [row["all"] for row in (await table(client, "lists")).values()] == [["bob", "eve"]]
        assert holding(tmp_path, ANN.encode()) == []


@pytest.mark.parametrize(
    ("numbers", "expected"), [([10], "10.0"), ([10, 11], "10.5"), ([-1, 1], "0.0"), (["2.00"], "2.00"), ([None], "null")]
)
def test_a_whole_average_is_written_as_a_fraction(numbers, expected):
    query = world_of(LISTS | {"aggregate": {"measures": [{"op": "avg", "field": "n"}]}}).machine
    query.feed(batch([{"n": number} for number in numbers]))
    assert query.take().rows[0].value.decode().endswith(f'"avg_n":{expected}}}')
