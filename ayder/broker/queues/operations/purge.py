"""Purges a queue up to given offsets, without disturbing the later records.

A reset of the group finishes any number of records in one command, but it also forgets what became of the later ones, which would
then be delivered again. In a partition where the queue has read beyond the end, the records are therefore finished one by one.

A reset also forgets the *marks* of unread records: that they were cancelled, or set to run now. The marks of the later records
are set again in the same log entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.proposer import Proposer
from ayder.model.commands import QUEUE_OPS, CommitOffset, CommitOffsets, Guard, encode_command
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op

_MAX_MISSES: Final = 10
"""How often in one partition the workers may lease the remaining records again before the purge reaches them."""


async def purge_before(proposer: Proposer, coordinator: QueueCoordinator, queue: Queue, topic: Topic, ends: Sequence[int]) -> int:
    """Finish the records of each partition ``n`` before ``ends[n]``, and return their number. Raises ``AyderError``."""
    purged = 0
    resets = []
    marks: list[QueueOp] = []
    overtaken = []
    for number, end in enumerate(ends):
        records = queue.in_flight[topic.partitions[number].uid]
        if records.frontier > end:
            overtaken.append(number)
        elif records.floor < end:
            cancelled = sum(offset < end for offset in records.cancelled)
            unread = end - records.frontier - cancelled
            purged += unread + records.size
            marks += _marks_from(records, number, end)
            resets.append(CommitOffset(topic.topic_id, number, queue.group, end - 1, reset=True))
    if resets:
        await _reset(proposer, queue, CommitOffsets(tuple(resets)), marks)

    try:
        for number in overtaken:
            purged += await _finish_each(coordinator, queue, topic, number, ends[number])
    except AyderError as error:
        raise AyderError(ErrorCode.COMMIT_TIMEOUT, f"the purge may be incomplete, so send it again: {error.message}") from error
    return purged


def _marks_from(records: InFlightRecords, number: int, start: int) -> list[QueueOp]:
    """Return the operations that restore the marks of partition ``number``, from the offset ``start`` on."""
    ops = []
    for kind, offsets in ((QueueOpKind.CANCEL, records.cancelled), (QueueOpKind.RUN_NOW, records.expedited)):
        ops += [QueueOp(kind, number, offset, count=1, lease=0, ms=0) for offset in offsets if offset >= start]
    return ops


async def _reset(proposer: Proposer, queue: Queue, resets: CommitOffsets, marks: Sequence[QueueOp]) -> None:
    if not marks:
        await proposer.execute(resets, purpose=Purpose.DELETION)
        return
    encoded_marks = QUEUE_HEAD.pack(queue.queue_id) + b"".join(map(encode_op, marks))
    commands = [encode_command(resets), (QUEUE_OPS, encoded_marks)]
    # A guard without conditions only keeps the commands in one entry, so that no lease or crash comes between them.
    await proposer.execute_guarded(Guard((), len(commands)), commands, purpose=Purpose.DELETION)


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
