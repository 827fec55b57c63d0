"""A ticket with ``end_at_expiry`` ends its stream, on whichever node serves it."""

from base64 import urlsafe_b64decode, urlsafe_b64encode

import pytest
import trio

from tests.http.event_collector import EVENT_STREAM
from tests.http.waiting.subscribers import PARTITION, TOPIC, end_reason, send, subscribe, values
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes

TARGETS = (TOPIC, PARTITION, f"{TOPIC}?key=ann", f"{TOPIC}?group=g", "/broker/topics/r/records", "/kv/n?watch=1")


@pytest.fixture
def still_clock(monkeypatch):
    """Keep real time from using up a ticket before its stream opens."""
    monkeypatch.setattr("ayder.runtime.clocks.wall_clock_ms", lambda: 1_800_000_000_000)


@pytest.mark.slow
@pytest.mark.usefixtures("still_clock")
async def test_only_the_streams_that_asked_end_and_each_at_its_own_time():
    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        await send(cluster, "before")
        await cluster.leader.post("/broker/topics", {"name": "r", "storage": "rocket"})

        async def streams(**options):
            urls = [(await cluster.leader.post("/tickets", {"url": target, **options}))["url"] for target in TARGETS]
            await cluster.settle()
            return [await subscribe(nursery, node, url) for node in (cluster.leader, cluster.followers[0]) for url in urls]

        lasting = await streams(ttl_ms=3000)
        late = await streams(ttl_ms=8000, end_at_expiry=True)
        early = await streams(ttl_ms=3000, end_at_expiry=True)
        await trio.sleep(1)
        assert not any(one.ended for one in early)
        await trio.sleep(2.2)
        await send(cluster, "after")
        assert all(one.ended for one in early)
        assert not any(one.ended for one in late)
        await trio.sleep(5)
        assert {end_reason(one) for one in early + late} == {"unauthorized"}
        assert not any("after" in values(one) for one in early)
        assert not any(one.ended for one in lasting)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("marker", "status"), [(b"end", 200), (b"", 401), (b"\0\0\0", 401)])
async def test_the_holder_cannot_remove_the_option(marker, status):
    async with running() as client:
        issued = await client.post("/tickets", {"url": "/kv/n?watch=1", "end_at_expiry": True})
        raw = urlsafe_b64decode(issued["ticket"])
        changed = urlsafe_b64encode(raw[:16] + marker + raw[19:]).decode()
        response = await client.holding("").ask("GET", f"/kv/n?watch=1&ticket={changed}", headers=EVENT_STREAM)
        assert response.status == status
