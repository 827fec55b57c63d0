"""Counts the records that a reset would make a group skip, and those that it would make it process again.

A group that reads by offsets has finished everything before its position. A queue finishes records out of order, and a reset
forgets which (``QueueTable.reset``). So even a move forwards repeats the finished jobs after the new position.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import NamedTuple

from ayder.broker.state.groups import AT_START, ConsumerGroups
from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.model.records import topic_of


class ResetEffect(NamedTuple):
    skipped: int
    repeated: int


def reset_effect(state: StateMachine, groups: ConsumerGroups, group: str, partition: Partition, position: int) -> ResetEffect:
    """Return the effect of making ``position`` the next offset of a group whose commits are in ``groups``."""
    position = max(position, partition.log_start_offset)
    queue = state.queues.for_workers(topic_of(partition.uid), group)
    if queue is None:
        committed = groups.committed.get(group, {}).get(partition.uid, AT_START)
        move = position - max(committed + 1, partition.log_start_offset)
        return ResetEffect(skipped=max(0, move), repeated=max(0, -move))

    records = queue.in_flight[partition.uid]
    skipped = _unfinished_before(records, position)
    still_unfinished = records.size + records.unread(partition.next_offset) - skipped
    return ResetEffect(skipped, repeated=partition.next_offset - position - still_unfinished)


def _unfinished_before(records: InFlightRecords, offset: int) -> int:
    in_flight = sum(bisect_left(rows.offsets, offset) for rows in records.row_groups)
    cancelled = sum(at < offset for at in records.cancelled)
    return in_flight + max(0, offset - records.frontier) - cancelled


def may_pass_over_records(state: StateMachine, topic: Topic, group: str) -> bool:
    """Return whether the topic may have records that the group never gets, so that counting offsets gives only an upper bound.

    Those are erased records, those that its queue's filter excludes, and the copies that another group has redriven.
    """
    for queue in state.queues.of_topic.get(topic.topic_id, ()):
        may_have_redriven = queue.dead > 0 or queue.is_for_consumers
        if queue.group != group and may_have_redriven:
            return True
        if queue.group == group and queue.filter is not None:
            return True
    return any(topic_of(uid) == topic.topic_id for erasure in state.erasures.known for uid in erasure.all_ends)
