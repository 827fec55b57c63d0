"""A deposed leader that has not yet noticed may reject reads, but must not return stale data (C-4, G-4, R-13)."""

from pathlib import Path

import pytest

from tests.system.cluster.deposed_leader import a_deposed_leader_serves_no_stale_reads

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


async def test_a_deposed_leader_serves_no_stale_reads(tmp_path: Path) -> None:
    await a_deposed_leader_serves_no_stale_reads(tmp_path)
