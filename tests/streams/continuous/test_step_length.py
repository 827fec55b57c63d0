"""A query whose steps are slow to commit reads more records in each."""

import pytest
import trio

from ayder.streams.continuous.query import QueryOperator
from ayder.streams.continuous.supervisor import StreamSupervisor
from tests.streams.stream_requests import COUNT, produce, put
from tests.support.in_process import running

RECORD_S = 1 / 16
"""How long a busy event loop takes to feed one record. The minimum time for reading is enough for two."""


@pytest.mark.slow
async def test_a_step_reads_for_as_long_as_the_last_commit_took_within_limits(mock_clock, monkeypatch):
    commit_times_s = iter([0.5, 3, 0])
    expected_sizes = [2, 8, 32, 2, 2]
    sizes = []
    finished = trio.Event()
    feed = QueryOperator.feed

    def feed_slowly(self, batch):
        mock_clock.jump(RECORD_S)
        return feed(self, batch)

    async def commit_slowly(*arguments, **options):
        mock_clock.jump(next(commit_times_s, 0))
        return await commit(*arguments, **options)

    def count_step(_self, records):
        sizes.append(records)
        if sum(sizes) == sum(expected_sizes):
            finished.set()

    monkeypatch.setattr("ayder.streams.scheduler.SLICE_S", 0)  # one record in each time slice
    monkeypatch.setattr(QueryOperator, "feed", feed_slowly)
    monkeypatch.setattr(StreamSupervisor, "_count_step", count_step)
    async with running() as client:
        commit = client.node.broker.proposer.step
        monkeypatch.setattr(client.node.broker.proposer, "step", commit_slowly)
        await produce(client, "clicks", *[{"user": "ann", "at": 1}] * sum(expected_sizes))
        await put(client, "s", COUNT)
        await finished.wait()
        mock_clock.rate = 1  # so that the node can shut down
    assert sizes == expected_sizes
