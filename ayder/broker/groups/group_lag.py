"""How far consumer groups are behind, in records and in time.

A group's lag in a topic is the number of records after its committed offsets, including all records of partitions in which it
has not committed. Its lag in time is the age of the oldest of them, so it is 0 for a group that is up to date with an idle
topic. If the group is a queue, only its unfinished records count, and its lag in time allows for delays
(``broker/queues/statistics/lag.py``).

A node may have millions of committed offsets, too many to visit in one scrape. A metrics scrape therefore reports a limited
number of groups individually, and one total for the rest. That total is added up over several scrapes, which together make one
*pass*, and is published when the pass is complete.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

import attrs

from ayder.broker.local_state.group_activity import GroupActivity
from ayder.broker.local_state.skipped_copies import SkippedCopies
from ayder.broker.reading.record_times import Place, RecordTimes
from ayder.broker.rocket.partitions import RocketPartition
from ayder.broker.rocket.topics import ROCKET, RocketTopics
from ayder.broker.state.groups import AT_START
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.broker.time_slices import TimeSlice
from ayder.model.records import topic_of
from ayder.raft.driver import Driver
from ayder.storage.interface import LogStore

_UIDS_AT_ONCE: Final = 4096
_PARTITIONS_PER_SCRAPE: Final = 20_000
"""Number of partitions that one scrape visits for the groups that are not reported individually."""


@attrs.define(slots=True)
class Lag:
    """A group's lag in some partitions."""

    records: int = 0
    removed: int = 0
    """Records that were deleted before the group had committed them."""
    ms: int = 0
    """Age of the oldest unprocessed record. It is complete only after ``GroupLag.find_ages``."""
    partitions: int = 0
    is_queue: bool = False
    """Whether the group is a queue. If so, ``removed`` and ``ms`` are 0."""
    oldest: list[Place] = attrs.Factory(list)
    """The first unprocessed record of each partition. ``GroupLag.find_ages`` looks up their ages and empties the list."""

    def add(self, other: Lag) -> None:
        """Include other partitions, whose ages must be known."""
        self.records += other.records
        self.removed += other.removed
        self.ms = max(self.ms, other.ms)


@attrs.define(eq=False, repr=False, slots=False)
class GroupLag:
    _state: StateMachine
    _driver: Driver
    _store: LogStore
    _group_activity: GroupActivity
    _skipped_copies: SkippedCopies
    _rocket: RocketTopics

    def __attrs_post_init__(self) -> None:
        self._times = RecordTimes(self._store)
        self._seen = 0
        """Number of groups, among those not reported individually, visited since their total lag was last published."""
        self._sum = Lag()
        """The total lag of those groups."""
        self._published: Lag | None = None
        """The total of the last complete pass."""

    def names(self) -> list[str]:
        """Return the groups that have committed, and then those that have only read."""
        sealed = self._state.groups.committed
        rocket = self._rocket.committed().committed
        return list({**sealed, **rocket, **self._group_activity.uncommitted})

    async def commits_by_topic(self, group: str, time_slice: TimeSlice) -> dict[int, int]:
        """Map the id of each topic that the group reads to the number of partitions in which it has committed."""
        counts = dict.fromkeys(self._group_activity.uncommitted.get(group, ()), 0)
        uids = [*self._state.groups.committed.get(group, ()), *self._rocket.committed().committed.get(group, ())]
        for start in range(0, len(uids), _UIDS_AT_ONCE):
            for topic_id in map(topic_of, uids[start : start + _UIDS_AT_ONCE]):
                counts[topic_id] = counts.get(topic_id, 0) + 1
            await time_slice.next_if_over()
        return counts

    def unprocessed(self, group: str, partition: Partition, committed_offset: int) -> int:
        """Return the group's lag in one partition. A queue finishes records out of order, so only its unfinished ones count."""
        queue = self._state.queues.for_workers(topic_of(partition.uid), group)
        if queue is None:
            return self._skipped_copies.lag(group, partition, committed_offset)
        records = queue.in_flight[partition.uid]
        return records.size + records.unread(partition.next_offset)

    def measure(self, group: str, topic: Topic, partitions: Sequence[Partition]) -> Lag:
        """Return the group's lag in these partitions, which for a memory-only topic must be ``RocketPartition`` objects."""
        groups = self._rocket.groups if topic.storage == ROCKET else self._state.groups
        offsets = groups.committed.get(group, {})
        lag = Lag(partitions=len(partitions), is_queue=self._state.queues.for_workers(topic.topic_id, group) is not None)
        for partition in partitions:
            committed = offsets.get(partition.uid, AT_START)
            records = self.unprocessed(group, partition, committed)
            lag.records += records
            if lag.is_queue:
                continue
            lag.removed += self._state.removed_records.count(group, partition, None if committed == AT_START else committed)
            if records:
                first = max(committed + 1, partition.log_start_offset)
                if isinstance(partition, RocketPartition):
                    lag.ms = max(lag.ms, self._driver.clock_ms() - partition.records.log_time_of(first))
                else:
                    lag.oldest.append(Place(group, partition.uid, first))
        return lag

    async def find_ages(self, lags: Iterable[Lag]) -> None:
        """Look up the append time of each lag's oldest records, in at most one worker thread call, and set its ``ms``."""
        pending = [lag for lag in lags if lag.oldest]
        times = await self._times.of(place for lag in pending for place in lag.oldest)
        now_ms = self._driver.clock_ms()
        time_slice = TimeSlice()
        for lag in pending:
            lag.ms = max(lag.ms, now_ms - min(times.get(place, now_ms) for place in lag.oldest))
            lag.oldest = []
            await time_slice.next_if_over()

    async def sample(self, limit: int) -> tuple[dict[tuple[str, str], Lag], Lag | None]:
        """Return the lag of up to ``limit`` (group, topic) pairs, and the total for all others or ``None`` if there are none."""
        shown: dict[tuple[str, str], Lag] = {}
        groups = self.names()
        time_slice = TimeSlice()
        rest = None
        for number, group in enumerate(groups):
            lags = await self._lags(group, time_slice)
            if len(shown) + len(lags) > limit:
                rest = await self._rest(groups[number:], time_slice)
                break
            shown |= {(group, topic): lag for topic, lag in lags.items()}
        else:
            self._seen = 0
            self._sum = Lag()
            self._published = None
        await self.find_ages(shown.values())
        return shown, rest

    async def _rest(self, groups: list[str], time_slice: TimeSlice) -> Lag:
        """Add up the lag of the next few groups that are not reported individually, and return the total for all of them.

        The total is that of the last complete pass, or a partial sum during the first pass.
        """
        walked = 0
        lags = list[Lag]()
        for group in islice(groups, min(self._seen, len(groups)), None):
            if walked >= _PARTITIONS_PER_SCRAPE:
                break
            for lag in (await self._lags(group, time_slice)).values():
                lags.append(lag)
                walked += lag.partitions
            self._seen += 1
        await self.find_ages(lags)
        for lag in lags:
            self._sum.add(lag)
        if self._seen >= len(groups):
            self._published, self._seen, self._sum = self._sum, 0, Lag()
        return attrs.evolve(self._sum if self._published is None else self._published)

    async def _lags(self, group: str, time_slice: TimeSlice) -> dict[str, Lag]:
        """Return the group's lag by topic name."""
        lags = {}
        for topic_id in await self.commits_by_topic(group, time_slice):
            topic = self._state.catalogue.by_id.get(topic_id)
            if topic is not None:
                lags[topic.name] = self.measure(group, topic, self._live_partitions(topic))
            await time_slice.next_if_over()
        return lags

    def _live_partitions(self, topic: Topic) -> Sequence[Partition]:
        if topic.storage != ROCKET:
            return topic.partitions
        return [live for partition in topic.partitions if (live := self._rocket.live_partition(partition.uid)) is not None]
