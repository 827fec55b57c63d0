"""Archives of earlier releases can be restored and continued. ``write_fixture.py`` wrote those in ``fixtures``."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from ayder.model.errors import CorruptLog
from ayder.model.levels import FLOOR_LEVEL
from tests.archive.write_fixture import FIXTURES, RECORDS
from tests.support.archiving import archiving, command, records, restored, values_in, written
from tests.support.in_process import AT_LEVEL_0
from tests.support.lives import keys_of, node_on_disk
from tests.support.releases import released_source

KEY = "ab" * 32
OLD_NODE = """
import sys, pathlib, trio, ayder
from tests.archive.test_restore import archived, archiving

async def restorable(client):
    await archived(client)
    while client.node.archive._restorable != client.node.broker.applied_index:  # it reports no lag before it has looked
        await trio.sleep(0.01)

async def main(path, key):
    assert ayder.__version__ == "0.1.0", "the version that release 0.2.0 reports"
    for value, settings in ((b"one", {}), (b"two", {"archive__encryption_key": key})):
        async with archiving(path, **settings) as client:
            await client.call("POST", "/broker/topics", {"name": "t", "partitions": 1})
            await restorable(client)  # times before the first snapshot cannot be restored
            await client.produce("t", value)
            print(client.node.broker.state.log_time_ms)
            await restorable(client)

trio.run(main, pathlib.Path(sys.argv[1]), sys.argv[2])
"""


@pytest.mark.sampled
@pytest.mark.parametrize("release", sorted(path.name for path in FIXTURES.iterdir()))
async def test_a_restored_archive_is_whole_and_its_first_write_reaches_the_floor(release, tmp_path):
    shutil.copytree(FIXTURES / release, tmp_path / "archive")
    data = restored(tmp_path / "archive", tmp_path / "data")
    async with node_on_disk(data, storage__pause_expiry=True, **AT_LEVEL_0) as client:
        assert await records(client) == RECORDS
        assert keys_of(client).get("app", b"key").value == b"value"
        await client.post("/broker/topics/t/produce?idempotency_key=first", b"three")
        assert client.node.broker.state.level == FLOOR_LEVEL
    async with node_on_disk(data, storage__pause_expiry=True) as client:
        assert await records(client) == [*RECORDS, "three"]


@pytest.mark.slow
async def test_an_archive_of_0_2_0_whose_key_was_set_later(tmp_path: Path) -> None:
    (source := tmp_path / "old").mkdir()
    released_source("0.2.0", source, ("ayder", "tests"))

    async def old(*arguments: str) -> str:
        done = await trio.run_process([sys.executable, *arguments], cwd=source, capture_stdout=True, stdin=subprocess.DEVNULL)
        return done.stdout.decode()

    first_ms = int((await old("-c", OLD_NODE, str(tmp_path / "a"), KEY)).split()[0])
    archive, key = tmp_path / "archive", ["--set", f"archive.encryption_key={KEY}"]
    assert await values_in(restored(archive, tmp_path / "first", first_ms)) == ["one"]
    with pytest.raises(CorruptLog, match="--allow-unencrypted"):
        restored(archive, tmp_path / "b", **{"archive.encryption_key": KEY})
    assert command(tmp_path, "b", *key, "--allow-unencrypted") == 0
    assert await values_in(tmp_path / "b") == ["one", "two"]

    async with archiving(tmp_path / "a", archive__encryption_key=KEY) as client:
        await written(client, b"three")
    assert command(tmp_path, "c", *key) == 0
    assert await values_in(tmp_path / "c") == ["one", "two", "three"]
