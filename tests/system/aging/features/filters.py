"""Filtered reads of a topic with keys and headers, and a browser that resumes one user's stream with each new ticket."""

import json
from itertools import groupby
from urllib.parse import urlencode

from ayder.broker.partitioning.key_hash import partition_for_key
from tests.support.event_streams import parse_events
from tests.support.filters import FILTERS, matches, random_record
from tests.system.aging.application import Feature

TOPIC = "activity"
PATH = f"/broker/topics/{TOPIC}"
USER = {"key": "ann"}
_ERASED = {"key": "", "value": "", "headers": {"ayder-erased": ""}}


def places(messages):
    """Return the records' positions and values. The sort is stable, so it keeps each partition's order."""
    return sorted([(one["partition"], one["offset"], one["value"]) for one in messages], key=lambda place: place[0])


class Filters(Feature):
    async def start(self):
        self.ends = [0, 0]
        self.records = []
        await self.cluster_replaced()
        await self.api("POST", "/broker/topics", {"name": TOPIC, "partitions": len(self.ends)})
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "max_bytes": 0, "ttl_ms": 0})

    def steps(self):
        return {
            self.produce: 5, self.check: 3, self.resume: 1, self.subscribe: 0.5, self.erase: 0.7, self.trim: 1,
            self.add_partition: 0.3, self.log_out: 1, self.check_last: 1, self.page_backwards: 1, self.check_times: 1,
        }  # fmt: skip

    async def cluster_replaced(self):
        self.last_event_id = ""
        self.seen = set()

    async def produce(self):
        batch = [
            {**random_record(self.random), "partition": self.random.randrange(len(self.ends))}
            for _ in range(self.random.choice([1, 1, 30]))
        ]
        body = "\n".join(map(json.dumps, batch))
        await self.api("POST", f"{PATH}/produce-ndjson?format=records", body, idempotency_key=f"filters-{next(self.app.numbers)}")
        for record in batch:
            self.records.append({**record, "offset": self.ends[record["partition"]]})
            self.ends[record["partition"]] += 1

    async def erase(self):
        key = self.random.choice(["ann", "anna"])
        erasure = await self.api("POST", "/broker/erase", {"keys": [key], "topics": [TOPIC]})
        await self.app.erasure_began()
        for record in self.records:
            if record["key"] == key:
                record.update(_ERASED)
        await self.app.wait_until_erased(erasure["id"])
        await self.check()

    async def trim(self):
        offset = self.ends[0] // 2
        await self.api("POST", "/broker/delete-before", {"topic": TOPIC, "partition": 0, "before_offset": offset})
        self.records = [record for record in self.records if record["partition"] or record["offset"] >= offset]

    async def add_partition(self):
        self.ends.append(0)
        await self.api("PUT", PATH, {"partitions": len(self.ends)})

    def expected(self, conditions):
        return places(record for record in self.records if matches(conditions, record))

    async def stream(self, conditions, last_event_id=""):
        """Read a stream with a ticket until its first heartbeat, and return its records and the heartbeat's id."""
        url = (await self.api("POST", "/tickets", {"url": f"{PATH}/records?{urlencode(conditions)}"}))["url"]
        headers = {"accept": "text/event-stream", **({"last-event-id": last_event_id} if last_event_id else {})}

        def has_heartbeat(response):
            return b": heartbeat\n" in response.body and response.body.endswith(b"\n\n")

        node = self.random.choice(sorted(self.app.nodes.running))  # a follower must be as current as the leader
        response = await self.app.request("GET", url, headers=headers, node=node, until=has_heartbeat)
        assert response.status == 200 and has_heartbeat(response), response
        ids = [event["id"] for event in parse_events(response.body) if "id" in event]
        return places(response.events()), ids[-1]

    async def subscribe(self):
        conditions = self.random.choice(FILTERS)
        found, _ = await self.stream(conditions)
        assert found == self.expected(conditions), conditions

    async def resume(self):
        found, self.last_event_id = await self.stream(USER, self.last_event_id)
        assert found == [place for place in self.expected(USER) if place not in self.seen]
        self.seen.update(found)

    async def log_out(self):
        node = self.random.choice(sorted(self.app.nodes.running))
        for module in ("/subscribe.js", "/ayder.js"):
            assert (await self.app.request("GET", module, node=node)).status == 200
        body = {"url": f"{PATH}/records?{urlencode(USER)}", "ttl_ms": 8000, "end_at_expiry": True}
        url = (await self.api("POST", "/tickets", body))["url"]
        response = await self.app.request("GET", url, headers={"accept": "text/event-stream"}, node=node)
        assert parse_events(response.body)[-1] == {"event": "end", "data": '{"reason":"unauthorized"}'}
        self.app.effects.update(["ticket_expiry"])

    async def check(self):
        conditions = self.random.choice(FILTERS)
        self.note("  filter:", conditions)
        expected = self.expected(conditions)
        page = await self.api("GET", f"{PATH}/records", limit=10_000, **conditions)
        assert places(page["messages"]) == expected
        several = await self.api("GET", "/broker/records", topics="activ*,none", limit=10_000, **conditions)
        assert places(several["messages"]) == expected
        export = await self.app.request("GET", f"{PATH}/export?raw=1&{urlencode(conditions)}")
        assert places(export.lines()) == expected
        read = [record async for record in self.client.topic(TOPIC).read(**conditions)]
        assert sorted((record.partition, record.offset, record.text) for record in read) == expected

    async def check_last(self):
        count = self.random.choice([1, 3, 100])
        partitions = [list(found) for _, found in groupby(self.expected(USER), key=lambda place: place[0])]
        expected = [place for found in partitions for place in found[-count:]]
        read = [record async for record in self.client.topic(TOPIC).read(f"last:{count}", **USER)]
        assert sorted((record.partition, record.offset, record.text) for record in read) == expected
        streamed, _ = await self.stream({**USER, "from": f"last:{count}"})
        assert streamed == expected

    async def page_backwards(self):
        own = partition_for_key(USER["key"].encode(), len(self.ends))
        expected = [place for place in self.expected(USER) if place[0] == own]
        topic = self.client.topic(TOPIC)
        history = []
        oldest = None
        while page := [record async for record in topic.read("last:20", own_partition=True, end_offset=oldest, **USER)]:
            history[:0] = [(record.partition, record.offset, record.text) for record in page]
            oldest = page[0].offset
        assert history == expected
        streamed, _ = await self.stream({**USER, "own_partition": 1})
        assert streamed == expected

    async def check_times(self):
        everything = (await self.api("GET", f"{PATH}/records", limit=10_000, **USER))["messages"]
        since, until = sorted(self.random.choices([0, *[record["timestamp_ms"] for record in everything]], k=2))
        read = [record async for record in self.client.topic(TOPIC).read(since=since, until=until, **USER)]
        expected = places(record for record in everything if since <= record["timestamp_ms"] < until)
        assert sorted((record.partition, record.offset, record.text) for record in read) == expected
