"""A continuous query says when its output would mislead: totals counted twice, revived tombstones and windows that stay open."""

import pytest

from ayder.streams.continuous.outputs import _topics_of_running_totals
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.continuous.time_warnings import why_windows_stay_open
from tests.streams.latest_tables import TOMBSTONE, record, send
from tests.streams.operator_world import CODEC, WINDOWS, batch
from tests.streams.stream_requests import COUNT, produce, put, put_stored, records, until_read
from tests.support.in_process import running

GROUPS = {"aggregate": {"group_by": ["k"]}}
SUM = {"aggregate": {"measures": [{"op": "sum", "field": "count"}]}}
MAXIMUM = {"aggregate": {"measures": [{"op": "max", "field": "count"}]}}
MEDIAN = {"aggregate": {"measures": [{"op": "p50", "field": "count"}]}}
DAILY = GROUPS | {"window": {"type": "day"}}
COPY = {}
ERRORS = COUNT | {"filter": {"field": "error", "op": "exists"}, "idle_ms": 0}


@pytest.mark.sampled
@pytest.mark.parametrize("order", [list, reversed])
@pytest.mark.parametrize(
    ("chain", "outcome"),
    [
        ([GROUPS, SUM], "refused"),
        ([GROUPS, GROUPS], "refused"),
        ([SUM, DAILY], "refused"),
        ([GROUPS, MEDIAN], "refused"),
        ([GROUPS | {"window": {"type": "all", "time_field": "at"}}, SUM], "refused"),
        ([DAILY | {"into": {"changes": True}}, SUM], "refused"),
        ([GROUPS, COPY, COPY, SUM], "refused"),
        ([DAILY, SUM], None),
        ([COPY, SUM], None),
        ([GROUPS, MAXIMUM], None),
        ([GROUPS, COPY], None),
        ([GROUPS, DAILY | MAXIMUM, SUM], None),
    ],
)
async def test_the_query_that_completes_a_sum_or_count_of_running_totals_is_refused(chain, outcome, order):
    outcomes = []
    async with running() as client:
        for number in range(len(chain)):
            await client.post("/broker/topics", {"name": f"t{number}", "partitions": 1})
        for number, part in order(list(enumerate(chain))):
            body = part | {"source": {"topic": f"t{number}"}, "into": {"topic": f"t{number + 1}", **part.get("into", {})}}
            for query in ("?dry_run=1", ""):
                reply = await client.call("PUT", f"/streams/s{number}{query}", body)
                outcomes.append({200: "warned", 400: "refused"}[reply.status] if b"running totals" in reply.body else None)
        assert len((await client.get("/streams"))["streams"]) == len(chain) - (outcome == "refused")
    assert outcomes[-2:] == [outcome] * 2
    assert not any(outcomes[:-2])


async def test_an_existing_or_one_off_sum_of_running_totals_gets_a_warning():
    total = SUM | {"source": {"topic": "totals", "partitions": "all"}}
    async with running() as client:
        await produce(client, "t", {"k": 1})
        await put(client, "groups", GROUPS | {"source": {"topic": "t"}, "into": {"topic": "totals"}})
        await put_stored(client, "sum", total | {"into": {"kv": "sum"}, "rules": 8})
        assert "running totals" in str((await put(client, "sum", total | {"into": {"kv": "sum"}}))["warnings"])
        assert "running totals" in str((await client.post("/broker/query", total))["warnings"])


def test_running_totals_are_followed_once_around_a_loop():
    """Earlier releases accepted queries that form a loop."""
    chain = [("in", GROUPS, "a"), ("a", COPY, "b"), ("b", COPY, "a")]
    specs = [read_stream(part | {"source": {"topic": source}, "into": {"topic": output}}) for source, part, output in chain]
    assert _topics_of_running_totals(specs) == {"a", "b"}


@pytest.mark.parametrize(
    ("part", "copied", "warns"),
    [
        ({}, [0, 1, 2], True),
        ({"source": {"topic": "t", "partition": 0, "offset": 1}}, [1, 2], True),
        ({"skip_tombstones": True}, [0, 2], False),
        ({"filter": {"field": "n", "op": "ne", "value": 1}}, [0, 2], False),
    ],
)
async def test_a_filter_warns_of_the_tombstones_that_it_copies(part, copied, warns):
    async with running(topics__default_partitions=1) as client:
        await send(client, record(b"a", b'{"n":0}'))
        await send(client, record(b"a", b'{"n":1}', headers=TOMBSTONE), record(b"a", b'{"n":2}'))
        created = await put(client, "s", {"source": {"topic": "t"}, "into": {"topic": "out"}} | part)
        for response in (created, await until_read(client, "s")):
            assert ("live records (1 record, first at offset 1 " in str(response.get("warnings"))) == warns
        assert [row["n"] for row in await records(client, "out")] == copied


async def test_groups_can_skip_tombstones_too():
    async with running() as client:
        await send(client, record(b"a", b"{}"), record(b"a", b"{}", headers=TOMBSTONE))
        body = GROUPS | {"source": {"topic": "t"}, "into": {"topic": "out"}, "skip_tombstones": True}
        assert (await put(client, "s", body, query="?dry_run=1"))["rows"][-1]["value"]["count"] == 1


def blames_filter(body, values, partitions=1):
    spec = read_stream(body)
    query = build_query(spec, CODEC)
    query.watermark.track((0, partition) for partition in range(partitions))
    for value in values:
        query.feed(batch([value]))
        query.take()
    return "the filter dropped" in why_windows_stay_open(spec, query)


@pytest.mark.parametrize(("window", "end_ms"), list(zip(WINDOWS, (10, 4, 5), strict=True)))
def test_the_filter_is_blamed_only_while_a_dropped_record_would_have_closed_a_window(window, end_ms):
    body = ERRORS | {"window": window | {"time_field": "at", "allowed_lateness_ms": 3}}
    error = {"error": 1, "at": 0}
    assert blames_filter(body, [error, {"at": end_ms + 3}, {"at": 0}, {}])
    assert not blames_filter(body, [error, {"at": end_ms + 2}])
    assert not blames_filter(body, [{"at": 500}])
    assert not blames_filter(body, [error, {"at": 500}, {"error": 1, "at": 500}], partitions=2)
    assert not blames_filter(body | {"into": {"kv": "running"}}, [error, {"at": 500}])


@pytest.mark.parametrize(("idle_ms", "remedy"), [(0, "idle_ms above 0"), (600_000, "wait until idle_ms")])
async def test_the_status_names_the_remedy_for_a_window_that_the_filter_keeps_open(idle_ms, remedy):
    async with running() as client:
        await produce(client, "clicks", {"error": 1, "at": 0}, {"at": 500})
        await put(client, "s", ERRORS | {"idle_ms": idle_ms})
        assert remedy in (await until_read(client, "s"))["waits_for"]
