"""Continuous queries keep event times, never overlap sessions, and give the warnings of one-off queries."""

import itertools
import json
from random import Random

import pytest

from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.machine import Batch
from tests.streams.stream_requests import JOIN, produce, put, until_read
from tests.support.in_process import running

SOURCE = {"topic": "t", "partition": 0}
WINDOW = {"size_ms": 1000, "time_field": "at"}


async def timestamps(client, topic):
    response = await client.call("GET", f"/broker/topics/{topic}/export?metadata=1", ok=200)
    return sorted(json.loads(line)["timestamp_ms"] for line in response.body.splitlines())


async def test_output_records_keep_their_event_time():
    lines = [json.dumps({"json": {"k": 1, "at": at}, "timestamp_ms": at + 7}) for at in (1500, 1540, 9000)]
    async with running() as client:
        await client.post("/broker/topics/t/produce-ndjson?format=records&partition=0", "\n".join(lines).encode())
        queries = {
            "copy": {"source": SOURCE},
            "windows": {"source": SOURCE, "window": WINDOW, "idle_ms": 0},
            "pairs": {**JOIN, "left": SOURCE, "right": SOURCE},
        }
        for name, query in queries.items():
            await put(client, name, {**query, "into": {"topic": name}})
        for name in queries:
            await until_read(client, name)
        assert await timestamps(client, "copy") == [1507, 1547, 9007]
        assert await timestamps(client, "windows") == [1999]
        assert await timestamps(client, "pairs") == [1500, 1540, 1540, 1540, 9000]


def sessions_of(records, restarts):
    """Return the spans of each user's sessions, the number of late records and the final state."""
    window = {"type": "session", "gap_ms": 5, "time_field": "at"}
    aggregate = {"group_by": ["user"], "measures": [{"op": "distinct", "field": "at"}]}
    spec = read_stream({"source": SOURCE, "window": window, "aggregate": aggregate, "into": {"topic": "o"}, "idle_ms": 0})
    machine, state, rows = build_query(spec, JsonCodec(Decode())), {}, []
    for offset, record in enumerate(records):
        assert machine.feed(Batch(0, 0, offset, [json.dumps(record).encode()], [0])) == 1
        effects = machine.take()
        rows += [json.loads(row.value) for row in effects.rows]
        state = {number: entry for number, entry in (state | effects.state).items() if entry is not None}
        if restarts:
            metadata, machine = machine.step_metadata(), build_query(spec, JsonCodec(Decode()))
            for number in sorted(state):
                machine.load(number, state[number])
            machine.resume(metadata)
    spans = sorted((row["group"]["user"], row["window"]["start_ms"], row["window"]["end_ms"], row["count"]) for row in rows)
    return spans, machine.counters.late, state


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_sessions_of_one_group_never_overlap(seed):
    random = Random(seed)
    records = [{"user": random.choice("abc"), "at": at + random.randrange(9)} for at in range(0, 120, 2)]
    records.append({"user": "last", "at": 1000})
    spans, late, state = sessions_of(records, restarts=False)
    assert all(one[0] != other[0] or one[2] <= other[1] for one, other in itertools.pairwise(spans))
    assert sum(span[3] for span in spans) + late == len(records) - 1
    assert len(state) == 1, "the ends of closed sessions are forgotten"
    assert sessions_of(records, restarts=True)[:2] == (spans, late)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("query", "warning"),
    [
        ({"source": SOURCE, "aggregate": {"measures": [{"op": "sum", "field": "amount"}]}}, "sum skipped 1 record"),
        ({"source": SOURCE, "aggregate": {"group_by": ["amuont"]}}, "did you mean amount?"),
        ({"source": SOURCE, "window": WINDOW}, '"time_unit":"ymd"'),
        ({"left": SOURCE, "right": SOURCE, "on": {"left_key": "id", "right_key": "ref"}}, "a number never equals a string"),
    ],
)
async def test_continuous_queries_give_the_warnings_of_one_off_queries(query, warning):
    continuous = {**query, "into": {"topic": "out"}}
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        assert "warnings" not in await put(client, "before", continuous)
        await produce(client, "t", {"amount": "1,250.00", "at": 20260501, "id": 1, "ref": "1"})
        expected = (await client.post("/broker/join" if "left" in query else "/broker/query", query))["warnings"]
        assert warning in expected[0]
        assert (await put(client, "after", continuous, query="?dry_run=1"))["warnings"] == expected
        assert (await put(client, "after", continuous))["warnings"] == expected
        assert (await until_read(client, "before"))["warnings"] == expected
