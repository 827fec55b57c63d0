"""``tombstone=1`` and the header ``Ayder-Tombstone`` store a tombstone, and never an update."""

import pytest

from tests.support.in_process import running

PRODUCE = "/broker/topics/t/produce"
LONG_HEADER = b"ayder-header-ayder-tombstone"
TOMBSTONE = {"ayder-tombstone": "1"}
SHORT_WAYS = [("&tombstone=1", {}), ("&tombston%65=True", {}), ("", {b"ayder-tombstone": b"true"})]


async def stored_headers(client):
    return [record.get("headers") for record in (await client.get("/broker/topics/t/records"))["messages"]]


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_each_way_stores_the_header_once(storage):
    ways = [*SHORT_WAYS, ("&tombstone=1", {b"ayder-tombstone": b"1"}), ("&tombstone=1", {LONG_HEADER: b"1"})]
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "storage": storage})
        for query, headers in [*ways, ("&tombstone=0", {b"ayder-tombstone": b"0"})]:
            await client.call("POST", f"{PRODUCE}?key=ann{query}", headers=headers, ok=200)
        assert await stored_headers(client) == [TOMBSTONE] * len(ways) + [None]


@pytest.mark.parametrize(
    ("target", "headers"),
    [
        ("?tombstone=1", {}),
        ("?key=ann&tombstone", {}),
        ("?key=ann&tombstone=", {}),
        ("?key=ann", {b"ayder-tombstone": b""}),
        ("?key=ann&tombstone=0", {b"ayder-tombstone": b"1"}),
        ("?key=ann&tombston%65=false", {LONG_HEADER: b"1"}),
        ("?key=ann&tombstone=1", {b"ayder-tombstone": b"0"}),
        ("?key=ann", {b"ayder-tombstone": b"0", LONG_HEADER: b"1"}),
        ("-ndjson?key=ann&tombstone=1", {}),
        ("-ndjson?key=ann", {b"ayder-tombstone": b"1"}),
    ],
)
async def test_an_unclear_deletion_is_rejected(target, headers):
    async with running() as client:
        await client.call("POST", PRODUCE + target, b"{}", headers=headers, ok=400)
        assert (await client.get("/broker/topics"))["topics"] == []


async def test_the_header_counts_towards_the_limit():
    async with running(topics__max_headers_per_record=1) as client:
        await client.call("POST", f"{PRODUCE}?key=ann&tombstone=1", headers={b"ayder-header-a": b"b"}, ok=400)
