"""The ``RocketBackend`` that ``backends.py`` opens."""

from __future__ import annotations

from collections.abc import Sequence

from ayder.model.runs import Run
from ayder.storage.rocket.memory import BUFFER_OVERHEAD_BYTES, FIELD_OVERHEAD_BYTES, VALUE_OVERHEAD_BYTES, RocketMemory
from ayder.storage.rocket.records import BufferedRecords, reclaim_memory


class BufferedRocket(RocketMemory):
    """Keeps each partition's records in a list of buffers. ``RocketBackend`` documents the methods."""

    __slots__ = ()

    max_overhead_bytes = BUFFER_OVERHEAD_BYTES + VALUE_OVERHEAD_BYTES + 2 * FIELD_OVERHEAD_BYTES

    def new_records(self, uid: int) -> BufferedRecords:
        return BufferedRecords(uid, self)

    def reserve(self, runs: Sequence[tuple[BufferedRecords, bytes]], extra_bytes: int, now_ms: int) -> None:
        charge = extra_bytes
        for _, run in runs:
            charge += len(run) + BUFFER_OVERHEAD_BYTES
        if not self.has_space(charge):
            reclaim_memory([(records, Run(run).record_bytes) for records, run in runs], charge, now_ms)
            self.require(charge)
        self.used_bytes += charge
