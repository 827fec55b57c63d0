"""A node on a copy from before a membership change stops leading, and both sides warn. Ordinary changes have neither effect."""

import shutil

import pytest
import trio

from ayder.cli.commands.admin.diagnosis import PROBLEM, findings
from ayder.http.middleware import standalone_check
from tests.support.growing import FIRST, growing
from tests.support.soak import in_soak
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

TIMERS = {"raft__tick_ms": 100, "raft__heartbeat_interval_ms": 200, "raft__election_timeout_ms": 2000}
SECOND, THIRD, FOURTH = OTHERS = ("node-2", "node-3", "node-4")
PHRASE = "outdated membership"


async def take_snapshots(cluster, *names):
    running = list(cluster.running)
    await cluster.stop_all()
    for name in names:
        shutil.copytree(cluster.data_dir(name), cluster.disks / f"{name}.snapshot")
    for name in running:
        await cluster.start(name)
    await cluster.settle()
    await lead(cluster, FIRST)


async def lead(cluster, name):
    await until(lambda: all(node.driver.consensus.may_vote for node in cluster.nodes))
    if cluster.leader_name != name:
        await cluster.leader.post("/ha/transfer", {"node_id": name})
    await cluster.settle()


async def start_on_snapshots(cluster, *names):
    for name in names:
        shutil.rmtree(cluster.data_dir(name))
        (cluster.disks / f"{name}.snapshot").rename(cluster.data_dir(name))
        await cluster.start(name)


async def readiness(cluster, name):
    return await cluster.clients[name].get("/ready", ok=None)


async def assert_warns(cluster, name, *, of):
    """Check that ``/ready`` and ``ayder doctor`` name the other side, and do not advise starting anything."""
    ready = await readiness(cluster, name)
    assert any(PHRASE in warning and of in warning for warning in ready["warnings"]), ready
    members = (await cluster.clients[name].get("/admin/checkup"))["members"]
    found = list(findings({"ready": ready, "members": members}))
    assert {(one.state, one.mend) for one in found if PHRASE in one.text} == {(PROBLEM, "see `ayder docs lost-disk`")}
    assert not [one for one in found if one.mend.startswith("start")]
    assert f"cannot reach the voter {of}" not in str(ready)


async def assert_withdrawn(cluster, name):
    """Check that the node says why it is not ready, acknowledges no write, and serves only local reads."""
    ready = await readiness(cluster, name)
    assert not ready["ready"]
    assert any(PHRASE in reason for reason in ready["reasons"]), ready
    assert "replaying" not in str(ready)
    client = cluster.clients[name]
    await client.call("PUT", "/kv/app/doomed", b"value", ok=503)
    await client.get("/kv/app/doomed", ok=503)
    await client.get("/kv/app/doomed?consistency=local", ok=404)


@pytest.mark.parametrize("restored", [(FIRST, SECOND), (FIRST,)], ids=["majority", "minority"])
@pytest.mark.parametrize("history", ["kept running", "restarted", in_soak("checkpointed")])
async def test_both_sides_warn_of_snapshots_from_before_a_replacement(tmp_path, restored, history):
    async with growing(tmp_path, *OTHERS, **TIMERS) as cluster:
        await cluster.grow(SECOND, THIRD)
        await take_snapshots(cluster, *restored)
        await cluster.grow(FOURTH)
        await cluster.leader.post("/ha/membership/remove", {"node_id": THIRD})
        await cluster.stop(THIRD)
        await cluster.settle()
        if history == "checkpointed":
            await cluster.clients[FOURTH].post("/admin/snapshot")
        await cluster.stop(FIRST)
        await cluster.stop(SECOND)
        if history != "kept running":
            await cluster.stop(FOURTH)
            await cluster.start(FOURTH)

        await start_on_snapshots(cluster, *restored)
        await trio.sleep(13)
        for name in restored:
            await assert_warns(cluster, name, of=FOURTH)
            await assert_warns(cluster, FOURTH, of=name)
            assert THIRD not in str(await readiness(cluster, name))
            await assert_withdrawn(cluster, name)


@pytest.mark.parametrize("is_disk_lost", [False, True], ids=["snapshot", "empty disk"])
async def test_a_member_that_runs_standalone_again_is_reported_until_it_stops(tmp_path, is_disk_lost):
    async with growing(tmp_path, **TIMERS) as cluster:
        await take_snapshots(cluster, FIRST)
        await cluster.grow(SECOND, THIRD)
        await cluster.settle()
        await cluster.stop(FIRST)
        if is_disk_lost:
            shutil.rmtree(cluster.data_dir(FIRST))
            await cluster.start(FIRST)
        else:
            await start_on_snapshots(cluster, FIRST)
        await trio.sleep(13)
        await assert_warns(cluster, SECOND, of=FIRST)
        if is_disk_lost:  # it has a new cluster id, so the members' signatures mean no more to it than a stranger's
            assert (await readiness(cluster, FIRST))["warnings"] == []
        else:
            await assert_warns(cluster, FIRST, of=SECOND)
            await assert_withdrawn(cluster, FIRST)

        await cluster.stop(FIRST)
        await trio.sleep(11)
        (warning,) = cluster.clients[SECOND].node.warnings
        assert f"cannot reach the voter {FIRST}" in warning


async def add_learners(cluster, *names):
    for name in names:
        await cluster.start(name)
        await cluster.leader.post("/ha/membership/add", cluster.addition(name))
    await cluster.settle()


async def go_back(cluster, *names):
    await trio.sleep(3)  # the members report their progress every second
    for name in names:
        await cluster.stop(name)
    await start_on_snapshots(cluster, *names)
    await trio.sleep(15)


async def test_both_sides_warn_of_snapshots_from_the_middle_of_a_replacement(tmp_path):
    async with growing(tmp_path, *OTHERS, **TIMERS) as cluster:
        await cluster.grow(SECOND, THIRD)
        await add_learners(cluster, FOURTH)
        await take_snapshots(cluster, FIRST, SECOND)
        await cluster.promote(FOURTH)
        await cluster.leader.post("/ha/membership/remove", {"node_id": THIRD})
        await cluster.stop(THIRD)
        await go_back(cluster, FIRST, SECOND)
        for _ in range(8):  # the warnings must last through several of the usual intervals between reports
            await assert_warns(cluster, FIRST, of=FOURTH)
            await assert_warns(cluster, FOURTH, of=FIRST)
            await trio.sleep(3)
        assert THIRD not in str(await readiness(cluster, FIRST))


async def test_both_sides_warn_of_a_snapshot_from_the_middle_of_a_conversion(tmp_path):
    async with growing(tmp_path, **TIMERS) as cluster:
        await add_learners(cluster, SECOND, THIRD)
        shutil.copytree(cluster.data_dir(FIRST), tmp_path / f"{FIRST}.snapshot")
        await cluster.promote(SECOND, THIRD)
        await go_back(cluster, FIRST)
        await assert_warns(cluster, FIRST, of=SECOND)
        await assert_withdrawn(cluster, FIRST)
        assert "lost entries that it had acknowledged" in str(await readiness(cluster, SECOND))


@pytest.mark.parametrize("is_standalone", [False, True], ids=["sole member", "standalone again"])
async def test_removed_nodes_that_elect_a_leader_on_their_snapshots_withdraw(tmp_path, is_standalone):
    async with growing(tmp_path, **TIMERS) as cluster:
        await cluster.grow(SECOND, THIRD)
        await take_snapshots(cluster, SECOND, THIRD)
        await cluster.leader.post("/ha/membership/remove", {"node_ids": [SECOND, THIRD]})
        if is_standalone:
            await cluster.stop(FIRST)
            await cluster.start(FIRST)
        await go_back(cluster, SECOND, THIRD)
        await assert_withdrawn(cluster, SECOND)
        await assert_withdrawn(cluster, THIRD)
        assert (await readiness(cluster, FIRST))["ready"]


async def run_outdated_cluster(cluster, leader):
    """Replace the third member by the fourth, and go back to the first three, while the fourth is down."""
    await cluster.grow(SECOND, THIRD)
    await take_snapshots(cluster, FIRST, SECOND, THIRD)
    await cluster.grow(FOURTH)
    await cluster.leader.post("/ha/membership/remove", {"node_id": THIRD})
    await trio.sleep(3)
    await cluster.stop_all()
    await start_on_snapshots(cluster, FIRST, SECOND, THIRD)
    await cluster.settle()
    await lead(cluster, leader)


@pytest.mark.parametrize("leader", [FIRST, THIRD], ids=["still a member", "removed since"])
async def test_a_leader_withdraws_as_soon_as_a_newer_member_returns_and_until_it_restarts(tmp_path, leader):
    async with growing(tmp_path, *OTHERS, **TIMERS) as cluster:
        await run_outdated_cluster(cluster, leader)
        await cluster.start(FOURTH)
        await trio.sleep(1)
        assert not (await readiness(cluster, leader))["ready"]

        await cluster.stop(FOURTH)
        await trio.sleep(15)
        for name in (FIRST, SECOND, THIRD):
            await assert_withdrawn(cluster, name)

        await cluster.stop_all()
        for name in (FIRST, SECOND, THIRD):
            await cluster.start(name)
        await cluster.settle()


@pytest.mark.parametrize("flaw", ["wrong signature", "the id may be public"])
async def test_a_stranger_cannot_stop_a_standalone_node(tmp_path, flaw):
    async with growing(tmp_path, **TIMERS) as cluster:
        if flaw == "the id may be public":
            await cluster.grow(SECOND)
            await cluster.leader.post("/ha/membership/remove", {"node_id": SECOND})
            await cluster.stop_all()
            await cluster.start(FIRST)
            await cluster.settle()
        client = cluster.clients[FIRST]
        claim = b"stranger 1000000"
        signature = standalone_check._sign(client.node, claim, receiver=SECOND if flaw == "wrong signature" else FIRST)
        await client.call("GET", "/ready", headers={"Ayder-Membership": (claim + b" " + signature).decode()}, ok=200)
        await client.call("PUT", "/kv/app/key", b"value", ok=200)


async def test_both_sides_warn_if_the_newer_members_return_and_elect_a_leader(tmp_path):
    async with growing(tmp_path, *OTHERS, **TIMERS) as cluster:
        await cluster.grow(SECOND, THIRD)
        await take_snapshots(cluster, FIRST, SECOND)
        await cluster.grow(FOURTH)
        await lead(cluster, THIRD)
        await cluster.leader.post("/ha/membership/remove", {"node_id": FIRST})
        await trio.sleep(3)
        await cluster.stop_all()

        await start_on_snapshots(cluster, FIRST, SECOND)
        await cluster.settle()
        await cluster.leader.call("PUT", "/kv/app/key", b"value", ok=200)
        await cluster.start(THIRD)
        await cluster.start(FOURTH)
        await until(lambda: any(cluster.clients[name].node.driver.ready for name in (THIRD, FOURTH)))
        await trio.sleep(20)
        for name in (THIRD, FOURTH):
            await assert_warns(cluster, FIRST, of=name)
            await assert_warns(cluster, SECOND, of=name)
            await assert_warns(cluster, name, of=SECOND)


async def test_ordinary_changes_cause_no_warning(tmp_path, caplog):
    async with growing(tmp_path, *OTHERS, **TIMERS) as cluster:
        await cluster.grow(SECOND, THIRD)

        # A member misses the addition of the node that then leads.
        await cluster.stop(THIRD)
        await cluster.grow(FOURTH)
        await lead(cluster, FOURTH)
        await cluster.start_all()
        await trio.sleep(8)

        # Members miss their own removal, and keep dialling.
        await lead(cluster, FIRST)
        await cluster.stop(THIRD)
        await cluster.leader.post("/ha/membership/remove", {"node_ids": list(OTHERS)})
        await cluster.start(THIRD)
        await trio.sleep(8)
        assert f"{THIRD} is not a member" in str(await readiness(cluster, THIRD))

        # The remaining node is standalone again.
        await cluster.stop(FIRST)
        await cluster.start(FIRST)
        await trio.sleep(13)
    assert PHRASE not in caplog.text
