"""``GET /ready``: the ``role`` parameter, and the warning about tables that wait for space."""

import pytest

from ayder.kv import api as kv_api
from tests.streams.latest_tables import TABLE, record, send
from tests.support.in_process import running
from tests.support.three_nodes import hand_over, name_of, three_nodes
from tests.support.waiting import until


@pytest.mark.slow
async def test_only_the_leader_is_ready_for_the_role_of_leader(virtual_time):
    async with three_nodes() as cluster:
        for _ in range(2):
            assert (await cluster.leader.holding("").get("/ready?role=leader"))["ready"]
            for follower in cluster.followers:
                body = await follower.holding("").get("/ready?role=leader&forward=1", ok=503)
                assert not body["ready"] and body["leader"] == name_of(cluster.leader)
                assert "this node is not the leader" in body["reasons"]
            await hand_over(cluster)

        leader = cluster.leader
        for follower in cluster.followers:
            await cluster.stop(name_of(follower))
        await until(lambda: leader.node.starting_reasons)
        await leader.get("/ready?role=leader", ok=503)


async def test_a_standalone_node_leads_until_it_stops_and_another_role_is_rejected():
    async with running() as client:
        await client.get("/ready?role=leader", ok=200)
        await client.get("/ready?role=primary", ok=400)
        client.node.begin_stop()
        await client.get("/ready?role=leader", ok=503)


async def test_a_node_warns_while_a_table_waits_for_space(monkeypatch, virtual_time):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.call("PUT", "/streams/latest", TABLE, ok=200)
        with monkeypatch.context() as patch:
            patch.setattr(kv_api, "_FULL_RATIO", 0)
            await send(client, record(b"ann", b"1"))
            await until(lambda: len(client.node.warnings) == 2)  # the other says that the store is full
            warnings = " ".join((await client.get("/ready"))["warnings"])
            assert "waits for space in the KV store" in warnings
            assert "latest" not in warnings
        await until(lambda: not client.node.warnings)
        await until(lambda: client.node.streams.records == 1)
