"""Finds the problems of a running group that its total lag does not show. Only the leader knows enough.

* A partition is *stuck* if its next record has waited for a minute while the group was in use and its other partitions advanced.
  If the group has members, a partition that is up to date counts as advancing. So a group that has stopped, has just started or
  is held up everywhere has no stuck partition.
* A group has *timed out* if it has no members, and the last ones left because their handlers hung.
* A group has *too many topics* if a running consumer's patterns match more than it can read.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from ayder.broker.groups.group_lag import GroupLag, Lag
from ayder.broker.local_state.group_activity import GroupActivity, now_ms
from ayder.broker.reading.record_times import Place
from ayder.broker.rocket.topics import ROCKET
from ayder.broker.state.groups import AT_START
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.topics import Topic
from ayder.broker.time_slices import TimeSlice

STUCK_MS: Final = 60_000
MAX_STUCK: Final = 10
"""The number of stuck partitions that are reported for one group."""


class StuckPartition(NamedTuple):
    topic: str
    partition: int
    offset: int
    """The offset of the record that the group has yet to process."""
    waited_ms: int


def may_have_problems(activity: GroupActivity, group: str) -> bool:
    """Return false for most groups, at a cost that does not depend on their partitions."""
    has_timed_out = bool(activity.members.ended_by_timeouts(group))
    return activity.in_use_for_ms(group) >= STUCK_MS or has_timed_out or activity.has_waiting_topics(group)


async def stuck_partitions(
    state: StateMachine, activity: GroupActivity, group_lag: GroupLag, group: str, topics: Iterable[Topic], log_time_ms: int
) -> list[StuckPartition]:
    """Return the stuck partitions in these topics of a group, beginning with the one that has waited longest."""
    in_use_ms = activity.in_use_for_ms(group)
    if in_use_ms < STUCK_MS:
        return []
    has_members = any(activity.members.of_group(group, now_ms()))

    do_others_advance = False
    candidates: list[tuple[StuckPartition, Lag]] = []
    time_slice = TimeSlice()
    for topic in topics:
        if topic.storage == ROCKET or state.queues.for_workers(topic.topic_id, group) is not None:
            continue
        for number, partition in enumerate(topic.partitions):
            committed = state.groups.get(group, partition.uid)
            committed_at_ms = state.groups.committed_at.get(group, {}).get(partition.uid, 0)
            unchanged_ms = log_time_ms - committed_at_ms
            is_behind = group_lag.unprocessed(group, partition, AT_START if committed is None else committed) > 0
            if is_behind and unchanged_ms >= STUCK_MS:
                offset = max(partition.log_start_offset, 0 if committed is None else committed + 1)
                candidate = StuckPartition(topic.name, number, offset, min(in_use_ms, unchanged_ms))
                candidates.append((candidate, Lag(oldest=[Place(group, partition.uid, offset)])))
            elif committed is not None and (has_members or unchanged_ms < STUCK_MS):
                do_others_advance = True
        await time_slice.next_if_over()
    if not do_others_advance:
        return []

    await group_lag.find_ages(lag for _, lag in candidates)  # the record may have just arrived in a quiet partition
    stuck = [each._replace(waited_ms=min(each.waited_ms, lag.ms)) for each, lag in candidates if lag.ms >= STUCK_MS]
    return sorted(stuck, key=lambda each: -each.waited_ms)[:MAX_STUCK]
