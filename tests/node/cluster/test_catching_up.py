"""A member that catches up is sent each byte once, is ready only when it has caught up, and never copies damage."""

import pytest
import trio

from ayder.storage.snapshots.install import IncomingSet
from ayder.storage.snapshots.snapshot_set import SnapshotSets
from tests.support.catching_up import (
    SETTINGS,
    assert_converges,
    bytes_after_an_absence,
    bytes_on_a_slow_link,
    fill,
    flip_a_bit,
    pack,
    until_ready,
    wipe,
)
from tests.support.slow_links import slow_links
from tests.support.soak import in_soak
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_a_short_absence_and_a_leader_change_cost_only_the_missed_entries(virtual_time, tmp_path):
    assert 200_000 < await bytes_after_an_absence(tmp_path, kept=12, missed=4) < 220_000


@pytest.mark.soak
async def test_an_absent_member_holds_back_packing_only_within_the_limit(virtual_time, tmp_path):
    sent = await bytes_after_an_absence(tmp_path, kept=4, missed=12, storage__follower_lag_bytes=100_000)
    assert sent > 16 * 50_000, "a snapshot"


@pytest.mark.parametrize("as_snapshot", [False, True], ids=["entries", "snapshot"])
async def test_the_log_crosses_a_slow_link_once(virtual_time, tmp_path, as_snapshot):
    count, size, bytes_per_s = (2, 300_000, 100_000) if as_snapshot else (3, 600_000, 400_000)  # each message outlasts a timeout
    sent, log_bytes = await bytes_on_a_slow_link(tmp_path, count, size, bytes_per_s, as_snapshot=as_snapshot)
    assert log_bytes * 0.99 < sent < log_bytes * 1.1


# -- readiness ----------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("absence", ["restart", "partition"])
async def test_a_returning_follower_is_not_ready_until_it_has_caught_up(virtual_time, tmp_path, absence):
    async with slow_links() as links, three_nodes(tmp_path, **SETTINGS) as cluster:
        name, network = name_of(cluster.followers[0]), cluster.leader.node.members.network
        if absence == "restart":
            await cluster.stop(name)
        else:
            links[name].delay_s = 3600
        await fill(cluster.leader, 4, 300_000)
        await trio.sleep(3)
        links[name].delay_s, links[name].bytes_per_s = 0, 500_000
        if absence == "restart":
            await cluster.start(name)
        else:
            for peer in (*network._outbound.values(), *cluster.clients[name].node.members.network._outbound.values()):
                peer.redial()
        await until_ready(cluster, name)


async def test_a_distant_follower_stays_ready_under_constant_writes_until_its_link_is_too_slow(virtual_time):
    async def write():
        while True:
            await leader.post("/broker/topics/t/produce", bytes(5000))
            await trio.sleep(0.02)

    async with slow_links() as links, three_nodes(**SETTINGS) as cluster, trio.open_nursery() as nursery:
        leader, follower = cluster.leader, cluster.followers[0]
        links[name_of(follower)].delay_s = 0.1
        nursery.start_soon(write)
        for _ in range(120):
            await trio.sleep(0.02)
            assert follower.node.starting_reasons == []
        assert follower.node.broker.applied_index < leader.node.broker.applied_index
        links[name_of(follower)].bytes_per_s = 20_000
        await until(lambda: follower.node.starting_reasons == ["this follower is catching up"], seconds=8)
        nursery.cancel_scope.cancel()


# -- damage -------------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("log", [in_soak("packed"), "packed and verified earlier", "plain"])
async def test_a_leader_repairs_its_damage_before_it_fills_a_new_disk(virtual_time, tmp_path, log):
    async with three_nodes(tmp_path, **SETTINGS, storage__pack=log != "plain") as cluster:
        leader, name = cluster.leader, name_of(cluster.followers[0])
        leader.node.driver.consensus.log.cache_bytes = 0
        values = await fill(leader, 8)
        await pack(cluster)
        if log == "packed and verified earlier":
            leader.node.snapshots.pin().release()
        flip_a_bit(tmp_path / name_of(leader) / "log", values[2])
        term = leader.node.driver.consensus.current_term
        await wipe(cluster, name)
        await cluster.start(name)
        await until_ready(cluster, name)
        assert leader.node.driver.consensus.current_term == term
        assert (leader.node.broker.known_damage.found, cluster.clients[name].node.driver.snapshots.counts.failed) == (1, 0)
        await assert_converges(cluster, name, values)


@pytest.mark.parametrize("damaged", [in_soak(1), 2])
async def test_an_idle_leader_replaces_damaged_checkpoints_for_a_new_disk(virtual_time, tmp_path, damaged):
    async with three_nodes(tmp_path, **SETTINGS) as cluster:
        leader, name = cluster.leader, name_of(cluster.followers[0])
        await fill(leader, 1)
        await pack(cluster)
        for path in sorted((tmp_path / name_of(leader)).glob("checkpoints/*.ckp"))[-damaged:]:
            path.write_bytes(path.read_bytes()[:-1] + b"?")
        await wipe(cluster, name)
        await cluster.start(name)
        await until_ready(cluster, name, 20)
        assert cluster.clients[name].node.driver.snapshots.counts.installed == 1


async def test_a_segment_that_is_damaged_after_its_arrival_is_fetched_again_alone(virtual_time, tmp_path, monkeypatch):
    def damage_first(incoming, manifest):
        monkeypatch.setattr(IncomingSet, "check", check)
        flip_a_bit(tmp_path / name / "incoming/log", values[2])
        check(incoming, manifest)

    check = IncomingSet.check
    async with three_nodes(tmp_path, **SETTINGS) as cluster:
        name = name_of(cluster.followers[0])
        values = await fill(cluster.leader, 12)
        await pack(cluster)
        await wipe(cluster, name)
        monkeypatch.setattr(IncomingSet, "check", damage_first)
        await cluster.start(name)
        await until_ready(cluster, name)
        counts = cluster.clients[name].node.driver.snapshots.counts
        assert counts.failed == 1 and 12 * 50_000 < counts.received_bytes < 18 * 50_000
        await assert_converges(cluster, name, values)


@pytest.mark.soak
async def test_damage_that_the_sender_does_not_notice_is_not_installed(virtual_time, tmp_path, monkeypatch):
    """Without its verification, the leader computes the snapshot's checksums from the damaged files."""
    async with three_nodes(tmp_path, **SETTINGS) as cluster:
        leader, name = cluster.leader, name_of(cluster.followers[0])
        values = await fill(leader, 8)
        await pack(cluster)
        flip_a_bit(tmp_path / name_of(leader) / "log", values[2])
        monkeypatch.setattr(f"{SnapshotSets.__module__}.verify_segment_file", lambda *_: None)
        await wipe(cluster, name)
        await cluster.start(name)
        counts = cluster.clients[name].node.driver.snapshots.counts
        await until(lambda: counts.failed == 2)
        assert counts.installed == 0
        await leader.node.cleaner.scrubber.scrub()
        await assert_converges(cluster, name, values)
