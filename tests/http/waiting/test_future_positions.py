"""No node waits at a position that the cluster has not reached, because it would omit everything up to there."""

import json

import pytest
import trio

from ayder.http.context import topic_cursors
from ayder.http.middleware.read_index import ReadIndex
from ayder.model.records import TopicPosition
from tests.http.event_collector import EVENT_STREAM
from tests.http.waiting.subscribers import PARTITION, TOPIC, send, stop_applying, subscribe, ticket
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_every_node_rejects_every_kind_of_watch_from_a_future_revision():
    async with three_nodes() as cluster:
        for target in ("/kv/n?watch=1", "/kv/n/k?watch=1", "/kv/n?watch=1&consistency=local", "/kv/n?watch=1&forward=0"):
            url = await ticket(cluster, target)
            for node in (cluster.leader, cluster.followers[0]):
                for query, resume in (("&since=500", {}), ("", {b"last-event-id": b"500"})):
                    responses = [
                        await node.ask("GET", target + query, headers=resume),
                        await node.ask("GET", target + query, headers=EVENT_STREAM | resume),
                        await node.holding("").ask("GET", url + query, headers=EVENT_STREAM | resume),
                    ]
                    assert [response.status for response in responses] == [400] * 3, target
                    assert {json.loads(response.body)["parameter"] for response in responses} == {"since"}


async def test_a_follower_that_lags_accepts_a_revision_that_the_leader_has(monkeypatch):
    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        await cluster.settle()
        follower = cluster.followers[0]
        stop_applying(follower, monkeypatch)
        revision = (await cluster.leader.post("/kv/n/seen", b"v"))["cas"]
        subscriber = await subscribe(nursery, follower, f"/kv/n?watch=1&since={revision}")
        monkeypatch.undo()
        await cluster.leader.post("/kv/n/new", b"v")
        await until(lambda: len(subscriber.events) > 1)
        assert json.loads(subscriber.events[1]["data"])["key"] == "new"
        nursery.cancel_scope.cancel()


async def test_a_follower_that_could_not_ask_its_leader_asks_again_before_it_omits_a_change(monkeypatch):
    async def fail(_self):
        return False

    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        follower = cluster.followers[0]
        monkeypatch.setattr(ReadIndex, "catch_up", fail)
        subscriber = await subscribe(nursery, follower, "/kv/n?watch=1&since=500")
        nursery.start_soon(lambda: follower.call("GET", "/kv/n?watch=1&since=500&wait_ms=10000", ok=400))
        await trio.sleep(0.1)
        monkeypatch.undo()
        await cluster.leader.post("/kv/n/k", b"v")
        await until(lambda: subscriber.ended)
        assert json.loads(subscriber.events[-1]["data"])["parameter"] == "since"


async def test_every_node_rejects_a_stream_of_records_from_beyond_the_end():
    async with three_nodes() as cluster:
        await send(cluster, "0")
        context = cluster.leader.application._context
        cursor = topic_cursors(context, context.broker.topic("t")).cursor(TopicPosition((500,)))
        for path, event_id in ((TOPIC, cursor), (PARTITION, b"500")):
            for query in ("", "?consistency=local"):
                url = await ticket(cluster, path + query)
                for node in (cluster.leader, cluster.followers[0]):
                    response = await node.holding("").ask("GET", url, headers=EVENT_STREAM | {b"last-event-id": event_id})
                    assert response.status == 409, url
