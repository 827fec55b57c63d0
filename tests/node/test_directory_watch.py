"""A node whose data directory is removed stops instead of acknowledging records that would be lost."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio

from ayder.node import directory_watch
from ayder.node.directory_watch import DirectoryGone
from tests.support.lives import living


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_node_stops_when_its_directory_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_replaced: bool
) -> None:
    monkeypatch.setattr(directory_watch, "INTERVAL_S", 0.01)
    directory = tmp_path / "data"
    with pytest.RaisesGroup(DirectoryGone, flatten_subgroups=True):
        async with living(directory) as client:
            await trio.sleep(0.1)
            await client.produce("t", b"x")
            shutil.move(directory, tmp_path / "aside")
            if is_replaced:
                shutil.copytree(tmp_path / "aside", directory)
            await trio.sleep(10)
