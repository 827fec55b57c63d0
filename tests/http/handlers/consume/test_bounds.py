"""Pages take the export's ``since``, ``until`` and ``end_offset``."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from tests.broker.reading.keyed_topics import TOPIC, export, send
from tests.http.event_collector import EVENT_STREAM
from tests.support.in_process import running

T = 10**12
PARTITION = f"{TOPIC}/0/records?limit=2"
WHOLE_TOPIC = f"{TOPIC}/records?limit=2"
OWN = f"{WHOLE_TOPIC}&key=ann&own_partition=1"


@asynccontextmanager
async def with_history():
    """Yield a client of a topic in which ann has the even offsets up to 10, and offset N has the timestamp ``T + N``."""
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await send(client, [{"key": "bob" if n % 2 else "ann", "json": n, "timestamp_ms": T + n} for n in range(11)])
        yield client


async def offsets(client, target, start="from=earliest"):
    found = []
    while True:
        page = await client.get(f"{target}&{start}")
        assert page["bounded"]
        found += [record["offset"] for record in page["messages"]]
        if not page["truncated"]:
            return found
        start = f"cursor={page['next_cursor']}" if "next_cursor" in page else f"offset={page['next_offset']}"


async def test_times_bound_every_kind_of_page():
    async with with_history() as client:
        for target in (PARTITION, WHOLE_TOPIC, "/broker/records?topics=t&limit=2", "/broker/consume/t/g/0?limit=2"):
            assert await offsets(client, f"{target}&since={T + 2}&until={T + 7}") == [2, 3, 4, 5, 6]
            assert await offsets(client, f"{target}&key=ann&since=2001-09-09T01:46:40.005Z") == [6, 8, 10]


@pytest.mark.parametrize("target", [f"{PARTITION}&key=ann", OWN])
async def test_a_history_is_paged_backwards(target):
    async with with_history() as client:
        assert await offsets(client, f"{target}&end_offset=8", "from=last:3") == [2, 4, 6]
        assert await offsets(client, f"{target}&end_offset=2", "from=last:3") == [0]
        assert await offsets(client, f"{target}&end_offset=0&wait_ms=60000", "from=last:3") == []
        assert await offsets(client, f"{target}&until={T + 5}", "from=last:2") == [2, 4]
        assert await offsets(client, f"{target}&end_offset=7", "offset=3") == [4, 6]
        assert await offsets(client, f"{target}&end_offset=3", "offset=7") == []
        assert [record["offset"] for record in await export(client, "key=ann&own_partition=1&from=last:2&end_offset=8")] == [4, 6]


async def test_a_bounded_page_says_so_in_every_format_and_keeps_the_high_watermark():
    async with with_history() as client:
        for target in (PARTITION, OWN):
            reply = await client.call("GET", f"{target}&end_offset=1", headers={b"accept": b"application/octet-stream"})
            assert reply.headers[b"ayder-bounded"] == b"true"
            assert reply.headers[b"ayder-truncated"] == b"false"
            assert b"ayder-warning" not in reply.headers
            assert "bounded" not in await client.get(f"{target}&since=")
        assert (await client.get(f"{PARTITION}&end_offset=1"))["high_watermark"] == 11


@pytest.mark.parametrize(
    ("target", "bounds", "parameter"),
    [
        (f"{WHOLE_TOPIC}&key=ann", "end_offset=1", "end_offset"),
        ("/broker/records?topics=t", "end_offset=1", "end_offset"),
        (PARTITION, "end_offset=-1", "end_offset"),
        (PARTITION, "since=yesterday", "since"),
        (f"{PARTITION}&encoding=b64", f"since={T + 5}&until=soon", "until"),
        (WHOLE_TOPIC, "until=1700000000", "until"),
    ],
)
async def test_an_invalid_bound_is_rejected(target, bounds, parameter):
    async with with_history() as client:
        assert (await client.get(f"{target}&{bounds}", ok=400))["parameter"] == parameter


@pytest.mark.parametrize("target", [f"{PARTITION}&key=ann", OWN])
async def test_an_end_offset_past_the_end_is_an_error_only_if_it_is_strict(target):
    async with with_history() as client:
        assert await offsets(client, f"{target}&end_offset=12", "from=last:3") == [6, 8, 10]
        assert (await client.get(f"{target}&end_offset=12&strict_bounds=1", ok=409))["error"] == "offset_out_of_range"


@pytest.mark.parametrize("target", [f"{PARTITION}&key=ann", OWN])
@pytest.mark.parametrize(("keys", "expected"), [(["ann"], [11]), (["bob", "ann", "ann"], [12]), (["bob", "bob", "ann"], [])])
async def test_a_long_poll_waits_for_records_below_an_end_offset_that_is_past_the_end(target, keys, expected):
    pages = []

    async def poll(client):
        pages.append(await client.get(f"{target}&offset=11&end_offset=13&wait_ms=60000"))

    async with with_history() as client:
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(poll, client)
                await trio.testing.wait_all_tasks_blocked()
                assert not pages
                await send(client, [{"key": key, "json": 0} for key in keys])
    [page] = pages
    assert [record["offset"] for record in page["messages"]] == expected
    assert not page["truncated"]


@pytest.mark.parametrize(("name", "value"), [("since", T), ("until", T + 1), ("end_offset", 1)])
async def test_an_event_stream_and_its_ticket_reject_a_bound(name, value):
    async with with_history() as client:
        target = f"{TOPIC}/0/records?{name}={value}"
        assert (await client.call("GET", target, headers=EVENT_STREAM, ok=400)).json()["parameter"] == name
        assert (await client.post("/tickets", {"url": target}, ok=400))["parameter"] == name
