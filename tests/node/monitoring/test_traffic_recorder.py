"""The node reports how busy requests have kept its event loop."""

from types import SimpleNamespace

from ayder.node.monitoring import traffic_recorder
from ayder.node.monitoring.traffic_recorder import TrafficRecorder
from ayder.runtime import cgroups
from tests.support.in_process import running
from tests.support.waiting import until


async def test_only_cpu_time_under_request_load_counts(monkeypatch):
    now = SimpleNamespace(wall_s=0.0, cpu_s=0.0)
    monkeypatch.setattr(traffic_recorder, "time", SimpleNamespace(monotonic=lambda: now.wall_s, thread_time=lambda: now.cpu_s))
    async with running() as client:
        client.node.traffic = TrafficRecorder(
            client.node.broker.state, client.node.broker.store, client.node.broker.produced, client.node.metrics
        )
        now.wall_s, now.cpu_s = 4.0, 3.6
        assert (await client.get("/admin/checkup"))["cpu"]["busiest_share"] == 0
        client.node.metrics.observe_request("/kv/{ns}/{key*}", 200, 0.001, 40_000)
        assert (await client.get("/admin/checkup"))["cpu"]["busiest_share"] == 0.9


async def test_throttling_counts_from_the_beginning_of_the_history(monkeypatch):
    counts = [cgroups.Throttling(periods=1_000_000, throttled=10)]
    monkeypatch.setattr(cgroups, "cpu_throttling", lambda: counts[-1])
    async with running() as client:
        await until(lambda: client.node.traffic.earliest_throttling == counts[0])
        counts.append(cgroups.Throttling(periods=1_000_100, throttled=70))
        assert (await client.get("/admin/checkup"))["cpu"]["throttled_share"] == 0.6
