"""Keep a job that kills its worker from using up the attempts of the others in its batch.

When a worker dies, the node cannot tell which job was to blame, so every job of the batch loses an attempt. Two rules limit the
size of the batches in which those jobs are redelivered:

* A job on its last attempt is delivered alone. No job therefore becomes a dead letter because of another one in its batch. The
  exception is a job's only attempt, if the worker has set a ``limit``: it would otherwise never get a batch.
* After an expired lease, the batch has a tenth of the worker's ``limit`` for each attempt that the job has used: 100, then 10 and
  then 1, if the limit is 1,000. That finds the culprit in a few attempts. Most leases expire for other reasons, and delivering
  each job of such a batch alone would make a worker with large batches hundreds of times slower.

In a queue that is ordered by partition, every failed attempt counts as an expired lease. The two cannot be told apart there,
because a lease is cleared when its partition moves to another worker. Only a partition's first job keeps such an attempt,
although any job of its batch may be the culprit. The leader therefore also divides by ten for each batch that has failed with
a job in it (``ExclusivePartition.failed_batches``).
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ayder.broker.queues.dispatch_state.exclusive_partition import MAX_FAILED_BATCHES
from ayder.broker.queues.leasing.leased_batch import LeasedBatch, ReceiveOptions
from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.queues import BY_PARTITION
from ayder.model.commands import QueueSettings

_DIVISOR: Final = 10


class Fit(NamedTuple):
    """How many records may join a batch, and the size to which the batch may then grow."""

    length: int
    batch_limit: int


def first_attempt_limit(options: ReceiveOptions, settings: QueueSettings) -> int:
    """Return the size of a batch of new jobs, whose first attempt may also be their last."""
    wants_batches = options.has_own_limit and not options.prefetch
    return 1 if options.isolates and settings.max_attempts == 1 and not wants_batches else options.limit


def fit(
    batch: LeasedBatch, records: InFlightRecords, due: range, failures: int, options: ReceiveOptions, settings: QueueSettings
) -> Fit:
    """Return how many of the ``due`` offsets, from the first on, may join ``batch``. An empty batch takes at least one.

    ``failures`` is the number of ``failed_batches`` of the first.
    """
    if not options.isolates:
        return Fit(len(due), batch.limit)

    batch_limit = min(batch.limit, _divided(options.limit, failures)) if failures else batch.limit
    length = 0
    for number, begin, end in records.pieces(due.start, len(due)):
        rows = records.row_groups[number]
        for attempts, lease in zip(rows.attempts[begin:end], rows.leases[begin:end], strict=True):
            size = min(batch_limit, _largest_batch(attempts, lease, options, settings)) if attempts else batch_limit
            if batch.count + length >= size:
                return Fit(length, batch_limit)
            length += 1
            batch_limit = size
    return Fit(length, batch_limit)


def _largest_batch(attempts: int, lease: int, options: ReceiveOptions, settings: QueueSettings) -> int:
    """Return the size of the largest batch for a due job that has used ``attempts``. ``lease`` is 0 unless it has expired."""
    if 0 < settings.max_attempts <= attempts + 1:
        return 1
    if not lease and settings.order != BY_PARTITION:
        return options.limit
    return 1 if options.prefetch else _divided(options.limit, attempts)


def _divided(limit: int, failures: int) -> int:
    divisor: int = _DIVISOR ** min(failures, MAX_FAILED_BATCHES)
    return max(1, limit // divisor)
