"""Evaluates conditions on topics, groups and queues, and reports the first that fails.

A ``Guard`` is a command that makes the following commands depend on conditions, and every node evaluates it. The conditions of a
transaction are evaluated only on the leader (ADR 0033).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ayder.broker.state.groups import ConsumerGroups
from ayder.broker.state.queues import QueueTable
from ayder.broker.state.topics import TopicCatalogue
from ayder.model.commands import Condition, EndsAt, LeasesHeld


class Guarded(NamedTuple):
    """The result of evaluating a guard's conditions."""

    failed: int | None = None
    """Index of the first condition that failed, or ``None`` if all hold."""
    current: int | None = None
    """The actual value that the failed condition found, or ``None`` if there is none.

    This is the partition's end offset, the committed offset, or the offset of the first record whose lease was lost.
    """


def evaluate_conditions(
    conditions: Sequence[Condition], catalogue: TopicCatalogue, groups: ConsumerGroups, queues: QueueTable
) -> Guarded:
    for number, condition in enumerate(conditions):
        if isinstance(condition, LeasesHeld):
            rejected = queues.refusals(condition.queue_id, condition.ranges)
            if rejected:
                offset, _reason = rejected[0]
                return Guarded(number, offset)
            continue
        partition = catalogue.partition(condition.uid)
        if partition is None:
            return Guarded(number)
        if isinstance(condition, EndsAt):
            current: int | None = partition.next_offset
            holds = condition.offset in (None, current)
        else:
            current = groups.get(condition.group, condition.uid)
            holds = condition.offset == current
        if not holds:
            return Guarded(number, current)
    return Guarded()
