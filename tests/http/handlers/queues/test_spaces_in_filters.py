"""Spaces around the name and values of a header filter are ignored, unless an earlier release stored them."""

from urllib.parse import quote

import pytest

from ayder.model.commands import QueueFilter
from tests.http.handlers.consume.typed_records import send
from tests.http.handlers.queues.queue_requests import QUEUE
from tests.support.in_process import running

TYPES = ["order", " order", "new order", "refund"]


async def send_each_type(client):
    await send(client, *({"value": kind, "headers": {"type": kind}} for kind in TYPES))


def values_in(page):
    return [record["value"] for record in page["messages"]]


@pytest.mark.parametrize(
    ("header", "expected"),
    [("type: order", ["order"]), (" type :order , refund ", ["order", "refund"]), ("type: new * ", ["new order"])],
)
async def test_a_read_and_a_queue_select_the_same_records(header, expected):
    async with running() as client:
        await send_each_type(client)
        await client.call("PUT", f"{QUEUE}/filter", {"header": header}, ok=200)
        assert values_in(await client.get(f"/broker/topics/t/records?header={quote(header)}")) == expected
        assert values_in(await client.post(f"{QUEUE}/receive")) == expected


async def test_a_filter_is_stored_without_the_spaces_so_that_every_release_reads_it_alike():
    async with running() as client:
        await send_each_type(client)
        reply = await client.call("PUT", f"{QUEUE}/filter", {"header": "type : a b, c"}, ok=200)
        assert reply.json()["filter"] == {"header": "type:a b,c"}
        await client.call("PUT", f"{QUEUE}/filter", {"header": "type: "}, ok=400)


async def test_a_stored_space_keeps_its_meaning():
    async with running() as client:
        await send_each_type(client)
        await client.node.queues.set_filter(client.node.broker.topic("t"), "g", QueueFilter("", "type: order"), is_forced=True)
        assert values_in(await client.post(f"{QUEUE}/receive")) == [" order"]
