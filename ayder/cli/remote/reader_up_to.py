"""Ends a read at the offsets that ``--to`` has chosen."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic

from ayder.cli.remote.offsets import Offsets
from ayder.client.reading import R
from ayder.client.requests.plans import Plan
from ayder.client.workers.turn import Source


class ReaderUpTo(Generic[R]):
    """Returns only the records that precede the offsets in ``ends``."""

    def __init__(self, reader: Source[R], ends: Offsets) -> None:
        self._reader = reader
        self._ends = ends
        self._unfinished = {partition for partition, end in ends.items() if end > 0}

    @staticmethod
    def of(reader: Source[R], ends: Offsets | None) -> Source[R]:
        return reader if ends is None else ReaderUpTo(reader, ends)

    def wake_at(self, time: float) -> None:
        self._reader.wake_at(time)

    def next_page(self) -> Plan[Sequence[R] | None]:
        if not self._unfinished or (page := (yield from self._reader.next_page())) is None:
            return None
        self._unfinished -= {record.partition for record in page if record.offset + 1 >= self._ends.get(record.partition, 0)}
        return [record for record in page if record.offset < self._ends.get(record.partition, 0)]
