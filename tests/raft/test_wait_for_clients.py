"""After a commit, the writer waits briefly for the next records. Tasks that the commit has woken run during that wait."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from ayder.raft import batch_writer
from ayder.runtime import poller

REAL_MAX_WAIT_S = batch_writer._MAX_CLIENT_WAIT_S
"""Read at import, before ``VirtualTime`` sets it to 0."""


class Commit:
    """A writer whose clients send nothing more. Time passes only when the writer reads the clock, or the poller blocks."""

    def __init__(self, monkeypatch, clients=1):
        self.blocked_s = 0.0
        self.events = []
        self._now = 1.0
        self._committed = trio.Event()
        self._is_writing = trio.Event()
        self._writer = batch_writer.BatchWriter(None, SimpleNamespace(missing_requests=lambda: clients), None)
        monkeypatch.setattr(self._writer, "write_next", self._write_next)
        monkeypatch.setattr(batch_writer, "_MAX_CLIENT_WAIT_S", REAL_MAX_WAIT_S)
        monkeypatch.setattr(batch_writer, "time", SimpleNamespace(perf_counter=self._clock))
        monkeypatch.setattr(poller, "select", SimpleNamespace(select=self._block))
        monkeypatch.setattr(poller, "monotonic_ns", lambda: 1)

    async def run(self, readers):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._writer.poller.run)
            for _ in range(readers):
                nursery.start_soon(self._read)
            await wait_all_tasks_blocked()
            self._writer.poller.call_at_end(self._commit)
            await self._is_writing.wait()
            nursery.cancel_scope.cancel()

    def _commit(self):
        self._committed.set()
        self._writer.responses_sent()

    async def _read(self):
        await self._committed.wait()
        await trio.lowlevel.checkpoint()  # sending the records takes a task more than one step
        self.events.append("read")

    def _write_next(self):
        self.events.append("write")
        self._is_writing.set()

    def _clock(self):
        self._now += 0.00004
        return self._now

    def _block(self, _readable, _writable, _failed, seconds):
        self.events.append("block")
        self.blocked_s += seconds
        self._now += seconds
        return [], [], []


@pytest.mark.parametrize(("readers", "events"), [(0, ["block", "write"]), (2, ["read", "read", "write"])])
async def test_the_wait_blocks_the_event_loop_only_if_no_task_was_woken(readers, events, monkeypatch):
    commit = Commit(monkeypatch)
    await commit.run(readers)
    assert commit.events == events


async def test_the_wait_takes_at_most_a_millisecond_however_many_clients_are_missing(monkeypatch):
    commit = Commit(monkeypatch, clients=10_000)
    await commit.run(readers=0)
    assert commit.blocked_s == pytest.approx(0.001, abs=0.0001)
