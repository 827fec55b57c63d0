"""An event stream that begins at the end can be resumed before its first record."""

from __future__ import annotations

import pytest
import trio

from tests.support.in_process import running


async def events_of(client, url, count, last_id=b""):
    """Return the first ``count`` events of a stream, each as a dict of its fields."""
    response = await client.ask("GET", url, headers={b"accept": b"text/event-stream", b"last-event-id": last_id})
    events = []
    with trio.fail_after(30), trio.CancelScope() as enough:

        async def send(chunk):
            blocks = [block for block in chunk.split(b"\n\n") if b"data:" in block]
            events.extend(dict(line.split(b": ", 1) for line in block.split(b"\n")) for block in blocks)
            if len(events) >= count:
                enough.cancel()

        await response.stream(send)
    return events


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
@pytest.mark.parametrize(
    "url", ["/broker/topics/t/records?from=latest", "/broker/topics/t/0/records?from=latest", "/kv/t?watch=1"]
)
async def test_a_reconnect_before_the_first_record_misses_nothing(url, storage):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        (start,) = await events_of(client, url, 1)
        await client.post("/kv/t/between" if url.startswith("/kv") else "/broker/topics/t/produce", b"between")
        (resumed,) = await events_of(client, url, 1, start[b"id"])
        assert start[b"event"] == b"start" and b"between" in resumed[b"data"]


async def test_a_stream_whose_url_fixes_its_start_has_only_records():
    async with running() as client:
        await client.produce("t", b"x")
        assert b"event" not in (await events_of(client, "/broker/topics/t/records", 1))[0]
