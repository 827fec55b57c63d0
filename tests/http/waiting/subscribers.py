"""Opens event streams on the nodes of a cluster, and reads their events."""

import json

from tests.http.event_collector import EVENT_STREAM, EventCollector

TOPIC = "/broker/topics/t/records"
PARTITION = "/broker/topics/t/0/records"


async def subscribe(nursery, client, target):
    response = await (client.holding("") if "ticket=" in target else client).ask("GET", target, headers=EVENT_STREAM)
    assert response.stream is not None, response
    subscriber = EventCollector(response)
    subscriber.open.set()
    nursery.start_soon(subscriber.run)
    return subscriber


async def ticket(cluster, url):
    found = (await cluster.leader.post("/tickets", {"url": url}))["url"]
    await cluster.settle()
    return found


async def send(cluster, value):
    await cluster.leader.post("/broker/topics/t/produce?partition=0&key=ann", value.encode())


def values(subscriber):
    return [json.loads(event["data"])["value"] for event in subscriber.events if "data" in event and "event" not in event]


def is_forwarded(subscriber):
    return b"ayder-leader" in subscriber.response.lines


def end_reason(subscriber):
    return json.loads(subscriber.events[-1]["data"])["reason"]


def stop_applying(client, monkeypatch):
    monkeypatch.setattr(client.node.driver, "apply_committed", lambda: None)
