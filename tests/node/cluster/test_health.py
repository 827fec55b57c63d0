"""The fault tolerance that any node reports, without a token, is the number of voters that can in fact be stopped."""

from itertools import combinations, product

import pytest
import trio

from ayder.model.cluster_health import assess
from ayder.raft.membership import Membership
from tests.support.hung_disks import full_disk, hung_disk
from tests.support.three_nodes import cluster_of, name_of, three_nodes


async def health_at(client):
    return (await client.call("GET", "/ready?cluster=1", headers={b"authorization": b""})).json()["cluster"]


def member(name, role, is_healthy):
    return {"node_id": name, "role": role, "healthy": is_healthy}


@pytest.mark.parametrize(
    ("voters", "outgoing"), [("a", ""), ("ab", ""), ("abc", ""), ("abcd", ""), ("abcde", "abc"), ("bcd", "abc")]
)
def test_the_fault_tolerance_is_the_most_losses_that_always_leave_a_quorum(voters, outgoing):
    membership = Membership(voters=tuple(voters), outgoing=tuple(outgoing), learners=("z",))
    for states in product((True, False), repeat=len(membership.members)):
        healthy = {name for name, state in zip(membership.members, states, strict=True) if state}
        nodes = [member(name, "learner" if name == "z" else "voter", name in healthy) for name in membership.members]
        survived = [
            losses
            for losses in range(len(healthy) + 1)
            if all(membership.has_quorum(healthy.difference(lost)) for lost in combinations(healthy, losses))
        ]
        assert assess(nodes, [half for half in (voters, outgoing) if half])["fault_tolerance"] == max(survived, default=None)


def test_a_joining_node_that_knows_no_voters_has_no_quorum():
    assert not Membership().has_quorum(["a"])


@pytest.mark.parametrize(
    ("voters", "learners", "is_healthy"), [(1, 0, True), (1, 2, False), (2, 0, False), (2, 1, False), (3, 1, True)]
)
def test_a_cluster_needs_three_voters_to_be_healthy(voters, learners, is_healthy):
    nodes = [member(str(number), role, True) for number, role in enumerate(["voter"] * voters + ["learner"] * learners)]
    assert assess(nodes)["healthy"] == is_healthy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "write_mode", "tolerance"), [(3, "sync-majority", 1), (5, "sync-majority", 2), (3, "sync-all", 0)]
)
async def test_writes_stop_exactly_when_the_reported_tolerance_is_used_up(size, write_mode, tolerance, virtual_time):
    async with cluster_of(size, cluster__write_mode=write_mode) as cluster:
        leader = cluster.leader
        assert (await health_at(leader))["healthy"]
        for left, follower in zip(range(tolerance, -1, -1), cluster.followers, strict=False):
            assert (await health_at(leader))["fault_tolerance"] == left
            await leader.call("POST", "/broker/topics/t/produce", b"x", ok=200)
            await cluster.stop(name_of(follower))
            await trio.sleep(3)
        health = await health_at(leader)
        assert (health["healthy"], health["fault_tolerance"]) == (False, None)
        assert (await leader.call("POST", "/broker/topics/t/produce", b"x")).status in (503, 504)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [full_disk, hung_disk])
async def test_a_connected_follower_that_stores_nothing_is_not_healthy(fault, virtual_time):
    async with three_nodes() as cluster:
        failed, _ = cluster.followers
        with fault(failed.node):
            await cluster.leader.call("PUT", "/kv/a/b", b"1", ok=200)
            await trio.sleep(3)
            health = await health_at(cluster.leader)
        assert [node["node_id"] for node in health["nodes"] if not node["healthy"]] == [name_of(failed)]
        assert health["summary"] == "2 of 3 voters healthy: the loss of one voter would stop writes"


@pytest.mark.slow
async def test_a_removed_founder_is_not_listed(virtual_time):
    async with three_nodes() as cluster:
        removed, kept = map(name_of, cluster.followers)
        await cluster.leader.post("/ha/membership/remove", {"node_id": removed})
        for listing in (await health_at(cluster.leader), await cluster.leader.get("/ha/nodes")):
            assert {node["node_id"] for node in listing["nodes"]} == {kept, name_of(cluster.leader)}
