"""Archives of release 0.2.0 can be restored and continued, and that release can restore a continued one."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import trio

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from ayder.model.errors import CorruptLog
from tests.support.archiving import archiving, command, restored, values_in, written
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


@pytest.mark.slow
async def test_an_archive_of_the_previous_release_whose_key_was_set_later(tmp_path: Path) -> None:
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
    await old("-m", "ayder", "restore", f"file://{archive}", "--data", str(tmp_path / "d"), *key)
    assert await values_in(tmp_path / "c") == await values_in(tmp_path / "d") == ["one", "two", "three"]
