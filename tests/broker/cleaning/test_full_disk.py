"""How much log a disk that has been full keeps for its followers."""

import pytest

from ayder.broker.cleaning.full_disk import MIN_LAG_BYTES
from tests.support.lives import node_on_disk


@pytest.mark.slow
async def test_a_disk_that_was_full_keeps_as_much_log_as_it_has_free_space(tmp_path, monkeypatch):
    async with node_on_disk(tmp_path) as client:
        disk = client.node.cleaner.disk
        reserve = client.node.broker.store.reserve
        disk.update(is_space_wanted=True)
        assert disk.is_full()

        monkeypatch.setattr(reserve, "free_bytes", 1 << 30)
        assert disk.follower_bytes() == 1 << 30
        monkeypatch.setattr(reserve, "free_bytes", 0)
        assert disk.follower_bytes() == MIN_LAG_BYTES + reserve.progress_share_bytes
