"""A partly applied entry stops the node, even if a caller catches the error."""

from __future__ import annotations

from contextlib import suppress

import pytest
from trio.testing import MockClock

from ayder.model.errors import CorruptLog
from tests.raft.manual_leader import copied, leading, written
from tests.support.waiting import settled


async def test_a_node_stops_after_a_partly_applied_entry(mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    applied: list[int] = []

    def fail(entry: object, _placement: object) -> None:
        applied.append(1)
        raise CorruptLog("a key that it depends on is damaged")

    async def live() -> None:
        async with leading() as driver:
            await written(driver, 2)
            monkeypatch.setattr(driver._applier, "apply", fail)
            with suppress(CorruptLog):  # as a request handler or the snapshot receiver would
                copied(driver)
            await written(driver, 3)
            with suppress(CorruptLog):
                copied(driver)
            mock_clock.jump(0.1)
            await settled()

    with pytest.raises(ExceptionGroup) as caught:
        await live()
    assert caught.group_contains(CorruptLog, match="damaged") and applied == [1]
