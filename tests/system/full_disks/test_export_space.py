"""Deleting keys makes space for an export, however often the export has been tried before."""

import pytest

from ayder.storage.interface import StorageFull
from tests.support.small_disks import mounted
from tests.support.three_nodes import cluster_of
from tests.system.full_disks.scenario import MIB

pytestmark = pytest.mark.slow

VALUE = b"v" * 300_000


async def test_an_export_that_cannot_fit_leaves_the_reserve_for_one_that_can(tmp_path):
    disk = tmp_path / "n1"
    with mounted([disk], "32m"):
        async with cluster_of(1, tmp_path, storage__reserve_bytes=4 * MIB) as cluster:
            client = cluster.leader
            flusher = client.node.kv_flusher
            reserve = client.node.broker.store.reserve

            async def call_for_keys(method, numbers, body=b""):
                for number in numbers:
                    assert (await client.call(method, f"/kv/app/{number}", body)).status == 200

            await call_for_keys("PUT", range(9), VALUE)
            await flusher.flush()
            async with flusher.paused():  # like a follower, which accepts changes although it cannot flush them
                await call_for_keys("PUT", range(9, 13), VALUE)
                with pytest.raises(OSError, match="No space left"):
                    (disk / "other").write_bytes(bytes(32 * MIB))

            with pytest.raises(StorageFull, match="needs at least"):
                await flusher.export(needed_until=None)
            held_bytes = reserve.held_bytes

            await call_for_keys("DELETE", range(3, 13))
            assert await flusher.export(needed_until=None) == client.node.broker.applied_index
            assert held_bytes == 4 * MIB
