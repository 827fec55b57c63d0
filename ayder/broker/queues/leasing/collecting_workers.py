"""Recognise a Python worker of release 0.15.0 that collects several batches of a partition. Delete this with that release.

Such a worker sends ``one_batch_per_partition=1`` while it holds no job, and omits the parameter to get a further batch. Since the
default is now 1, it would wait for itself for ever. A new leader knows no such worker until it sends the parameter again.
"""

from __future__ import annotations

from ayder.broker.queues.leasing.leased_batch import ReceiveOptions
from ayder.broker.state.queues import Queue


class CollectingWorkers:
    """The workers of a queue that have sent ``one_batch_per_partition=1`` since they last held no lease."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._names: set[str] = set()

    def takes_one_batch(self, options: ReceiveOptions) -> bool:
        """Note a receive from a queue that is ordered by partition, and return its value of ``one_batch_per_partition``."""
        worker = options.worker
        partitions = self._queue.in_flight.values()
        if options.one_batch_per_partition is not None:
            if options.one_batch_per_partition and worker not in self._names:
                self._names &= {records.owner for records in partitions}  # so that the set stays small
                self._names.add(worker)
            return options.one_batch_per_partition

        if worker in self._names and not any(records.leased and records.owner == worker for records in partitions):
            self._names.remove(worker)  # another program has taken its name
        return worker not in self._names
