"""A join counts each record that it misses because of retention once, however often it tries to read the record."""

from itertools import count

import pytest

from ayder.streams.join import windowed_join
from tests.streams.runs import Log, joined

RECORDS = 6
SIDES = ("left", "right")


class TrimmedLog:
    """A partition that loses records during a join.

    ``reads`` numbers the reads of both sides. ``deletions`` has the new log start by the number of the first read that sees it.
    """

    cursor = Log.cursor

    def __init__(self, reads, deletions):
        self.records = [(1000 * n, {"k": n}) for n in range(RECORDS)]
        self.missed = set()
        self._reads = reads
        self._deletions = deletions

    async def read(self, offset, max_records, max_bytes):
        now = next(self._reads)
        log_start = max((start for moment, start in self._deletions.items() if moment <= now), default=0)
        self.missed.update(range(offset, min(offset + max_records, log_start)))
        return await Log(self.records, read_at_once=2).read(max(offset, log_start), max_records, max_bytes)


@pytest.mark.sampled
@pytest.mark.parametrize("spare_bytes", [0, 1 << 20], ids=["reloaded", "cached"])
@pytest.mark.parametrize("trimmed", [("left",), ("right",), SIDES], ids="+".join)
@pytest.mark.parametrize("kind", ["full", "inner", "left", "right"])
async def test_each_missed_record_is_counted_once(monkeypatch, kind, trimmed, spare_bytes):
    monkeypatch.setattr(windowed_join, "BLOCK_RECORDS", 2)
    monkeypatch.setattr(windowed_join, "SPARE_BYTES", spare_bytes)
    body = {"on": {"left_key": "k", "right_key": "k"}, "join": {"type": kind}, "window": {"size_ms": 10}}

    async def join_with(deletions):
        reads = count()
        left, right = [TrimmedLog(reads, deletions if side in trimmed else {}) for side in SIDES]
        scan, rows = await joined(body, {0: left}, {0: right})
        counts = [cursor.deleted_count for (cursor,) in scan.cursors]
        assert counts == [len(left.missed), len(right.missed)], deletions
        return rows, sum(counts), next(reads)

    all_rows, _, read_count = await join_with({})
    assert len(all_rows) == RECORDS
    for moment in range(read_count):
        for deletions in ({moment: 3}, {moment: RECORDS}, {moment: 1, moment + 2: 5}):
            rows, deleted, _ = await join_with(deletions)
            assert deleted or rows == all_rows, deletions
