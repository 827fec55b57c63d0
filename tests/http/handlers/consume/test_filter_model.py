"""Filtered pages, exports and event streams equal a list comprehension over an unfiltered read."""

import json
from random import Random
from urllib.parse import urlencode

import pytest

from tests.http.handlers.consume.typed_records import send
from tests.http.tails import tails_on_disk
from tests.support.filters import FILTERS, matches, random_record

TOPIC = "/broker/topics/m"
QUEUE = "/broker/queue/m/mailer"


def records_of(events):
    return [json.loads(event["data"]) for event in events if "data" in event and "event" not in event]


def gaps_of(events):
    return [event["data"] for event in events if event.get("event") == "skipped"]


def by_partition(messages):
    """Sort records by partition. The sort is stable, so it does not hide a wrong order within one."""
    return sorted(messages, key=lambda message: message["partition"])


class History:
    """Takes random steps on a topic."""

    def __init__(self, t, random, storage):
        self.t, self.client, self.random, self.storage = t, t.client, random, storage
        self.partitions = 2

    async def run(self, rounds):
        steps = [self.produce] * 5 + [self.trim]
        if self.storage != "rocket":
            steps += [self.erase, self.redrive, self.add_partition]
        for _ in range(rounds):
            for step in (self.produce, *self.random.sample(steps, len(steps)), self.produce):
                await step()
                await self.t.after(0.5)

    async def produce(self):
        records = [random_record(self.random) for _ in range(self.random.choice([1, 5, 15]))]
        await send(self.client, *records, topic="m", partition=self.random.randrange(self.partitions))

    async def trim(self):
        end = (await self.client.get(TOPIC))["partitions"][1]["high_watermark"]
        await self.client.post("/broker/delete-before", {"topic": "m", "partition": 1, "before_offset": end // 2})

    async def erase(self):
        await self.client.post("/broker/erase", {"keys": [self.random.choice(["ann", "anna"])], "topics": ["m"]})

    async def redrive(self):
        await self.client.call("PUT", QUEUE, {"dead_letter": "m.dead", "max_attempts": 1}, ok=200)
        jobs = (await self.client.post(f"{QUEUE}/receive?limit=20"))["messages"]
        await self.client.post(f"{QUEUE}/nack", {"receipts": [job["receipt"] for job in jobs]})
        await self.t.after(1)
        assert (await self.client.post(f"{QUEUE}/redrive", {}))["redriven"]

    async def add_partition(self):
        self.partitions += 1
        await self.client.call("PUT", TOPIC, {"partitions": self.partitions}, ok=200)


async def read_pages(client, target):
    messages, position = [], ""
    while True:
        page = await client.get(target + position)
        assert page["count"] == len(page["messages"])
        messages += page["messages"]
        if not page["truncated"]:
            return by_partition(messages)
        position = f"&cursor={page['next_cursor']}" if "next_cursor" in page else f"&offset={page['next_offset']}"


async def read_stream(t, target, **headers):
    subscriber = await t.subscribe(target, **headers)
    subscriber.scope.cancel()
    return subscriber.events


async def check_reconnects(t, target, expected):
    """Resuming at any event's id gives exactly the records that follow that event."""
    events = await read_stream(t, target)
    assert by_partition(records_of(events)) == expected
    for at, event in enumerate(events):
        if "id" in event:
            rest = await read_stream(t, target, last_event_id=event["id"].encode())
            assert by_partition(records_of(events[: at + 1] + rest)) == expected


async def check_history(directory, seed, storage, rounds):
    random = Random(seed)
    async with tails_on_disk(directory) as t:
        await t.client.post("/broker/topics", {"name": "m", "partitions": 2, **({"storage": storage} if storage else {})})
        everything = await t.subscribe(f"{TOPIC}/records")
        live = [(conditions, await t.subscribe(f"{TOPIC}/records?{urlencode(conditions)}")) for conditions in FILTERS]
        await History(t, random, storage).run(rounds)
        await t.after(15)

        stored = await read_pages(t.client, f"{TOPIC}/records?limit=10000")
        for conditions, subscriber in live:
            sent = [message for message in records_of(everything.events) if matches(conditions, message)]
            assert records_of(subscriber.events) == sent, conditions
            assert gaps_of(subscriber.events) == gaps_of(everything.events)
            assert subscriber.events[-1].keys() == {"id"}

            query = urlencode({**conditions, "max_bytes": random.choice([400, 100_000])})
            expected = [message for message in stored if matches(conditions, message)]
            in_first = [message for message in expected if message["partition"] == 0]
            limit = random.choice([1, 3, 100])
            assert await read_pages(t.client, f"{TOPIC}/records?{query}&limit={limit}") == expected
            assert await read_pages(t.client, f"{TOPIC}/0/records?{query}&limit={limit}&consistency=local") == in_first
            export = await t.client.call("GET", f"{TOPIC}/export?raw=1&{urlencode(conditions)}", ok=200)
            assert by_partition(map(json.loads, export.body.splitlines())) == expected
            await check_reconnects(t, f"{TOPIC}/records?{query}", expected)
            await check_reconnects(t, f"{TOPIC}/0/records?{query}", in_first)

            resumed = await read_stream(t, f"{TOPIC}/records?{query}", last_event_id=subscriber.events[-1]["id"].encode())
            assert resumed == [{"retry": "1000"}]
        assert sum(bool(records_of(subscriber.events)) for _, subscriber in live) >= len(FILTERS) // 2


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "storage"), [(1, ""), (2, ""), (3, "rocket")])
async def test_every_route_equals_the_model(tmp_path, seed, storage):
    await check_history(tmp_path, seed, storage, rounds=1)


@pytest.mark.soak
@pytest.mark.parametrize("storage", ["", "rocket"])
@pytest.mark.parametrize("seed", range(10, 25))
async def test_every_route_equals_the_model_after_a_long_history(tmp_path, seed, storage):
    await check_history(tmp_path, seed, storage, rounds=4)
