"""A node reports what uses its memory, and warns when a restart may not fit."""

import resource
from unittest.mock import Mock

import pytest

from ayder.broker.state.key_window import KEY_BYTES
from ayder.cli.commands.admin.diagnosis import findings
from ayder.node.monitoring import host_info, memory_report
from ayder.runtime import cgroups, platform
from tests.support.in_process import running
from tests.support.lives import node_on_disk
from tests.support.machine import needs_proc
from tests.support.waiting import until

USED = 100 << 20


async def warnings_with(client, free_bytes):
    meter = client.node.memory.meter
    meter.own_bytes, meter.limit_bytes = lambda: USED, USED + free_bytes
    return (await client.get("/ready"))["warnings"]


async def test_the_metric_and_the_doctor_show_each_use():
    async with running() as client:
        await client.call("POST", "/broker/topics/t/produce?idempotency_key=k", b"v", ok=200)
        await client.call("PUT", "/kv/app/k", bytes(5000), ok=200)
        (job,) = (await client.post("/broker/queue/t/g/receive", b""))["messages"]
        await client.post("/broker/queue/t/g/nack", {"receipts": [job["receipt"]], "reason": "e" * 900})
        client.node.memory.meter.own_bytes = lambda: USED
        client.node.memory.meter.frontend_bytes = lambda: 7
        memory = (await client.get("/admin/checkup"))["memory"]
        metrics = (await client.call("GET", "/metrics", ok=200)).body.decode()
    assert sum(memory["uses"].values()) == memory["used_bytes"] == USED + 7
    assert 900 < memory["uses"]["queues"] < 1500
    assert memory["uses"]["kv"] > 5000
    assert f'ayder_memory_bytes{{use="idempotency_keys"}} {KEY_BYTES}' in metrics
    (finding,) = findings({"memory": memory})
    assert f"idempotency keys {KEY_BYTES}" in finding.text


async def test_the_warning_counts_keys_that_are_in_no_checkpoint_yet(monkeypatch):
    monkeypatch.setattr(platform, "release_free_memory", Mock())
    async with running() as client:
        await client.call("POST", "/broker/topics/t/produce?idempotency_key=k", b"v", ok=200)
        assert await warnings_with(client, KEY_BYTES) == []
        assert not platform.release_free_memory.called
        for _ in range(2):
            (warning,) = await warnings_with(client, KEY_BYTES - 1)
            assert "topics.idempotency_budget_bytes" in warning
        assert platform.release_free_memory.call_count == 1


@pytest.mark.slow
async def test_the_warning_counts_the_checkpoint_also_after_a_restart(tmp_path):
    async with node_on_disk(tmp_path) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 50})
        assert not await warnings_with(client, 200)
        await client.post("/admin/snapshot", b"")
        assert await warnings_with(client, 200)
    async with node_on_disk(tmp_path) as client:
        assert await warnings_with(client, 200)


def test_under_a_data_limit_the_meter_counts_what_that_limit_counts(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (USED, USED))
    monkeypatch.setattr(platform, "data_segment_bytes", lambda: 5)
    meter = host_info.memory_meter(host_info.memory_limit())
    meter.frontend_bytes = lambda: 7
    assert meter.used_bytes() == 5


@needs_proc
async def test_a_changed_limit_takes_effect_without_a_restart(monkeypatch):
    monkeypatch.setattr(memory_report, "LIMIT_INTERVAL_S", 0.05)
    async with running() as client:
        meter = client.node.memory.meter
        for limit, is_too_low in ((1 << 20, True), (None, False)):
            previous = meter.limit_bytes
            monkeypatch.setattr(cgroups, "memory_limit", lambda limit=limit: limit)
            await until(lambda previous=previous: meter.limit_bytes != previous)
            assert meter.limit_bytes == platform.memory_bytes()
            assert bool((await client.get("/ready"))["warnings"]) is is_too_low


@pytest.mark.parametrize(("high_bytes", "states"), [(USED + USED // 10, ["ok", "warning"]), (USED + USED // 8, ["ok"])])
async def test_near_memory_high_only_the_doctor_warns(high_bytes, states, monkeypatch):
    monkeypatch.setattr(cgroups, "memory_high", lambda: high_bytes)
    async with running() as client:
        client.node.memory.meter.own_bytes = lambda: USED
        await until(lambda: client.node.memory._high_bytes)
        memory = (await client.get("/admin/checkup"))["memory"]
        assert (await client.get("/ready"))["warnings"] == []
    assert memory["limit_bytes"] == host_info.memory_limit()
    assert [finding.state for finding in findings({"memory": memory})] == states


@pytest.mark.parametrize(("other_mib", "budget_mib"), [(100, 500), (1200, 300), (1790, 31)])
async def test_the_warning_gives_the_budget_that_fits_and_its_cost(monkeypatch, other_mib, budget_mib):
    async with running() as client:
        monkeypatch.setattr(client.node.broker.state.catalogue.key_sweeper, "total_bytes", lambda: (1990 - other_mib) << 20)
        client.node.memory.meter.own_bytes = lambda: 1990 << 20
        client.node.memory.meter.limit_bytes = 2000 << 20
        (warning,) = (await client.get("/ready"))["warnings"]
    assert f"topics.idempotency_budget_bytes to {budget_mib << 20} " in warning
    assert "stored twice" in warning
