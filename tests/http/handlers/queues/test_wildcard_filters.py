"""A ``*`` is a wildcard anywhere in a header value, except in a filter that was stored before feature level 10."""

from urllib.parse import quote

import pytest

from ayder.model.commands import QueueFilter
from tests.http.handlers.queues.queue_requests import QUEUE, receive, send, values
from tests.support.in_process import AT_LEVEL_0, running

TYPES = ["kern.critical", "kern.info", "auth.critical", "*.critical", "critical", "kern.critical.disk"]


async def send_each_type(client):
    await send(client, *({"value": kind, "headers": {"type": kind}, "partition": 0} for kind in TYPES))


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("type:*.critical", ["kern.critical", "auth.critical", "*.critical"]),
        ("type:k*.critical*,critical", ["kern.critical", "critical", "kern.critical.disk"]),
        ("type:kern.**", ["kern.critical", "kern.info", "kern.critical.disk"]),
        ("type:critical*l", []),
    ],
)
async def test_a_read_and_a_queue_select_the_same_records(header, expected):
    async with running() as client:
        await send_each_type(client)
        await client.call("PUT", f"{QUEUE}/filter", {"header": header}, ok=200)
        assert (await client.get(QUEUE))["filter"] == {"header": header}
        assert values((await client.get(f"/broker/topics/t/records?header={quote(header)}"))["messages"]) == expected
        assert values(await receive(client)) == expected


async def test_a_stored_star_keeps_its_meaning_until_the_filter_is_set_again():
    async with running() as client:
        await send_each_type(client)
        stored = QueueFilter("", "type:*.critical")
        await client.node.queues.set_filter(client.node.broker.topic("t"), "g", stored, is_forced=True)
        assert values(await receive(client)) == ["*.critical"]

        await client.call("PUT", f"{QUEUE}/filter", {"header": "type:*.critical"}, ok=200)
        await send_each_type(client)
        assert values(await receive(client)) == ["kern.critical", "auth.critical", "*.critical"]


@pytest.mark.parametrize(("header", "level"), [("type:kern.*,*", 9), ("type:*.critical", 10)])
async def test_only_an_inner_star_raises_the_feature_level(header, level):
    async with running(**AT_LEVEL_0) as client:
        await send_each_type(client)
        for _ in range(2):
            reply = await client.call("PUT", f"{QUEUE}/filter", {"header": header}, headers={b"idempotency-key": b"k"}, ok=200)
            assert reply.json()["created"]
        assert client.node.broker.state.level == level
        assert (await client.get(QUEUE))["filter"] == {"header": header}
