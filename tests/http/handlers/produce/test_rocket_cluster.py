"""Rocket topics in a cluster: only the leader serves them, and a change of leader ends every epoch."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tests.support.three_nodes import Cluster, hand_over, name_of, three_nodes
from tests.support.waiting import until

PRODUCE = "/broker/topics/r/produce?partition=0"
RECORDS = "/broker/topics/r/0/records"


async def begin(cluster: Cluster) -> str:
    """Create a rocket topic with one record and one commit, and return its epoch."""
    leader = cluster.leader
    await leader.post("/broker/topics", {"name": "r", "partitions": 1, "storage": "rocket"})
    epoch = (await leader.post(PRODUCE, b"first"))["epoch"]
    await leader.post("/broker/commit", {"topic": "r", "group": "g", "partition": 0, "offset": 0})
    await cluster.settle()
    return str(epoch)


@pytest.mark.slow
async def test_followers_store_nothing_and_redirect_to_the_leader() -> None:
    async with three_nodes(cluster__forward=False) as cluster:
        epoch = await begin(cluster)
        for follower in cluster.followers:
            assert (await follower.call("POST", PRODUCE, b"v")).status == 307
            assert (await follower.call("GET", RECORDS + "?redirect=1")).status == 307
            assert (await follower.get(RECORDS, ok=503))["error"] == "not_leader"
            local = await follower.get(RECORDS + "?consistency=local", ok=503)
            assert local["error"] == "not_leader", "there is nothing of it here, however old"
            assert (await follower.post(PRODUCE + "&forward=1", b"by way of a follower"))["epoch"] == epoch
            page = await follower.get(RECORDS + "?forward=1")
            assert (page["epoch"], page["messages"][0]["value"]) == (epoch, "first")
            assert follower.node.rocket.epochs == 0 and follower.node.rocket.memory.used_bytes == 0
        assert (await cluster.leader.get(RECORDS + "?consistency=local"))["count"] == 3


@pytest.mark.slow
async def test_rk2_a_change_of_leader_begins_a_new_epoch() -> None:
    async with three_nodes() as cluster:
        old_leader, epoch = cluster.leader, await begin(cluster)
        assert old_leader.node.rocket.memory.used_bytes > 0
        leader = await hand_over(cluster)
        assert leader is not old_leader
        assert old_leader.node.rocket.memory.used_bytes == 0, "given back when leadership went, not when somebody asks"
        for target in (f"{RECORDS}?epoch={epoch}", f"/broker/consume/r/g/0?epoch={epoch}"):
            assert (await leader.get(target, ok=409))["error"] == "epoch_changed"
        assert (await leader.post(f"{PRODUCE}&epoch={epoch}", b"v", ok=409))["error"] == "epoch_changed"
        page = await leader.get("/broker/consume/r/g/0")
        assert (page["count"], page["committed_offset"]) == (0, None) and page["epoch"] != epoch
        assert (await leader.post(PRODUCE, b"second"))["offset"] == 0


@pytest.mark.slow
async def test_rk2_a_reelected_leader_does_not_resume_its_old_epoch() -> None:
    async with three_nodes() as cluster:
        first, epoch = cluster.leader, await begin(cluster)
        await hand_over(cluster)
        while cluster.leader is not first:
            await cluster.leader.post("/ha/transfer", {"node_id": name_of(first)})
            await until(lambda: first.node.driver.ready)
            await cluster.settle()
        assert (await first.get(f"{RECORDS}?epoch={epoch}", ok=409))["error"] == "epoch_changed"
        assert (await first.get(RECORDS))["high_watermark"] == 0


@pytest.mark.slow
async def test_rk2_a_poll_on_a_deposed_leader_gets_an_error(nursery: trio.Nursery) -> None:
    async with three_nodes() as cluster:
        await begin(cluster)
        seen: list[Any] = []
        leader = cluster.leader

        async def poll() -> None:
            seen.append(await leader.call("GET", RECORDS + "?offset=1&wait_ms=20000"))

        nursery.start_soon(poll)
        await until(lambda: leader.node.broker.wakeups.events)
        await hand_over(cluster)
        await until(lambda: seen)
        assert seen[0].status == 409 and seen[0].json()["error"] == "epoch_changed"


@pytest.mark.slow
async def test_rk1_no_node_of_the_cluster_logs_a_record() -> None:
    async with three_nodes() as cluster:
        await begin(cluster)
        before = [client.node.broker.store.last_index for client in cluster.clients.values()]
        for n in range(50):
            await cluster.leader.post(PRODUCE, b"%d" % n)
        await cluster.settle()
        assert [client.node.broker.store.last_index for client in cluster.clients.values()] == before
