"""What a full disk keeps for a member that is down."""

import attrs
import pytest
import trio

from tests.system.full_disks.applications import Data
from tests.system.full_disks.cluster import small_cluster
from tests.system.full_disks.scenario import MIB, draw_plain

pytestmark = pytest.mark.slow


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log cleaner is under test."""


async def test_the_large_segment_in_which_its_log_ends_is_kept_for_a_minute(tmp_path):
    scenario = attrs.evolve(draw_plain(0), disk_bytes=(16 * MIB,) * 3, has_archive=False)
    async with small_cluster(tmp_path, scenario) as cluster:
        data = Data(cluster)

        async def keep_the_disks_full(seconds):
            for _ in range(seconds):
                for name in cluster.running:
                    cluster.fill_with_other_file(name)
                await data.produce(100_000)
                await trio.sleep(1)

        await cluster.insist("POST", "/broker/topics", {"name": "logs", "partitions": 1})
        for _ in range(19):  # more than a full disk keeps for a member, but less than a segment
            assert await data.produce(100_000)
        await trio.sleep(2)
        store = cluster.leader.node.broker.store
        last_shared_index = store.last_index
        await cluster.stop(next(name for name in cluster.names if name != cluster.leader_name), is_orderly=True)
        await data.trim(1)

        await keep_the_disks_full(40)
        assert store.first_index <= last_shared_index

        await keep_the_disks_full(40)
        assert store.first_index > last_shared_index
