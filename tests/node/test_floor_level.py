"""Whatever a node writes first on a log below the floor, the same entry raises the level ahead of it."""

import shutil
from contextlib import suppress

import pytest
import trio

from ayder.model.levels import FLOOR_LEVEL
from ayder.node.offline.verify import verify
from tests.storage.released_fixtures import check, days_of_the_fixtures, expected_of  # noqa: F401
from tests.storage.write_fixture import FIXTURES
from tests.support.in_process import AT_LEVEL_0, running
from tests.support.lives import node_on_disk
from tests.support.small_disks import mounted

FIRST_WRITES = {
    "record": ("POST", "/broker/topics/t/produce?idempotency_key=a", b"value"),
    "topic": ("POST", "/broker/topics", {"name": "t", "priorities": 2}),
    "transaction": ("POST", "/broker/transaction", {"operations": [{"put": {"namespace": "n", "key": "k", "value": "v"}}]}),
}


@pytest.mark.parametrize("write", FIRST_WRITES)
async def test_the_first_write_raises_the_level_even_with_manual(write):
    async with running(**AT_LEVEL_0) as client:
        state = client.node.broker.state
        assert state.level == 0
        await client.call(*FIRST_WRITES[write], ok=200)
        assert state.level == FLOOR_LEVEL
        assert state.catalogue.key_limits.policy


def fill(path):
    with suppress(OSError), path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


async def until_accepted(client, *request):
    with trio.fail_after(60):
        while (reply := await client.call(*request)).status != 200:
            assert reply.json()["error"] == "storage_full", reply
            await trio.sleep(1)
    return reply


@pytest.mark.slow
@pytest.mark.usefixtures("days_of_the_fixtures")
@pytest.mark.parametrize("release", ["0.1.0"])
@pytest.mark.parametrize("first_accepted", ["record", "deletion"])
async def test_a_first_write_that_a_full_disk_drops_leaves_the_rise_to_the_next(release, first_accepted, tmp_path):
    disk = tmp_path / "disk"
    expected = expected_of(release)
    settings = {"storage__reserve_bytes": 1 << 20, **AT_LEVEL_0}
    record = ("POST", "/broker/topics/new/produce?idempotency_key=a", bytes(30_000))
    with mounted([disk], "16m"):
        shutil.copytree(FIXTURES / release / "data", disk / "data")
        async with node_on_disk(disk / "data", **settings) as client:
            state = client.node.broker.state
            fill(disk / "ballast")
            await client.call("PUT", "/kv/other/large", bytes(30_000), ok=503)
            assert state.level == 0

            if first_accepted == "deletion":  # it may use the reserve
                await client.call("DELETE", "/broker/topics/fast", ok=200)
                expected["topics"] = [topic for topic in expected["topics"] if topic["topic"] != "fast"]
                assert state.level == FLOOR_LEVEL
            (disk / "ballast").unlink()
            await until_accepted(client, *record)
            assert state.level == FLOOR_LEVEL
        assert verify(str(disk / "data")).damages == []
        async with node_on_disk(disk / "data", **settings) as client:
            assert (await until_accepted(client, *record)).json()["duplicate"]
            await client.call("DELETE", "/broker/topics/new", ok=200)
            await check(client, expected, later=True)
