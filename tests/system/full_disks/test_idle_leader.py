"""A follower frees space only after new entries. The leader must append them, because clients cannot."""

import attrs
import pytest
import trio

from tests.system.full_disks.cluster import small_cluster
from tests.system.full_disks.episodes import Run
from tests.system.full_disks.scenario import MIB, Fill, draw_plain

pytestmark = pytest.mark.slow

LEADER_CANNOT_EXPORT = 886_793_177
"""A seed with which the smallest disk has used up its reserve, and then belongs to the leader."""


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log cleaner is under test."""


async def test_a_leader_that_cannot_free_space_lets_its_followers_free_theirs(tmp_path):
    scenario = draw_plain(LEADER_CANNOT_EXPORT)
    async with small_cluster(tmp_path, scenario) as cluster:
        await Run(cluster, scenario, LEADER_CANNOT_EXPORT).run()


@pytest.mark.parametrize("filler", ["keys", "results"])
async def test_a_leader_with_space_lets_followers_recover_that_have_long_been_full(tmp_path, filler):
    fill = Fill(filler=filler, incidents=(), deleted_share=1)
    scenario = attrs.evolve(draw_plain(LEADER_CANNOT_EXPORT), disk_bytes=(14 * MIB,) * 3, workers=(), fills=(fill,))
    async with small_cluster(tmp_path, scenario) as cluster:
        run = Run(cluster, scenario, 0)
        run.filler = filler
        await run.set_up()
        cluster.enlarge(cluster.leader_name, 64 * MIB)
        await run.fill()
        await trio.sleep(300)
        await run.follow_runbook(1)
