"""Continuous queries that are paused, overtaken by deletions and replaced, and a one-off join."""

import json
from collections import Counter

from tests.system.aging.application import Feature

USERS = ("p", "q", "r")
STREAMS = ("clicks-by-user", "large-clicks", "daily-clicks", "timed-clicks", "forecast-clicks")
FUTURE_MS = 10**13
WINDOW_MS = 10


class Queries(Feature):
    async def start(self):
        self.ends, self.retained = [0, 0], [[], []]
        self.large = []
        self.ids = []
        self.newest_ms = 0
        self.on_time = Counter()
        self.forecast = Counter()
        self.late = []
        await self.api("POST", "/broker/topics", {"name": "clicks", "partitions": 2})
        await self.api("POST", "/broker/topics", {"name": "people", "partitions": 1})
        for user in USERS:
            await self.client.topic("people").send({"user": user, "at": 0, "day": "2026-03-01T01:00:00+01:00"})
        large = {"filter": {"field": "size", "op": "gt", "value": 5}, "into": {"topic": "clicks.large"}}
        await self.api("PUT", "/streams/large-clicks", {"source": {"topic": "clicks"}, **large})
        daily = {
            "window": {"type": "day", "time_field": "id"},
            "aggregate": {"measures": [{"op": "list", "field": "id"}]},
            "into": {"topic": "clicks.daily", "changes": True},
            "skip_tombstones": True,
            "person": [],
        }
        await self.api("PUT", "/streams/daily-clicks", {"source": {"topic": "clicks"}, **daily})
        timed = {
            "window": {"size_ms": WINDOW_MS, "time_field": "seen"},
            "into": {"kv": "clicks.timed", "late": "clicks.late"},
            "idle_ms": 0,
        }
        await self.api("PUT", "/streams/timed-clicks", {"source": {"topic": "clicks", "partition": 0}, **timed})
        forecast = timed | {"into": {"kv": "clicks.forecast"}, "future_times": True}
        await self.api("PUT", "/streams/forecast-clicks", {"source": {"topic": "clicks", "partition": 0}, **forecast})
        await self.create_aggregate()
        await self.produce()
        await self.check()
        self.app.effects.add("continuous_queries")

    def steps(self):
        return {self.produce: 5, self.overtake: 1.5, self.replace_aggregate: 0.5, self.join: 1, self.check: 2}

    async def create_aggregate(self):
        self.table = f"clicks-{next(self.app.numbers)}"
        self.counts = Counter(click["user"] for clicks in self.retained for click in clicks)
        query = {"source": {"topic": "clicks"}, "aggregate": {"group_by": ["user", "tags"]}, "into": {"kv": self.table}}
        await self.api("PUT", "/streams/clicks-by-user", {**query, "person": ["user"]})

    async def replace_aggregate(self):
        await self.api("DELETE", "/streams/clicks-by-user")
        await self.create_aggregate()

    async def write(self, partition):
        clicks = [
            {"id": next(self.app.numbers), "user": self.random.choice(USERS), "size": self.random.randrange(10), "at": 0}
            for _ in range(self.random.randint(1, 8))
        ]
        for click in clicks:
            click["tags"] = [{"of": click["user"]}]
            click["seen"] = self.random.choice([FUTURE_MS, *range(max(0, self.newest_ms - 4), self.newest_ms + 5)])
        for click in clicks[1:]:
            click["day"] = "2026-03-01T00:00:00.000Z"
        await self.api("POST", "/broker/topics/clicks/produce-ndjson", "\n".join(map(json.dumps, clicks)), partition=partition)
        self.ends[partition] += len(clicks)
        self.retained[partition] += clicks
        return clicks

    async def produce(self):
        partition = self.random.randrange(2)
        clicks = await self.write(partition)
        if partition == 0:
            self.expect_windows(clicks)
        self.counts.update(click["user"] for click in clicks)
        self.ids += [click["id"] for click in clicks]
        self.large += [click["id"] for click in clicks if click["size"] > 5]

    def expect_windows(self, clicks):
        for click in clicks:
            start_ms = click["seen"] - click["seen"] % WINDOW_MS
            if start_ms >= max(self.forecast, default=0):
                self.forecast[start_ms] += 1
            if start_ms + WINDOW_MS <= self.newest_ms:
                self.late.append(click["id"])
            else:
                self.on_time[start_ms] += 1
            if click["seen"] != FUTURE_MS:
                self.newest_ms = max(self.newest_ms, click["seen"])

    async def overtake(self):
        """Delete records before the queries have read them. The skip over them must hold, whatever happens next."""
        await self.check()
        partition = self.random.randrange(2)
        await self.control("pause")
        await self.write(partition)
        deletion = {"topic": "clicks", "partition": partition, "before_offset": self.ends[partition]}
        await self.api("POST", "/broker/delete-before", deletion)
        self.retained[partition] = []
        await self.control("resume", skip_lost=1)
        if self.random.random() < 0.3:
            await self.app.restart()
        else:
            await self.control("pause")
            await self.control("resume")
        await self.check()

    async def control(self, action, **parameters):
        for stream in STREAMS:
            await self.api("POST", f"/streams/{stream}/{action}", **parameters)

    async def join(self):
        join = {
            "left": {"topic": "clicks", "limit": 100_000}, "right": {"topic": "people"},
            "on": {"left_keys": ["user", "day"], "right_keys": ["user", "day"]},
            "join": {"type": "left"},
            "window": {"left_time_field": "at", "right_time_field": "at"},
            "emit": {"left_fields": ["id"], "max_rows": 100_000},
        }  # fmt: skip
        rows = (await self.api("POST", "/broker/join", join))["rows"]
        expected = sorted((click["id"], "day" in click) for clicks in self.retained for click in clicks)
        assert sorted((row["left"]["id"], row["right"] is not None) for row in rows) == expected

    async def check(self):
        for stream in STREAMS:
            status = await self.app.wait_for(
                f"/streams/{stream}", lambda status: status["state"] == "failed" or not status["lag"]
            )
            assert status["state"] == "running", f"a continuous query failed: {status}"
        assert set(STREAMS) <= {one["stream"] for one in (await self.api("GET", "/streams"))["streams"]}
        rows = [entry.json() async for entry in self.client.kv(self.table).items()]
        assert {row["group"]["tags"][0]["of"]: row["count"] for row in rows} == self.counts
        assert sorted([record.json()["id"] async for record in self.client.topic("clicks.large").read()]) == self.large
        for table, expected in (("clicks.timed", self.on_time), ("clicks.forecast", self.forecast)):
            windows = [entry.json() async for entry in self.client.kv(table).items()]
            assert {row["window"]["start_ms"]: row["count"] for row in windows} == expected
        assert sorted([record.json()["id"] async for record in self.client.topic("clicks.late").read()]) == self.late
        changes = [record.json() async for record in self.client.topic("clicks.daily").read()]
        counts = sorted(row["count"] for row in changes)
        assert counts == sorted(set(counts)), "a running result was written twice"
        assert counts[-1] == len(self.ids)
        assert max(changes, key=lambda row: row["count"])["list_id"] == self.ids[-100:]
