"""A restore preserves the remaining retention, TTLs and delays whatever the wall clocks say, and expiry can be paused."""

from __future__ import annotations

import shutil

import pytest

from ayder.storage.metadata.json_files import load_clock
from tests.node.backup_settings import SMALL, TOML
from tests.node.clock_requests import DAY_MS, HOUR_MS, MINUTE_MS, left_ms, produce, stamps, warnings
from tests.support.backups import download, restored
from tests.support.clocks import Clocks
from tests.support.lives import node_on_disk
from tests.support.three_nodes import NAMES, name_of, three_nodes
from tests.support.waiting import until


@pytest.fixture
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def write_for_an_hour(client):
    """A record, a key and a delay that each have an hour left."""
    await client.post("/broker/topics", {"name": "t", "partitions": 1, "retention": {"ttl_ms": HOUR_MS}})
    await produce(client)
    await client.call("PUT", "/kv/app/lock?ttl_ms=3600000", b"mine", ok=200)
    await client.post("/broker/topics/q/produce?deliver_after_ms=3600000", b"later")


async def observed(client):
    """Return (retained records, status of the key, delivered records) at the current log time."""
    await client.node.cleaner.noop_entries.append()
    await client.node.cleaner.retention.enforce()
    key = await client.ask("GET", "/kv/app/lock")
    return len(await stamps(client)), key.status, (await client.post("/broker/queue/q/g/receive"))["count"]


PRESERVED, EXPIRED = (1, 200, 0), (0, 404, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before_ms", "at_backup_ms", "at_restore_ms", "from_directory"),
    [
        (-2 * HOUR_MS, 0, 0, False),
        (-2 * HOUR_MS, 0, 0, True),
        (2 * HOUR_MS, 0, 0, False),
        (-2 * HOUR_MS, -2 * HOUR_MS, 0, False),
        (0, 0, 2 * HOUR_MS, False),
        (0, 0, -2 * HOUR_MS, True),
        (0, 0, 30 * DAY_MS, False),
    ],
)
async def test_an_hour_is_left_whenever_a_clock_was_wrong(
    tmp_path, clocks, before_ms, at_backup_ms, at_restore_ms, from_directory
):
    true_ms = clocks.wall_ms
    clocks.wall_ms = true_ms + before_ms
    async with node_on_disk(tmp_path / "a") as client:
        await client.call("PUT", "/kv/app/first", b"", ok=200)
        clocks.wall_ms = true_ms + at_backup_ms
        client.node.clocks.check()
        await write_for_an_hour(client)
        source = tmp_path / "a" if from_directory else await download(client, tmp_path / "b.tar")
    clocks.wall_ms = true_ms + at_restore_ms
    async with node_on_disk(restored(source, tmp_path / "b", new_cluster=from_directory)) as client:
        assert await observed(client) == PRESERVED
        assert client.node.clocks.behind_ms == 0
        client.node.clocks.check()
        assert (await client.post("/admin/clock/confirm"))["counted_ms"] == 0
        if at_restore_ms != at_backup_ms:  # otherwise the source node's own clock warning still applies
            assert await warnings(client) == ""
        clocks.pass_ms(HOUR_MS - 1_000)
        assert await observed(client) == PRESERVED
        clocks.pass_ms(2_000)
        assert await observed(client) == EXPIRED


@pytest.mark.slow
async def test_a_restore_is_not_reported_as_a_clock_change_but_a_later_change_is(tmp_path, clocks):
    async with node_on_disk(tmp_path / "a") as client:
        await produce(client)
        backup = await download(client, tmp_path / "b.tar")
    clocks.pass_ms(3 * DAY_MS)
    directory = restored(backup, tmp_path / "b")
    async with node_on_disk(directory) as client:
        await produce(client)
        assert (await stamps(client))[1] == clocks.wall_ms
        client.node.clocks.check()
        await until(lambda: not load_clock(str(directory)).resuming)
    async with node_on_disk(directory) as client:
        assert await warnings(client) == ""
        clocks.wall_ms += HOUR_MS
        client.node.clocks.check()
        await produce(client)
        assert "set ahead by 1:00:00" in await warnings(client)


@pytest.mark.slow
async def test_agreeing_clocks_of_a_new_cluster_do_not_age_restored_data(tmp_path, clocks):
    async with node_on_disk(tmp_path / "a") as client:
        await write_for_an_hour(client)
        backup = await download(client, tmp_path / "b.tar")
    clocks.pass_ms(3 * DAY_MS)
    for name in NAMES:
        restored(backup, tmp_path / "c" / name, TOML, new_cluster=True, **{"raft.node_id": name, "cluster.name": "fresh"})
    async with three_nodes(tmp_path / "c", **SMALL) as cluster:
        leader = cluster.leader
        await until(lambda: all(client.node.clocks.behind_ms in range(-2, 3) for client in cluster.clients.values()))
        for client in (leader, leader, *cluster.followers):
            client.node.clocks.check()
            assert await warnings(client) == ""
        assert await observed(leader) == PRESERVED


@pytest.mark.slow
async def test_a_restored_member_does_not_move_log_time(tmp_path, clocks):
    clocks.wall_ms -= 2 * HOUR_MS
    async with three_nodes(tmp_path / "c", **SMALL) as cluster:
        leader, name = cluster.leader, name_of(cluster.followers[0])
        await write_for_an_hour(leader)
        log_time_ms = leader.node.driver.clock_ms()
        backup = await download(leader, tmp_path / "b.tar")
        await cluster.stop(name)
        shutil.rmtree(tmp_path / "c" / name)
        clocks.wall_ms += 2 * HOUR_MS
        restored(backup, tmp_path / "c" / name, TOML, **{"raft.node_id": name, "cluster.name": "fresh"})
        await cluster.start(name)
        # The leader may have corrected its timestamps meanwhile, which advances log time by a millisecond.
        moved_ms = cluster.clients[name].node.driver.clock_ms() - log_time_ms
        assert moved_ms in (0, 1), "what it would stamp entries with as the leader"


@pytest.mark.slow
async def test_paused_expiry_keeps_everything_and_resumes_where_it_stopped(tmp_path, clocks):
    async with node_on_disk(tmp_path / "a") as client:
        await write_for_an_hour(client)
        backup = await download(client, tmp_path / "b.tar")
    directory = restored(backup, tmp_path / "b")
    for _ in range(2):
        clocks.pass_ms(3 * DAY_MS)
        async with node_on_disk(directory, storage__pause_expiry=True) as client:
            clocks.pass_ms(2 * DAY_MS)
            client.node.clocks.check()
            assert await observed(client) == PRESERVED
            assert (await warnings(client)).startswith("storage.pause_expiry is on")
            await client.node.clocks._save_if_due()
    clocks.pass_ms(DAY_MS)
    async with node_on_disk(directory) as client:
        clocks.pass_ms(10 * MINUTE_MS)
        assert await observed(client) == PRESERVED
        assert await left_ms(client, "lock") == pytest.approx(50 * MINUTE_MS, abs=2)
        assert await warnings(client) == ""
        clocks.pass_ms(HOUR_MS)
        assert await observed(client) == EXPIRED


@pytest.mark.slow
async def test_a_paused_follower_does_not_count_the_age_of_the_leaders_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise every change of leader would advance log time."""
    monkeypatch.setattr("ayder.node.clocks._age_ms", lambda _clocks: 700)
    async with three_nodes(storage__pause_expiry=True) as cluster:
        follower = cluster.followers[0].node
        await until(lambda: follower.clocks._followed is not None)
        assert follower.driver.clock_ms() == follower.clocks._followed.log_time_ms
