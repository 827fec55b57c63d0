"""An event stream can be resumed before its first record."""

from __future__ import annotations

import json
from itertools import product

import pytest
import trio

from tests.support.event_streams import EventParser
from tests.support.in_process import running

URLS = [
    "/broker/topics/t/records?from=latest",
    "/broker/topics/t/0/records?from=latest",
    "/kv/t?watch=1",
    "/kv/t/between?watch=1",
]
TOPIC = "/broker/topics/t/records?"
PARTITION = "/broker/topics/t/0/records?"
RECORD_STARTS = [
    *product([TOPIC, PARTITION], ["", "from=earliest", "from=time:2000-01-01T00:00:00Z"]),
    (TOPIC, "cursor={cursor}"),
    (PARTITION, "offset=0"),
]
ABSOLUTE_STARTS = [
    *((path, start, storage) for path, start in RECORD_STARTS for storage in ("sealed", "rocket")),
    ("/kv/t?watch=1", "since=0", "kv"),
    ("/kv/t/k?watch=1", "since=0", "kv"),
]


async def blocks_of(client, url, count, last_id=b""):
    """Return the first ``count`` blocks of a stream, each as a dict of its fields."""
    response = await client.ask("GET", url, headers={b"accept": b"text/event-stream", b"last-event-id": last_id})
    parser = EventParser()
    blocks = []
    with trio.fail_after(30), trio.CancelScope() as enough:

        async def send(chunk):
            blocks.extend(parser.feed(chunk))
            if len(blocks) >= count:
                enough.cancel()

        await response.stream(send)
    return blocks


@pytest.mark.sampled
@pytest.mark.parametrize("storage", ["sealed", "rocket"])
@pytest.mark.parametrize("url", URLS)
async def test_a_reconnect_before_the_first_record_misses_nothing(url, storage):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        (opening,) = await blocks_of(client, url, 1)
        assert opening.keys() == {"retry", "id"}  # scripts take every data line for a record
        assert await blocks_of(client, f"{url}&start_event=1", 1) == [{**opening, "event": "start", "data": "{}"}]
        await client.post("/kv/t/between" if url.startswith("/kv") else "/broker/topics/t/produce", b"between")
        _, resumed = await blocks_of(client, f"{url}&start_event=1", 2, opening["id"].encode())
        assert "between" in resumed["data"]


@pytest.mark.sampled
@pytest.mark.parametrize("is_empty", [True, False], ids=["empty", "not empty"])
@pytest.mark.parametrize(("path", "start", "storage"), ABSOLUTE_STARTS)
async def test_start_event_reports_an_absolute_start(path, start, storage, is_empty):
    write = "/kv/t/k" if storage == "kv" else "/broker/topics/t/produce"
    async with running() as client:
        if storage != "kv":
            await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        if "{cursor}" in start:
            start = start.format(cursor=(await client.get(path))["next_cursor"])
        if not is_empty:
            await client.post(write, b"first")

        plain, *_ = await blocks_of(client, f"{path}&{start}", 1)
        assert plain.keys() == {"retry"}
        opening, *_ = await blocks_of(client, f"{path}&{start}&start_event=1", 1)
        assert opening.get("event") == "start"

        if is_empty:
            await client.post(write, b"first")
        reopening, first = await blocks_of(client, f"{path}&start_event=1", 2, opening["id"].encode())
        assert reopening.keys() == {"retry"}
        assert json.loads(first["data"])["value"] == ("Zmlyc3Q=" if storage == "kv" else "first")
