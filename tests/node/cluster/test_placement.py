"""Nodes measure their links and disks, warn of slow ones, and move leadership to a better voter."""

from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from ayder.cli.commands.admin.diagnosis import findings
from ayder.config.loading import ConfigError, load_config
from ayder.raft.peers.network import PeerNetwork
from tests.http.scrapes import only, scrape
from tests.support.hung_disks import full_disk, hung_disk, slow_disk
from tests.support.in_process_cluster import members_toml
from tests.support.slow_links import slow_links
from tests.support.soak import in_soak
from tests.support.three_nodes import cluster_of, eligible, name_of, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("virtual_time")

TIMERS = {"raft__tick_ms": 100, "raft__heartbeat_interval_ms": 200, "raft__election_timeout_ms": 2000}
PRODUCE = "/broker/topics/t/produce"


async def transfer(cluster, name):
    await cluster.leader.post("/ha/transfer", {"node_id": await eligible(cluster.clients[name])})
    await led_by(cluster, name)


async def led_by(cluster, *names, seconds=60):
    await until(lambda: cluster.leader_name in names, f"none of {names} leads", seconds, interval=0.1)


def term(cluster):
    return max(node.driver.consensus.current_term for node in cluster.nodes)


@asynccontextmanager
async def writes(cluster):
    async def write():
        while True:
            if cluster.leader_name is not None:
                await cluster.leader.call("POST", PRODUCE, b"x")
            await trio.sleep(0.5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        yield
        nursery.cancel_scope.cancel()


async def warnings(client, phrase):
    """Return the node's own warnings with this phrase. None of them changes the status of ``/ready``."""
    return [text for text in (await client.get("/ready"))["warnings"] if phrase in text and not text.startswith("leader ")]


@pytest.mark.slow
async def test_every_member_follows_the_round_trips_and_sync_times_of_the_others():
    async with slow_links() as links, three_nodes(**TIMERS) as cluster:
        await transfer(cluster, "n1")
        follower = cluster.clients["n2"]
        async with slow_disk(cluster.clients["n3"].node, 0.02), writes(cluster):
            for round_trip_s in (0.06, 0.01):
                links["n3"].delay_s = round_trip_s / 2
                await trio.sleep(6)
                metrics = await scrape(follower)
                assert only(metrics, "ayder_raft_peer_round_trip_seconds", peer="n3") == pytest.approx(round_trip_s, abs=0.002)
                assert only(metrics, "ayder_raft_peer_round_trip_seconds", peer="n1") < 0.002
            assert only(metrics, "ayder_raft_peer_sync_seconds", peer="n3") == pytest.approx(0.02, abs=0.002)
            assert only(await scrape(cluster.clients["n3"]), "ayder_raft_sync_seconds") == pytest.approx(0.02, abs=0.002)
            members = (await follower.get("/admin/checkup"))["members"]
        _, far = (finding.text for finding in findings({"members": members}) if finding.subject == "links")
        assert far.startswith("a round trip to n3 takes 10.")
        assert "a disk sync there takes 20." in far


@pytest.mark.slow
async def test_a_preferred_leader_with_a_slow_disk_hands_over_once_and_returns_when_the_disk_recovers(caplog):
    async with three_nodes(cluster__preferred_leaders="n1", **TIMERS) as cluster:
        await led_by(cluster, "n1")
        first, before = cluster.leader, term(cluster)
        async with slow_disk(first.node, 0.7), writes(cluster):
            await until(lambda: first.node.warnings, seconds=15, interval=0.1)
            assert await warnings(first, "much slower than its followers'")
            assert await warnings(first, "CPU limit")
            assert only(await scrape(first), "ayder_raft_leader_disk_slow") == 1
            await led_by(cluster, "n2", "n3", seconds=20)
            await trio.sleep(30)
            assert term(cluster) == before + 1
        assert "transferring leadership because this node's disk is much slower" in caplog.text
        assert "a sync takes 700 ms" in caplog.text
        assert only(await scrape(first), "ayder_raft_hand_overs_total", reason="slow_disk") == 1
        assert first.node.warnings == []

        await led_by(cluster, "n1")  # although no client writes any more
        last_index = first.node.driver.consensus.last_index
        await trio.sleep(12)
        assert first.node.driver.consensus.last_index == last_index


@pytest.mark.slow
@pytest.mark.parametrize("afterwards", [nullcontext, in_soak(writes)], ids=["idle", "busy"])
async def test_a_disk_that_was_slow_for_six_seconds_causes_no_hand_over(afterwards):
    async with three_nodes(**TIMERS) as cluster:
        before = term(cluster)
        async with writes(cluster):
            await trio.sleep(10)
            async with slow_disk(cluster.leader.node, 0.15):
                await trio.sleep(6)
        async with afterwards(cluster):
            await trio.sleep(35)
        assert term(cluster) == before
        assert cluster.leader.node.warnings == []


@pytest.mark.slow
async def test_a_disk_that_stays_slow_causes_a_hand_over_within_a_minute_of_a_single_write():
    async with three_nodes(**TIMERS) as cluster:
        async with writes(cluster):
            await trio.sleep(10)
        await trio.sleep(2)
        async with slow_disk(cluster.leader.node, 0.15):
            await cluster.leader.produce("t", b"x")
            await led_by(cluster, *map(name_of, cluster.followers), seconds=60)


def drop_messages(patch, *directions):
    """Lose the messages from each source to its target, while their connection stays open."""
    send = PeerNetwork.send

    def send_others(network, to, message):
        if (network.node_id, to) not in directions:
            send(network, to, message)

    patch.setattr(PeerNetwork, "send", send_others)


@pytest.mark.slow
@pytest.mark.parametrize("direction", [("n1", "n3"), ("n3", "n1")], ids="-".join)
async def test_a_preferred_leader_takes_over_only_when_it_reaches_every_voter_that_is_up(direction, monkeypatch):
    async with three_nodes(cluster__preferred_leaders="n1", **TIMERS) as cluster:
        await transfer(cluster, "n2")
        before = term(cluster)
        drop_messages(monkeypatch, direction)
        await trio.sleep(20)
        assert term(cluster) == before
        await cluster.stop("n3")
        await led_by(cluster, "n1", seconds=20)


@pytest.mark.slow
async def test_a_stopping_leader_passes_over_a_preferred_voter_that_reaches_fewer(monkeypatch):
    async with cluster_of(5, cluster__preferred_leaders="n1", **TIMERS) as cluster:
        await transfer(cluster, "n2")
        drop_messages(monkeypatch, ("n1", "n3"))
        await trio.sleep(6)
        await cluster.stop("n2", is_orderly=True)
        await led_by(cluster, "n1", "n3", "n4", "n5")
        assert cluster.leader_name in ("n4", "n5")


@pytest.mark.soak
async def test_disks_that_all_become_slow_cause_no_hand_over():
    async with three_nodes(**TIMERS) as cluster, writes(cluster):
        await trio.sleep(10)
        before, (one, two, three) = term(cluster), cluster.nodes
        async with slow_disk(one, 0.3), slow_disk(two, 0.3), slow_disk(three, 0.3):
            await trio.sleep(20)
        await trio.sleep(15)
        assert term(cluster) == before


@pytest.mark.slow
async def test_manual_transfers_are_undone_four_times_in_ten_minutes_across_restarts(tmp_path, virtual_time):
    async with three_nodes(tmp_path, cluster__preferred_leaders="n1", **TIMERS) as cluster:
        await transfer(cluster, "n1")
        for name in ("n2", "n3", "n2", "n3"):
            await transfer(cluster, name)
            await led_by(cluster, "n1")
        await cluster.stop("n2")
        await cluster.start_all()
        await transfer(cluster, "n2")
        await trio.sleep(20)
        assert cluster.leader_name == "n2"
        async with slow_disk(cluster.leader.node, 0.7), writes(cluster):
            await trio.sleep(20)
            assert await warnings(cluster.clients["n2"], "4 hand-overs in ten minutes")
        virtual_time.jump(600)
        await led_by(cluster, "n1")


@pytest.mark.slow
@pytest.mark.parametrize("fault", [in_soak("stopped"), in_soak("hung disk"), "full disk", "not ready"])
async def test_a_preferred_leader_is_not_chosen_while_it_is_unfit(fault):
    async with three_nodes(cluster__preferred_leaders="n1", **TIMERS) as cluster:
        await transfer(cluster, "n2")
        leader, node = cluster.leader, cluster.clients["n1"].node
        if fault == "stopped":
            await cluster.stop("n1")
        if fault == "not ready":
            node.begin_stop()
        disk = {"hung disk": hung_disk, "full disk": full_disk}.get(fault, nullcontext)
        with disk(node):
            async with writes(cluster):
                await trio.sleep(15)
        assert only(await scrape(leader), "ayder_raft_hand_overs_total", reason="not_preferred") == 0


@pytest.mark.slow
async def test_a_stalled_leader_says_why_it_hands_over_and_the_others_count_that(caplog):
    async with three_nodes(**TIMERS) as cluster:
        first = cluster.leader
        others = [await eligible(client) for client in cluster.followers]
        async with slow_disk(first.node, 4), writes(cluster):
            await led_by(cluster, *others)
        assert "transferring leadership because the disk does not respond" in caplog.text
        assert len(cluster.leader.node.placement._policy.recent_ms) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_stopping", [False, True], ids=["transfer", "stop"])
@pytest.mark.parametrize(("preferred", "successor"), [("n1", "n2"), ("n1,n3", "n3")])
async def test_any_hand_over_prefers_a_listed_voter_and_then_the_nearest(preferred, successor, is_stopping):
    async with slow_links() as links, three_nodes(cluster__preferred_leaders=preferred, **TIMERS) as cluster:
        await transfer(cluster, "n1")
        links["n3"].delay_s = 0.03
        await trio.sleep(6)
        if is_stopping:
            await cluster.stop("n1", is_orderly=True)
        else:
            await cluster.leader.post("/ha/transfer", {})
        await led_by(cluster, "n2", "n3")
        assert cluster.leader_name == successor


@pytest.mark.slow
async def test_the_leader_warns_of_a_backlog_that_is_older_than_a_writes_timeout():
    async with slow_links() as links, three_nodes(**TIMERS) as cluster:
        leader, far = cluster.leader, name_of(cluster.followers[0])
        links[far].bytes_per_s = 50_000
        await leader.produce("t", bytes(600_000))
        await trio.sleep(4)
        assert not await warnings(leader, "backlog")
        await trio.sleep(4)
        (warning,) = await warnings(leader, "backlog")
        assert f"backlog of {far} is" in warning
        metrics = await scrape(leader)
        assert only(metrics, "ayder_raft_backlogs_overdue") == 1
        assert only(metrics, "ayder_raft_peer_backlog_seconds", peer=far) == pytest.approx(7.5, abs=0.6)
        await trio.sleep(6)
        assert leader.node.warnings == []


@pytest.mark.slow
async def test_every_member_warns_of_a_voter_that_it_cannot_reach_but_not_of_a_removed_one(tmp_path):
    async with cluster_of(3, tmp_path, **TIMERS) as cluster:
        leader, (follower, gone) = cluster.leader, cluster.followers
        name = name_of(gone)
        await cluster.stop(name)
        await leader.produce("t", b"x")
        await trio.sleep(7)
        assert leader.node.warnings == []
        await trio.sleep(5)
        for client in (leader, follower):
            assert len(await warnings(client, f"cannot reach the voter {name}")) == len(client.node.warnings) == 1
            assert only(await scrape(client), "ayder_raft_peer_reachable", peer=name) == 0

        await cluster.start_all()
        await until(lambda: not any(node.warnings for node in cluster.nodes), seconds=2)
        await cluster.stop(name)
        await leader.post("/ha/membership/remove", {"node_id": name})
        await trio.sleep(12)
        assert leader.node.warnings == follower.node.warnings == []


def test_a_preferred_leader_that_is_not_in_the_configuration_causes_a_warning():
    flags = {"raft.node_id": "n1", "cluster.preferred_leaders": "n1,m2"}
    config = load_config(flags, {}, members_toml({"n1": 7000, "n2": 7002, "n3": 7004}))
    assert "not in cluster.nodes: m2;" in str(config.warnings)


def test_a_preferred_leader_must_be_a_valid_id():
    with pytest.raises(ConfigError, match="preferred_leaders"):
        load_config({"cluster.preferred_leaders": "n 1"}, {}, "")


TRANSACTION = b'{"operations":[{"put":{"namespace":"app","key":"k","value":"v"}}]}'


@pytest.mark.slow
async def test_operations_take_the_round_trips_that_the_manual_gives():
    requests = [
        (1, "POST", f"{PRODUCE}?partition=0", b"x"),
        (0, "POST", f"{PRODUCE}?partition=0&ack=leader", b"x"),
        (1, "POST", "/broker/commit", b'{"topic":"t","group":"g","partition":0,"offset":0}'),
        (1, "POST", "/broker/queue/t/workers/receive?limit=1", b""),
        (1, "PUT", "/kv/app/k", b"v"),
        (1, "GET", "/kv/app/k", b""),
        (0, "GET", "/kv/app/k?consistency=local", b""),
        (1, "GET", "/broker/topics/t/0/records?from=earliest", b""),
        (1, "POST", "/broker/transaction", TRANSACTION),
    ]
    async with slow_links() as links, three_nodes(**TIMERS) as cluster:
        for name in cluster.names:
            links[name].delay_s = 0.015  # each message crosses the links of two nodes
        for expected, method, target, body in requests:
            for _ in range(2):  # the first request may also create a topic or a group
                await trio.sleep(0.2)
                began = trio.current_time()
                assert (await cluster.leader.call(method, target, body)).status == 200
            assert round((trio.current_time() - began) / 0.06) == expected, target
