"""Purges a queue up to given offsets, without disturbing the later records.

A reset of the group finishes any number of records in one command, but it also forgets what became of the later ones, which would
then be delivered again. In a partition where the queue has read beyond the end, the records are therefore finished one by one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.writing.proposer import Proposer
from ayder.model.commands import CommitOffset, CommitOffsets
from ayder.model.errors import AyderError, ErrorCode

_MAX_MISSES: Final = 10
"""How often in one partition the workers may lease the remaining records again before the purge reaches them."""


async def purge_before(proposer: Proposer, coordinator: QueueCoordinator, queue: Queue, topic: Topic, ends: Sequence[int]) -> int:
    """Finish the records of each partition ``n`` before ``ends[n]``, and return their number. Raises ``AyderError``."""
    purged = 0
    resets = []
    overtaken = []
    for number, end in enumerate(ends):
        records = queue.in_flight[topic.partitions[number].uid]
        if records.frontier > end:
            overtaken.append(number)
        elif records.floor < end:
            purged += records.unread(end) + records.size
            resets.append(CommitOffset(topic.topic_id, number, queue.group, end - 1, reset=True))
    if resets:
        await proposer.execute(CommitOffsets(tuple(resets)))

    try:
        for number in overtaken:
            purged += await _finish_each(coordinator, queue, topic, number, ends[number])
    except AyderError as error:
        raise AyderError(ErrorCode.COMMIT_TIMEOUT, f"the purge may be incomplete, so send it again: {error.message}") from error
    return purged


async def _finish_each(coordinator: QueueCoordinator, queue: Queue, topic: Topic, number: int, end: int) -> int:
    uid = topic.partitions[number].uid
    finished = 0
    misses = 0
    while queue.in_flight[uid].size and queue.in_flight[uid].floor < end:
        if misses == _MAX_MISSES:
            raise AyderError(ErrorCode.QUEUE_BUSY, "workers keep leasing its records")
        count = await coordinator.finish_oldest(queue, topic, number, end)
        finished += count
        if not count:
            misses += 1
    return finished
