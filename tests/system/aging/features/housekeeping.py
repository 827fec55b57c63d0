"""Gives work to the background tasks that no request waits for, and waits for their results."""

import secrets

import trio

from ayder.kv.commands import namespace_prefix
from ayder.kv.idempotency import held_keys
from ayder.model.commands import SetIdempotencyBudget
from tests.system.aging.application import HOUR_MS, Feature
from tests.system.aging.features.records import Records

BULK_BYTES = 2 << 20
SMALL_WINDOW = 8
"""The number of idempotency keys that stands in for the default, beyond which keys are kept for only two minutes."""


class Housekeeping(Feature):
    def steps(self):
        steps = [self.fill_and_empty, self.outlive_idempotency_keys, self.misconfigure_a_queue, self.set_the_clock, self.idle]
        steps += [self.abandon_a_job, self.grow_old, self.limit_idempotency_keys, self.limit_kv_idempotency_keys]
        return dict.fromkeys(steps, 0.3)

    async def wait_for_metric(self, name, condition):
        self.note("  waiting for", name)
        pause_s = 0.5
        while not condition((await self.app.metrics())[name]):
            await trio.sleep(pause_s := min(2 * pause_s, 20))

    async def fill_and_empty(self):
        settings = self.app.nodes.settings
        kept_for_followers = settings["storage.follower_lag_bytes"] if self.app.nodes.is_cluster else 0
        if max(settings["kv.export_bytes"], kept_for_followers) > BULK_BYTES:
            return  # the node may keep that much of the log anyway
        await self.app.nodes.start_all()
        before = await self.app.metrics()
        for _ in range(8):
            incompressible = self.random.randbytes(BULK_BYTES // 8)
            await self.api("POST", "/broker/topics/bulk/produce", incompressible, partition=0)
        await self.wait_for_metric("ayder_log_collectable_index", lambda index: index > before["ayder_log_collectable_index"])
        await self.api("DELETE", "/broker/topics/bulk")
        await self.wait_for_metric("ayder_log_bytes", lambda size: size < before["ayder_log_bytes"] + BULK_BYTES * 3 // 4)
        self.app.effects.update(["seal", "log_collection"])

    async def grow_old(self):
        """Records that stay in a slow log are packed without a request."""
        if not self.app.nodes.settings["storage.pack"]:
            return
        await self.app.nodes.start_all()
        for _ in range(8):
            await self.api("POST", "/broker/topics/aged/produce", b"x" * (BULK_BYTES // 8), partition=0)
        last_index = (await self.app.metrics())["ayder_log_last_index"]
        self.note("  waiting for packing")
        while (await self.app.metrics())["ayder_log_first_index"] < last_index - 1:
            await self.app.pass_time(1)
            await trio.sleep(12)
        await trio.sleep(12)  # garbage collection also advances the first index, up to one round before packing does
        assert (await self.app.metrics())["ayder_log_packed_bytes"]
        await self.wait_for_metric("ayder_packing_backlog_bytes", lambda size: size < BULK_BYTES)
        assert not (await self.app.metrics())["ayder_packing_behind"]
        assert [len(record.value) async for record in self.client.topic("aged").read()] == [BULK_BYTES // 8] * 8
        await self.api("DELETE", "/broker/topics/aged")

    async def outlive_idempotency_keys(self):
        """The keys of a burst must also expire in a partition and a namespace that nothing writes to any more."""
        if self.app.nodes.settings.get("topics.idempotency_window_entries") != SMALL_WINDOW:
            return
        await self.api("POST", "/broker/topics", {"name": "once", "partitions": 1})
        await self.api("POST", "/broker/topics/once/produce", "a job")
        (job,) = (await self.api("POST", "/broker/queue/once/once/receive"))["messages"]
        await self.api("POST", "/broker/queue/once/once/release", {"receipts": [job["receipt"]]})  # raises the feature level
        for _ in range(4 * SMALL_WINDOW):
            await self.client.topic("once").send("x")
            await self.client.kv("once").put("key", "x")
        before = await self.app.metrics()
        assert before["ayder_idempotency_excess_bytes"]
        await self.app.pass_time(1)
        await self.wait_for_metric("ayder_idempotency_excess_bytes", lambda size: size < before["ayder_idempotency_excess_bytes"])
        await self.wait_for_metric("ayder_kv_keys", lambda count: count < before["ayder_kv_keys"] - 2 * SMALL_WINDOW)
        await self.api("DELETE", "/broker/topics/once")
        self.app.effects.update(["topic_idempotency", "kv_idempotency"])

    async def limit_kv_idempotency_keys(self):
        """Under the leader's budget, an idempotency key that is within its window can be used again after two minutes."""
        await self.api("POST", "/admin/feature-level/raise")
        keys = self.client.kv("limited")
        request_key = secrets.token_hex(8)
        await keys.put("key", "x", idempotency_key=request_key)
        await self.app.pass_time(1)
        kv = self.app.nodes.running[self.app.nodes.leader_name].node.kv
        kv.idempotency_budget_bytes = 1
        await self.wait_for_metric("ayder_kv_keys", lambda _: not held_keys(kv.store, namespace_prefix("limited")))
        kv.idempotency_budget_bytes = 0
        assert await keys.delete("key", idempotency_key=request_key)
        self.app.effects.add("kv_budget")

    async def limit_idempotency_keys(self):
        """A budget frees the keys of idle partitions on every node, until the leader restores its own setting."""
        await self.api("POST", "/admin/feature-level/raise")
        await self.client.topic("limited").send("x")
        await self.app.pass_time(1)
        before = await self.app.metrics()
        broker = self.app.nodes.running[self.app.nodes.leader_name].node.broker
        await broker.proposer.execute(SetIdempotencyBudget(1))
        while broker.state.catalogue.key_limits.budget_bytes:
            await trio.sleep(1)
        assert (await self.app.metrics())["ayder_idempotency_memory_bytes"] < before["ayder_idempotency_memory_bytes"]
        for feature in self.app.features:
            if isinstance(feature, Records):
                feature.requests.clear()  # they can no longer be retried
        await self.api("DELETE", "/broker/topics/limited")

    async def misconfigure_a_queue(self):
        """Shorten the retention of a topic below the delay of one of its records."""
        await self.api("POST", "/broker/topics", {"name": "brief", "partitions": 1})
        await self.api("POST", "/broker/topics/brief/produce", "a job", deliver_after_ms=2 * HOUR_MS)
        await self.api("POST", "/broker/retention", {"topic": "brief", "ttl_ms": HOUR_MS})
        assert not (await self.api("POST", "/broker/queue/brief/brief/receive"))["messages"]
        await self.wait_for_metric("ayder_queues_misconfigured", bool)
        await self.api("DELETE", "/broker/topics/brief")
        await self.wait_for_metric("ayder_queues_misconfigured", lambda count: count == 0)
        self.app.effects.add("queue_monitor")

    async def abandon_a_job(self):
        """The only attempt of a job expires, and retention keeps its record until the job is dead."""
        path = "/broker/queue/spared/spared"
        await self.client.topic("spared").create(1, retention={"ttl_ms": HOUR_MS // 2, "keep_unfinished": True})
        await self.api("PUT", path, {"max_attempts": 1, "dead_letter": "spared.dead"})
        await self.client.topic("spared").send("a job")
        assert (await self.api("POST", f"{path}/receive", lease_ms=3 * HOUR_MS // 2))["messages"]
        await self.app.pass_time(1)
        assert [problem["kind"] for problem in (await self.api("GET", path))["problems"]] == ["retaining"]
        await self.app.pass_time(1)
        await self.app.wait_for("/broker/topics/spared", lambda info: info["partitions"][0]["log_start_offset"] == 1)
        assert [(await self.api("GET", path))[count] for count in ("dead", "removed")] == [1, 0]
        for topic in ("spared", "spared.dead"):
            await self.api("DELETE", f"/broker/topics/{topic}")
        self.app.effects.add("queue_sweeper")

    async def set_the_clock(self):
        """A wall clock that is wrong for a while changes neither retention nor expiry."""
        for change_ms in (50 * HOUR_MS, -50 * HOUR_MS):
            self.app.clocks.wall_ms += change_ms
            await self.wait_for_metric("ayder_log_clock_behind_seconds", lambda behind: behind == 0)
            for feature in self.app.features:
                await feature.clock_set(change_ms)
        self.app.effects.add("clocks")

    async def idle(self):
        await self.wait_for_metric("ayder_kv_overlay_bytes", lambda size: size == 0)
        self.app.effects.add("kv_flush")
        await self.app.wait_for("/metrics/history", lambda history: history["figures"]["time_ms"])
        self.app.effects.add("traffic_history")
        if self.app.nodes.settings["storage.scrub_interval_hours"]:
            await self.wait_for_metric("ayder_scrub_last_pass_seconds", bool)
            assert not (await self.app.metrics())["ayder_scrub_damages_total"]  # the decay steps end with a restart
            self.app.effects.add("scrub")
