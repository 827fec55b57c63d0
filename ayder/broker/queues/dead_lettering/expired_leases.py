"""The leases that the leader ended in order to dead-letter records, remembered in case their workers were only slow.

The replicated state rejects the receipts of such a lease, but ``operations/late_acks.py`` can still accept them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

import attrs

from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.topics import Topic
from ayder.model.queue_ops import ReceiptRange

MAX_RECEIPTS: Final = 20_000
"""Number of receipts that are remembered for all queues together."""


@attrs.frozen(eq=False)
class Appended:
    """The part of a dead-letter topic that was appended during one move. It may include other writers' records."""

    topic_id: int
    offsets: dict[int, range]
    """By partition number."""

    @classmethod
    def since(cls, ends: list[int], dead: Topic) -> Appended:
        """Return what ``dead`` has gained since its partitions ended at ``ends``."""
        offsets = {}
        for number, partition in enumerate(dead.partitions):
            start = ends[number] if number < len(ends) else 0
            if partition.next_offset > start:
                offsets[number] = range(start, partition.next_offset)
        return cls(dead.topic_id, offsets)


@attrs.define(eq=False)
class ExpiredLease:
    queue_id: int
    partition: int
    attempts: dict[int, int] = attrs.Factory(dict)
    """The attempt that each record was on, by offset."""
    dead_letters: dict[int, Appended] = attrs.Factory(dict)
    """Where to find the dead letter of each record that has been moved, by the record's offset."""


class ExpiredLeases:
    """The most recently ended leases, by lease number."""

    def __init__(self) -> None:
        self._leases = OrderedDict[int, ExpiredLease]()
        self._receipts = 0

    def clear(self) -> None:
        self._leases.clear()
        self._receipts = 0

    def add(self, queue_id: int, partition: int, records: InFlightRecords, offsets: range) -> dict[int, ExpiredLease]:
        """Remember the leases that now hold ``offsets``, and return them by offset."""
        added = {}
        for number, begin, end in records.pieces(offsets.start, len(offsets)):
            rows = records.row_groups[number]
            for at in range(begin, end):
                offset = rows.offsets[at]
                lease = rows.leases[at]
                if not lease:
                    continue
                if lease not in self._leases:
                    self._leases[lease] = ExpiredLease(queue_id, partition)
                expired = added[offset] = self._leases[lease]
                self._receipts += offset not in expired.attempts
                expired.attempts[offset] = rows.attempts[at]

        while self._receipts > MAX_RECEIPTS:
            _, oldest = self._leases.popitem(last=False)
            self._receipts -= len(oldest.attempts)
        return added

    def get(self, queue_id: int, partition: int, lease: int) -> ExpiredLease | None:
        expired = self._leases.get(lease)
        if expired is None or (expired.queue_id, expired.partition) != (queue_id, partition):
            return None
        return expired

    def has_any(self, ranges: Iterable[ReceiptRange]) -> bool:
        """Return whether any of the receipts belongs to a remembered lease."""
        return bool(self._leases) and any(lease in self._leases for _, _, _, lease in ranges)
