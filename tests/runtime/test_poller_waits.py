"""The poller blocks outside Trio's event loop for a fast write only while no client is read by its own task."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from ayder.runtime import poller
from ayder.runtime.poller import Poller


async def test_the_poller_does_not_block_while_a_task_reads_a_client(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []

    def wait(_read: Sequence[int], _write: object, _failed: object, seconds: float) -> tuple[list[int], list[int], list[int]]:
        waits.append(seconds)
        return [], [], []

    monkeypatch.setattr(poller, "select", SimpleNamespace(select=wait))
    readiness = Poller()

    async def turn() -> list[float]:
        waits.clear()
        readiness.end_iteration()
        await trio.testing.wait_all_tasks_blocked()
        return waits[:]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(readiness.run)
        await trio.testing.wait_all_tasks_blocked()
        readiness.wait_for_more(0.25)
        assert await turn() == [0.25]
        with readiness.task_reads():
            assert await turn() == [], "a wait that had begun"
            readiness.wait_for_more(0.25)
            assert await turn() == []
        readiness.wait_for_more(0.25)
        assert await turn() == [0.25]
        nursery.cancel_scope.cancel()
