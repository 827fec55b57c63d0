"""A full leader cannot replace its KV export, so its snapshot has deleted keys. An emptied member must load those too."""

import shutil

import attrs
import pytest
import trio

from ayder.kv.persistence.flusher import KvFlusher
from ayder.storage.interface import StorageFull
from tests.support.waiting import until
from tests.system.full_disks.cluster import TIMERS, small_cluster
from tests.system.full_disks.episodes import Run
from tests.system.full_disks.scenario import MIB, draw_plain

pytestmark = pytest.mark.slow

SCENARIO = attrs.evolve(
    draw_plain(0),
    disk_bytes=(24 * MIB,) * 3,
    history_bytes=MIB,
    value_bytes=200_000,
    workers=(),
    fills=(),
    table_share=0,
    has_archive=False,
    has_commits=False,
)


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log must be compacted."""


async def fill_behind_an_export(cluster, monkeypatch):
    """Export some keys and delete them, fill the disks with others, and empty a follower. Return its name and the data."""
    run = Run(cluster, SCENARIO, 0)
    run.filler = "keys"
    for _ in range(10):
        assert await run.data.put("old", SCENARIO.value_bytes)
    for client in cluster.clients.values():
        for path in ("snapshot", "sealed/gc") * 2:
            await client.post(f"/admin/{path}", {})
    assert cluster.leader.node.broker.store.first_index > 1

    async def refuse(*_arguments, **_options):
        raise StorageFull("no space for an export")

    monkeypatch.setattr(KvFlusher, "export", refuse)
    await run.data.delete_keys("old", 1)
    await run.fill()
    await trio.sleep(10)
    name = next(name for name in cluster.names if name != cluster.leader_name)
    await cluster.stop(name, is_orderly=True)
    cluster.empty(name)
    return name, run.data


async def test_an_emptied_member_says_that_it_lacks_space_and_needs_no_more_than_the_leader(tmp_path, monkeypatch):
    monkeypatch.setitem(TIMERS, "storage.reserve_bytes", 4 * MIB)
    async with small_cluster(tmp_path, SCENARIO) as cluster:
        name, data = await fill_behind_an_export(cluster, monkeypatch)
        leader_disk = cluster.disks / cluster.leader_name
        # The disks are equal if the leader has used half of its reserve.
        equal_bytes = shutil.disk_usage(leader_disk).used - cluster.leader.node.broker.store.reserve.held_bytes + 2 * MIB
        await cluster.start(name)
        cluster.shrink(name, equal_bytes - 2 * MIB)

        def reasons():
            return " ".join(cluster.running[name].node.starting_reasons)

        await until(lambda: "enlarge its disk" in reasons(), reasons, 40, interval=0.5)
        cluster.enlarge(name, equal_bytes)
        await until(lambda: cluster.has_caught_up(name), reasons, 60, interval=0.5)
        await data.check(cluster.clients[name])
