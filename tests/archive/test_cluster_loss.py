"""Losing all nodes loses nothing that was archived, and a record is archived within the configured interval."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

import trio

from tests.archive.cluster_loss import burn
from tests.support.archiving import archived, archiving
from tests.support.waiting import until

INTERVAL_MS = 500


@pytest.mark.chaos
def test_losing_all_nodes_loses_nothing_that_was_archived(tmp_path: Path) -> None:
    burnt = burn(tmp_path, seed=1, seconds=4.0, interval_ms=INTERVAL_MS)
    print(burnt)
    assert burnt.changes_of_leader == 1, burnt
    assert burnt.restored >= burnt.archived > 0, burnt


@pytest.mark.slow
async def test_a_record_is_archived_within_the_interval(tmp_path: Path) -> None:
    async with archiving(tmp_path / "node", archive__interval_ms=INTERVAL_MS) as client:
        await client.produce("t", b"first")
        await archived(client)
        for pause_s in (0, 0.1, 0.4, 2):
            await trio.sleep(pause_s)
            await client.produce("t", b"next")
            assert client.node.archive.lag_entries
            await until(lambda: not client.node.archive.lag_entries, seconds=1.5 * INTERVAL_MS / 1000)
