"""Network partitions: an isolated leader's writes are never visible, and a returning node causes no disruption."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.calls import create, linearizable, local, produce
from tests.system.cluster.local import ELECTION_TIMEOUT_MS, Cluster, NodeStatus
from tests.system.cluster.proxy import open_network

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


async def test_an_uncommitted_write_is_never_visible_and_is_rolled_back(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        async with open_network(cluster.addresses, seed=3) as network:
            cluster.proxied = {names: link.port for names, link in network.links.items()}
            await trio.to_thread.run_sync(cluster.start)
            await trio.to_thread.run_sync(create, cluster)
            await trio.to_thread.run_sync(produce, cluster, ["kept"])
            deposed = await trio.to_thread.run_sync(cluster.wait_leader)
            others = [name for name in cluster.names if name != deposed]
            network.isolate([deposed])
            target = "/broker/topics/t/produce?partition=0&timeout_ms=300"
            reply = await trio.to_thread.run_sync(cluster.client(deposed).request, "POST", target, b"lonely")
            assert (reply.status, reply.json["outcome"]) == (504, "unknown"), reply
            assert await trio.to_thread.run_sync(local, cluster, deposed) == ["kept"], "it shows what is not committed"
            leader = await trio.to_thread.run_sync(cluster.wait_leader, others)
            reply = await trio.to_thread.run_sync(
                cluster.client(leader).request, "POST", "/broker/topics/t/produce?partition=0", b"winner"
            )
            assert (reply.status, reply.json["offset"]) == (200, 1), reply
            network.heal()
            await trio.to_thread.run_sync(cluster.wait_agreed)
            assert all(local(cluster, name) == ["kept", "winner"] for name in cluster.names)


def wait_leaderless(cluster: Cluster, name: str) -> NodeStatus:
    """Wait until a node has given up on its leader, and return its status."""

    def leaderless() -> NodeStatus | None:
        status = cluster.status_of(name)
        return status if status is not None and status.leader is None else None

    return wait_for(leaderless, f"{name} still follows a leader")


async def test_a_node_that_was_cut_off_does_not_depose_the_leader(tmp_path: Path) -> None:
    """Without pre-vote, the node would return with a higher term and force an election."""
    with Cluster(tmp_path) as cluster:
        leader, cut_off = "n1", "n3"
        cluster.election_timeouts_ms[cut_off] = ELECTION_TIMEOUT_MS
        async with open_network(cluster.addresses, seed=12) as network:
            cluster.proxied = {names: link.port for names, link in network.links.items()}
            await trio.to_thread.run_sync(cluster.start)
            await trio.to_thread.run_sync(create, cluster)
            await trio.to_thread.run_sync(cluster.make_leader, leader, HANG_S)
            before = await trio.to_thread.run_sync(cluster.wait_agreed)
            network.isolate([cut_off])
            await trio.to_thread.run_sync(produce, cluster, [f"m-{n}" for n in range(5)])
            await trio.sleep(4.0)  # long enough for two elections, if the node started any
            lonely = await trio.to_thread.run_sync(wait_leaderless, cluster, cut_off)
            assert (lonely.term, lonely.ready) == (before.term, False)
            network.heal()
            after = await trio.to_thread.run_sync(cluster.wait_agreed)
            assert (after.leader, after.term) == (leader, before.term)
            assert await trio.to_thread.run_sync(linearizable, cluster) == await trio.to_thread.run_sync(local, cluster, cut_off)
