"""An event stream that begins at the end can be resumed before its first record."""

from __future__ import annotations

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


async def test_a_stream_whose_url_fixes_its_start_has_only_records():
    async with running() as client:
        await client.produce("t", b"x")
        opening, record = await blocks_of(client, "/broker/topics/t/records?start_event=1", 2)
        assert (opening.keys(), record.keys()) == ({"retry"}, {"id", "data"})
