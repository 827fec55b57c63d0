"""A cluster can always commit a trim, because its leader keeps data out of the followers' reserves."""

import attrs
import pytest
import trio

from ayder.cli.commands.admin.diagnosis import PROBLEM, findings
from tests.system.full_disks.applications import Data
from tests.system.full_disks.cluster import small_cluster
from tests.system.full_disks.episodes import Run
from tests.system.full_disks.scenario import MIB, Fill, Scenario, draw_plain, with_batches

pytestmark = pytest.mark.slow

EMPTIED_MEMBER_COUNTED = 88_011_107
"""A seed with which the leader and a follower both counted an emptied member as having space."""
RECORDS = Fill(filler="records", incidents=(), deleted_share=1)
RETURN = attrs.evolve(RECORDS, absence="until the disks are full")
FOLLOWERS_FILL = Scenario(
    disk_bytes=(16 * MIB,) * 3,
    has_larger_leader=True,
    table_share=0,
    history_bytes=MIB,
    value_bytes=300_000,
    has_archive=False,
    has_commits=False,
    has_small_puts=False,
    workers=(),
    fills=(RECORDS,),
)
SCENARIOS = {
    "large batches": with_batches(FOLLOWERS_FILL, 4_000_000),
    "a member returns": attrs.evolve(FOLLOWERS_FILL, fills=(RETURN,)),
    "a member returns to large batches": attrs.evolve(with_batches(FOLLOWERS_FILL, 1_000_000), fills=(RETURN,)),
    "a member is emptied": draw_plain(EMPTIED_MEMBER_COUNTED),
}


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log cleaner measures the disks and resumes writes."""


@pytest.mark.parametrize("name", SCENARIOS)
async def test_the_runbook_succeeds(tmp_path, name):
    async with small_cluster(tmp_path, SCENARIOS[name]) as cluster:
        await Run(cluster, SCENARIOS[name], EMPTIED_MEMBER_COUNTED).run()


@pytest.mark.parametrize(("small_disk", "uncommitted_batches"), [(None, 5), ("leader", 1), ("follower", 1)])
async def test_uncommitted_data_is_limited_only_while_a_disk_is_nearly_full(tmp_path, small_disk, uncommitted_batches):
    scenario = attrs.evolve(SCENARIOS["large batches"], disk_bytes=(1024 * MIB,) * 3)
    async with small_cluster(tmp_path, scenario) as cluster:
        data = Data(cluster)
        await cluster.insist("POST", "/broker/topics", {"name": "logs", "partitions": 1})
        leader = cluster.leader_name
        if small_disk:
            follower = next(name for name in cluster.names if name != leader)
            cluster.shrink(leader if small_disk == "leader" else follower, 200 * MIB)
        await data.produce(100)  # a node measures its disk after a write
        await trio.sleep(5)

        cluster.links[leader].delay_s = 0.1
        await data.produce(100)  # a leader that still expects fast replication waits for it until its next tick
        node = cluster.leader.node
        before_bytes = node.broker.store.segments()[-1].size_bytes
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(data.produce_batch, 3_000_000)
            await trio.sleep(0.15)  # less than a round trip
            assert (
                sum(info.size_bytes for info in node.broker.store.segments()) - before_bytes
            ) // 3_000_000 == uncommitted_batches
        assert len(data.records) == 2 + 5 * 30


async def test_a_leader_that_only_warns_of_its_disk_holds_no_write_back_for_one_full_follower(tmp_path):
    async with small_cluster(tmp_path, FOLLOWERS_FILL) as cluster:
        await cluster.insist("POST", "/broker/topics", {"name": "logs", "partitions": 1})
        follower = next(node for node in cluster.nodes if node is not cluster.leader.node)
        for node in (cluster.leader.node, follower):
            node.driver.is_disk_full = lambda: True
            node.driver.report_disk()
        await trio.sleep(1)
        assert await Data(cluster).produce(100)


async def test_full_followers_are_a_problem_and_get_ever_fewer_entries(tmp_path):
    async with small_cluster(tmp_path, FOLLOWERS_FILL) as cluster:

        async def problems():
            reports = [await client.get("/admin/checkup") | {"error": None} for client in cluster.clients.values()]
            inputs = {"reports": reports, "nodes": (await cluster.leader.get("/ha/nodes"))["nodes"]}
            return [finding for finding in findings(inputs) if finding.state == PROBLEM]

        run = Run(cluster, FOLLOWERS_FILL, 0)
        run.filler = "records"
        await run.set_up()
        assert await problems() == []
        await run.fill()
        (problem,) = await problems()
        assert all(name in problem.text for name in cluster.names if name != cluster.leader_name)
        assert "ayder topic trim" in problem.mend

        await trio.sleep(200)
        last_index = cluster.leader.node.broker.store.last_index
        await trio.sleep(200)
        assert cluster.leader.node.broker.store.last_index - last_index <= 2

        await run.follow_runbook(1)
        assert await problems() == []
