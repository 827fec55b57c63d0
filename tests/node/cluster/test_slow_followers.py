"""What a leader keeps for a member behind a slow link, what it refuses to keep, and what both report."""

import random
import re
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from ayder.broker.cleaning import catching_up, log_cleaner
from ayder.broker.cleaning.full_disk import DiskSpace
from ayder.broker.cleaning.pacing import Pacer
from ayder.node.cluster.snapshots import NodeSnapshots
from ayder.raft import follower_pace, snapshot_sender
from tests.support.catching_up import fill, pack, wipe
from tests.support.erasure import erased, holding
from tests.support.slow_links import slow_links
from tests.support.soak import in_soak
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RECORD_BYTES = 50_000
LINK_BYTES_PER_S = 400_000
SETTINGS = {
    "storage__segment_bytes": 200_000,
    "storage__preallocate_bytes": 0,
    "storage__follower_lag_bytes": 100_000,
    "storage__pack_after_ms": 1_000,
    "raft__tick_ms": 100,
    "raft__heartbeat_interval_ms": 200,
    "raft__election_timeout_ms": 1000,
}


@pytest.fixture(autouse=True)
def shorter_times(monkeypatch):
    """Every virtual second costs CPU time."""
    monkeypatch.setattr(Pacer, "pause", lambda _: None)  # it sleeps in real time
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 1.0)
    monkeypatch.setattr(log_cleaner, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr(snapshot_sender, "PIN_IDLE_S", 2.0)
    monkeypatch.setattr(follower_pace, "PATIENCE_S", 8.0)
    monkeypatch.setattr(follower_pace, "_MIN_RATE_S", 5.0)


@attrs.define
class Scene:
    cluster: object
    links: dict
    name: str
    """The member that catches up."""
    nursery: trio.Nursery
    largest_log_bytes: int = 0

    @property
    def leader(self):
        return self.cluster.leader.node

    @property
    def member(self):
        return self.cluster.clients[self.name].node

    async def write(self, topic, bytes_per_s):
        rng = random.Random(1)
        next_at = trio.current_time()
        while True:
            await self.cluster.leader.post(f"/broker/topics/{topic}/produce?timeout_ms=30000", rng.randbytes(RECORD_BYTES))
            log_bytes = sum(info.size_bytes for info in self.leader.broker.store.segments())
            self.largest_log_bytes = max(self.largest_log_bytes, log_bytes)
            next_at += RECORD_BYTES / bytes_per_s
            await trio.sleep_until(next_at)

    async def until(self, condition, seconds=60):
        return await until(condition, seconds=seconds, interval=0.1)

    async def until_ready(self):
        await self.until(lambda: not self.member.starting_reasons)

    async def until_receiving(self):
        await self.until(lambda: self.member.driver.snapshots.counts.received_bytes)

    @property
    def snapshots(self):
        """The numbers of snapshots that the leader has prepared, and that the member has installed."""
        return self.leader.driver.snapshots.counts.pinned, self.member.driver.snapshots.counts.installed


@asynccontextmanager
async def emptied_member(directory, records, *, writes=0.0, topic="recent", link=LINK_BYTES_PER_S):
    """Start a member with an empty disk. Clients write at the fraction ``writes`` of its link's rate, to ``topic``.

    Retention deletes the records of ``recent``, and those of ``t`` are packed.
    """
    async with slow_links() as links, three_nodes(directory, **SETTINGS) as cluster, trio.open_nursery() as nursery:
        await cluster.leader.post("/broker/topics", {"name": "recent", "partitions": 1, "retention": {"max_bytes": 100_000}})
        await cluster.leader.post("/broker/topics/t/produce?partition=0&key=secret-key", b"secret-value")
        await fill(cluster.leader, records, RECORD_BYTES)
        await pack(cluster)
        scene = Scene(cluster, links, name_of(cluster.followers[0]), nursery)
        await wipe(cluster, scene.name)
        links[scene.name].bytes_per_s = link
        links[scene.name].delay_s = 0.03
        if writes:
            nursery.start_soon(scene.write, topic, writes * link)
        await cluster.start(scene.name)
        yield scene
        nursery.cancel_scope.cancel()


def rates_in(warnings):
    """Return the two rates of the warning about catching up, in bytes per second, or ``None``."""
    found = re.search(r"cannot catch up: it receives ([\d.]+) MB/s, but clients write ([\d.]+) MB/s", "\n".join(warnings))
    return found and (float(found[1]) * 1e6, float(found[2]) * 1e6)


@pytest.mark.parametrize("topic", ["recent", in_soak("t")], ids=["retention", "packing"])
async def test_a_member_that_gains_needs_one_snapshot(virtual_time, tmp_path, topic):
    async with emptied_member(tmp_path, 30, writes=0.7, topic=topic) as scene:
        await scene.until(lambda: scene.snapshots[1])
        snapshot_index = scene.leader.driver.snapshots.sender.pinned_index
        await scene.until(lambda: scene.leader.broker.store.first_index > snapshot_index + 1)
        assert scene.member.starting_reasons, "the log is cleaned behind the member while it is still catching up"
        assert not rates_in(scene.leader.warnings)
        await scene.until_ready()
        assert scene.snapshots == (1, 1)


@pytest.mark.soak
async def test_a_restart_after_the_snapshot_does_not_cost_another(virtual_time, tmp_path):
    async with emptied_member(tmp_path, 40, writes=0.8) as scene:
        await scene.until(lambda: scene.snapshots[1])
        await scene.until(lambda: scene.leader.driver.snapshots.sender.pinned_index is None)
        await scene.cluster.stop(scene.name)
        await trio.sleep(1)
        await scene.cluster.start(scene.name)
        await scene.until_ready()
        assert scene.snapshots == (1, 0)


@pytest.mark.soak
async def test_a_member_that_dies_while_catching_up_holds_nothing_after_a_while(virtual_time, tmp_path):
    async with emptied_member(tmp_path, 40, writes=0.8) as scene:
        await scene.until(lambda: scene.snapshots[1])
        await trio.sleep(2)
        await scene.cluster.stop(scene.name)
        assert scene.leader.cleaner.catch_up.kept_bytes()
        await trio.sleep(10)
        assert not scene.leader.cleaner.catch_up.kept_bytes()


@pytest.mark.soak
async def test_the_log_is_kept_while_a_snapshot_is_verified(virtual_time, tmp_path, monkeypatch):
    """Verifying a large snapshot takes longer than retention keeps the log, so none could ever be offered."""
    run_sync = trio.to_thread.run_sync

    async def run_slowly(function, *arguments, **options):
        result = await run_sync(function, *arguments, **options)
        if getattr(getattr(function, "func", None), "__func__", None) is NodeSnapshots.pin:
            await trio.sleep(8)
        return result

    monkeypatch.setattr(trio.to_thread, "run_sync", run_slowly)
    async with emptied_member(tmp_path, 4, writes=0.4) as scene:
        await scene.until(lambda: not scene.member.starting_reasons, seconds=20)
        assert scene.snapshots == (1, 1)


async def test_a_member_that_loses_is_reported_and_the_leaders_log_stays_bounded(virtual_time, tmp_path, monkeypatch):
    monkeypatch.setattr(catching_up, "MIN_ALLOWANCE_BYTES", 0)
    async with emptied_member(tmp_path, 12, writes=3, link=100_000) as scene:
        await scene.until(lambda: rates_in(scene.leader.warnings), seconds=30)
        readiness = await scene.cluster.clients[scene.name].get("/ready", ok=503)
        received, written = rates_in(readiness["warnings"])
        assert received == pytest.approx(100_000, rel=0.6)
        assert written == pytest.approx(300_000, rel=0.1)
        await scene.until(lambda: scene.snapshots[0] >= 3, seconds=30)
        assert scene.largest_log_bytes < 4_000_000
        scene.links[scene.name].bytes_per_s = 1e7
        await scene.until_ready()
        await scene.until(lambda: not rates_in(scene.leader.warnings), seconds=5)


@pytest.mark.soak
async def test_nothing_is_kept_that_would_fill_the_leaders_disk(virtual_time, tmp_path, monkeypatch):
    monkeypatch.setattr(DiskSpace, "follower_bytes", lambda _: 400_000)
    async with emptied_member(tmp_path, 40, writes=5, link=50_000) as scene:
        await scene.until_receiving()
        await scene.until(lambda: scene.snapshots[0] >= 2, seconds=20)
        assert scene.largest_log_bytes < 40 * RECORD_BYTES + 2_000_000


async def test_a_snapshot_is_withdrawn_if_its_deleted_files_would_fill_the_disk(virtual_time, tmp_path, monkeypatch):
    monkeypatch.setattr(DiskSpace, "follower_bytes", lambda _: 400_000)
    monkeypatch.setattr(catching_up.CatchUpWatch, "_is_affordable", lambda *_: True)
    async with emptied_member(tmp_path, 40, link=50_000) as scene:
        await scene.until_receiving()
        outgoing = tmp_path / name_of(scene.cluster.leader) / "outgoing"
        large_files = [path for path in outgoing.iterdir() if path.stat().st_size > RECORD_BYTES]
        assert large_files
        await scene.cluster.leader.ask("DELETE", "/broker/topics/t")
        await scene.until(lambda: not any(path.exists() for path in large_files), seconds=20)


async def test_a_full_disk_keeps_a_snapshot_only_while_a_member_needs_it(virtual_time, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_sender, "PIN_IDLE_S", 600.0)
    async with emptied_member(tmp_path, 40) as scene:
        await scene.until_receiving()
        monkeypatch.setattr(scene.leader.cleaner.disk, "lacks_space", lambda: True)
        await scene.until_ready()
        await scene.until(lambda: scene.leader.driver.snapshots.sender.manifest is None, seconds=5)
        assert scene.snapshots == (1, 1)


@pytest.mark.parametrize("phase", ["snapshot", in_soak("entries")])
async def test_a_member_that_is_catching_up_does_not_delay_an_erasure(virtual_time, tmp_path, phase):
    async with emptied_member(tmp_path, 40, writes=0.5 * (phase == "entries"), link=50_000) as scene:
        await scene.until_receiving()
        if phase == "entries":
            await scene.until(lambda: scene.snapshots[1])
        leader = scene.cluster.leader
        begun = await leader.post("/broker/erase", {"keys": ["secret-key"], "topics": "*"})
        await scene.until(lambda: scene.leader.broker.erased.done_index, seconds=20)
        assert holding(tmp_path / name_of(leader), b"secret-value") == []
        scene.links[scene.name].bytes_per_s = 1e7
        await scene.until_ready()
        await erased(leader, begun["id"])
        assert holding(tmp_path / scene.name, b"secret-value") == []
