"""A continuous query that has failed or drops records is reported until the problem is gone."""

from __future__ import annotations

import pytest

from ayder.cli.commands.admin.diagnosis import WARNING, findings
from ayder.streams.continuous.health import DROP_WARNING_MS
from tests.streams.erased_keys import SETTINGS
from tests.streams.stream_requests import COUNT, produce, put, until_read
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until


async def report(client):
    """Return the warnings of ``/ready``, the two gauges, and the findings of ``ayder doctor``."""
    lines = (await client.call("GET", "/metrics")).body.decode().splitlines()
    gauges = [
        float(one.split()[1]) for kind in ("failed", "dropping") for one in lines if one.startswith(f"ayder_streams_{kind} ")
    ]
    found = findings({"streams": await client.get("/streams?consistency=local")})
    return (await client.get("/ready"))["warnings"], gauges, [one.text for one in found if one.state == WARNING]


@pytest.mark.slow
async def test_every_member_reports_a_failed_query_until_it_is_deleted():
    async with three_nodes() as cluster:
        leader = cluster.leader
        await produce(leader, "clicks", {"user": "a", "at": 1})
        await put(leader, "visitors", COUNT)
        await until_read(leader, "visitors")
        await leader.call("DELETE", "/broker/topics/clicks", ok=200)
        await until(lambda: all(one.node.streams.health.failed() for one in cluster.clients.values()))
        for client in cluster.clients.values():
            (warning,), gauges, (finding,) = await report(client)
            assert warning.startswith("1 continuous query failed") and "visitors" not in warning
            assert gauges == [1, 0] and "visitors failed" in finding and "deleted" in finding
        await leader.call("DELETE", "/streams/visitors", ok=200)
        assert await report(leader) == ([], [0, 0], [])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("value", "text"),
    [({"at": 1}, "1 late"), ({}, "1 without a time"), ([], "1 undecodable")],
)
async def test_dropped_records_are_reported_for_a_while(value, text):
    async with running() as client:
        await produce(client, "clicks", {"user": "a", "at": 500})
        await put(client, "visitors", COUNT)
        await until_read(client, "visitors")
        assert await report(client) == ([], [0, 0], [])
        await produce(client, "clicks", value)
        assert (await until_read(client, "visitors"))["dropping"]
        (warning,), gauges, (finding,) = await report(client)
        assert "dropped records" in warning and gauges == [0, 1] and "visitors" in finding and text in finding
        health = client.node.streams.health
        later_ms = health.now_ms() + DROP_WARNING_MS
        health.now_ms = lambda: later_ms
        await produce(client, "clicks", {"user": "a", "at": 501})
        assert not (await until_read(client, "visitors"))["dropping"]
        assert await report(client) == ([], [0, 0], [])


@pytest.mark.slow
async def test_the_warning_about_dropped_records_survives_a_restart(tmp_path):
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await produce(client, "clicks", {"at": 500}, {"at": 1})
        await put(client, "visitors", COUNT)
        await until_read(client, "visitors")
        await client.post("/admin/snapshot")
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        assert (await report(client))[1] == [0, 1]


async def test_a_query_reports_that_it_waits_for_an_empty_partition() -> None:
    window = {"size_ms": 100, "time_field": "at"}
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        await produce(client, "t", {"at": 1}, {"at": 500})
        await put(client, "s", {"source": {"topic": "t"}, "window": window, "into": {"topic": "out"}, "idle_ms": 0})
        assert "partitions 1, 2 of t" in (await until_read(client, "s"))["waits_for"]
        for partition in (1, 2):
            await produce(client, "t", {"at": 500}, partition=partition)
        assert (await until_read(client, "s", lambda status: status["rows_out"] == 1))["waits_for"] is None
