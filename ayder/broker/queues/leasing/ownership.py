"""Assigns the partitions of a partition-ordered queue to workers. A partition's *owner* is the one worker that may read it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import attrs
import trio

from ayder.broker.queues.dispatch_state.assignor import PartitionAssignor
from ayder.broker.queues.dispatch_state.exclusive_partition import ExclusivePartition
from ayder.broker.queues.leasing.op_batcher import IGNORE_OUTCOME, OpBatcher
from ayder.broker.state.queues import Queue
from ayder.broker.writing.proposer import Proposer
from ayder.model.commands import ClaimPartitions
from ayder.model.queue_ops import QueueOp, QueueOpKind
from ayder.model.records import partition_of, partition_uid
from ayder.raft.driver import Driver

_MIN_ACTIVE_MS: Final = 1_000
"""Minimum time for which a worker counts as active after a receive, however short its leases are."""


def owned_partitions(queue: Queue, worker: str) -> list[int]:
    """Return the numbers of the partitions that are assigned to ``worker``, in ascending order."""
    return sorted(partition_of(uid) for uid, records in queue.in_flight.items() if records.owner == worker)


@attrs.define(eq=False, repr=False, slots=False)
class Ownership:
    """Assigns a queue's partitions to workers. A partition never changes its owner while that owner holds a lease on it.

    ``partition`` returns the dispatch state for a partition number, and ``wake`` wakes the waiting workers.
    """

    _driver: Driver
    _proposer: Proposer
    _queue: Queue
    _batcher: OpBatcher
    _partition: Callable[[int], ExclusivePartition]
    _wake: Callable[[], None]

    def __attrs_post_init__(self) -> None:
        self._assigning: dict[int, str] = {}
        """The next owner of each partition whose assignment has been proposed but not applied."""
        assigned = {number: owner for number, owner in self._owners().items() if owner}
        self.assignor = PartitionAssignor(assigned, self._driver.clock_ms())

    def _owners(self) -> dict[int, str]:
        return {partition_of(uid): records.owner for uid, records in self._queue.in_flight.items()} | self._assigning

    def _is_busy(self, number: int) -> bool:
        return number in self._assigning or self._partition(number).is_busy(self._driver.clock_ms())

    def may_read(self, worker: str, number: int) -> bool:
        is_owner = self._partition(number).records.owner == worker
        return is_owner and number not in self._assigning and self.assignor.may_read(worker, number)

    def settled_owner(self, number: int) -> str:
        """Return the owner of a partition if it is active and is keeping the partition, and otherwise an empty string."""
        records = self._queue.in_flight.get(partition_uid(self._queue.topic_id, number))
        owner = "" if records is None or number in self._assigning else records.owner
        is_settled = self.assignor.is_active(owner, self._driver.clock_ms()) and self.assignor.may_read(owner, number)
        return owner if is_settled else ""

    async def claim(self, worker: str, lease_ms: int) -> None:
        """Count ``worker`` as active and assign it its share of the partitions. Raises ``AyderError``."""
        while True:  # more partitions may become free while an assignment is being committed
            now_ms = self._driver.clock_ms()
            self.assignor.mark_active(worker, now_ms + max(lease_ms, _MIN_ACTIVE_MS))
            numbers = self.assignor.claims(worker, self._owners(), now_ms, self._is_busy)
            if not numbers:
                return
            await self._assign(numbers, worker)
            await trio.lowlevel.checkpoint_if_cancelled()

    def forget(self, worker: str) -> None:
        """Count ``worker`` as inactive, so that others take its partitions as soon as it holds no leases on them."""
        may_change_owners = any(self.settled_owner(number) in ("", worker) for number in self._owners())
        self.assignor.forget(worker)
        if may_change_owners:
            self._wake()

    async def resign(self, worker: str) -> None:
        """Like ``forget``, but also record the change in the log, for the next leader. Raises ``AyderError``."""
        self.forget(worker)
        idle = [number for number, owner in self._owners().items() if owner == worker and not self._is_busy(number)]
        await self._assign(idle, "")

    async def _assign(self, numbers: Sequence[int], worker: str) -> None:
        if not numbers:
            return
        # An assignment ends the old owner's expired leases without counting them as attempts. The oldest unfinished record
        # (``floor``) may be what crashed that worker, though, so it is nacked first, which does count an attempt.
        expired = []
        for number in numbers:
            records = self._partition(number).records
            if lease := records.lease_of(records.floor):
                expired.append(QueueOp(QueueOpKind.NACK, number, records.floor, 1, lease, 0))
        if expired:
            self._batcher.add(expired, IGNORE_OUTCOME)
        self._batcher.close()
        self._assigning.update(dict.fromkeys(numbers, worker))
        try:
            with trio.CancelScope(shield=True):  # the partitions must stay blocked until the command is applied or times out
                await self._proposer.execute(ClaimPartitions(self._queue.queue_id, tuple(numbers), worker))
        finally:
            for number in numbers:
                del self._assigning[number]
            self._wake()
