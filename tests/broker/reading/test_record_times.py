"""The time of a lagging reader's record is read from the log only once."""

from types import SimpleNamespace

import pytest

from ayder.broker.reading import record_times
from ayder.broker.reading.record_times import Place, RecordTimes
from tests.support.in_process import running


class Store:
    lookups = 0

    def find_run(self, uid, offset):
        self.lookups += 1
        return SimpleNamespace(log_time_ms=1000 * uid + offset)


@pytest.mark.parametrize("path", ["/metrics", "/broker/groups/readers", "/broker/queues", "/broker/queue/t/workers"])
async def test_a_repeated_report_of_lag_reads_nothing(path, monkeypatch):
    async with running() as client:
        await client.produce("t", b"a", b"b", b"c")
        await client.post("/broker/commit", {"topic": "t", "group": "readers", "partition": 0, "offset": 0})
        await client.post("/broker/queue/t/workers/receive?limit=1")
        store, reads = client.node.broker.store, []
        for name in ("find_run", "read_runs"):
            read = getattr(store, name)
            monkeypatch.setattr(store, name, lambda *place, read=read, **limits: reads.append(1) or read(*place, **limits))

        await client.call("GET", path, ok=200)
        assert reads
        reads.clear()
        await client.call("GET", path, ok=200)
        assert not reads


async def test_a_reader_that_advances_keeps_one_entry_of_a_limited_cache(monkeypatch):
    monkeypatch.setattr(record_times, "_MAX_CACHED", 2)
    times = RecordTimes(store := Store())
    for offset in range(5):
        assert await times.of([Place("g", 1, offset)]) == {Place("g", 1, offset): 1000 + offset}
    for lookups in (7, 8, 9):
        assert sorted((await times.of(Place("g", uid, 4) for uid in (1, 2, 3))).values()) == [1004, 2004, 3004]
        assert store.lookups == lookups


async def test_only_unused_times_are_dropped(mock_clock):
    times = RecordTimes(store := Store())
    used, unused = Place("g", 1, 0), Place("deleted", 1, 0)
    await times.of([used, unused])
    for _ in range(2):
        mock_clock.jump(record_times._GENERATION_S)
        await times.of([used])
    assert store.lookups == 1
    await times.of([unused])
    assert store.lookups == 2
