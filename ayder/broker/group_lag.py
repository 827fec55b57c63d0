"""Consumer group lag for metrics: exact for the groups that are reported individually, and a running total for the rest.

A group's lag in a topic is the number of records after its committed offsets, including all records of partitions in which it
has not committed. A node may have millions of committed offsets, too many to visit in one scrape. Each scrape therefore
visits only the next several thousand partitions of the remaining groups, and their total is published after each complete
pass.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from ayder.broker.broker import Broker
from ayder.broker.rocket_topics import ROCKET, RocketTopics
from ayder.broker.state.groups import AT_START
from ayder.broker.time_slices import TimeSlice
from ayder.model.records import topic_of

__all__ = ["GroupLag"]

_UIDS_AT_ONCE: Final = 4096
_REST: Final = 20_000
"""Number of partitions that one scrape visits for the groups that are not reported individually."""


class GroupLag:
    """Computes lag by consumer group and topic."""

    def __init__(self, broker: Broker, rocket: RocketTopics) -> None:
        self._broker = broker
        self._rocket = rocket
        self._seen = 0
        """Number of groups, among those not reported individually, visited since their total lag was last published."""
        self._sum = 0
        self._published: int | None = None

    async def sample(self, limit: int) -> tuple[dict[tuple[str, str], int], int | None]:
        """Return the lag of up to ``limit`` (group, topic) pairs, and the total for all others or ``None`` if there are none."""
        shown: dict[tuple[str, str], int] = {}
        groups, time_slice = self._names(), TimeSlice()
        for number, group in enumerate(groups):
            found = await self._lags(group, time_slice)
            if len(shown) + len(found) > limit:
                return shown, await self._rest(groups[number:], time_slice)
            for topic, (lag, _) in found.items():
                shown[group, topic] = lag
        self._seen, self._sum, self._published = 0, 0, None
        return shown, None

    def _names(self) -> list[str]:
        sealed, rocket = self._broker.state.groups.committed, self._rocket.groups.committed
        return [*sealed, *(name for name in rocket if name not in sealed)]

    async def _rest(self, groups: list[str], time_slice: TimeSlice) -> int:
        """Add up the lag of the next few groups that are not reported individually, and return the total for all of them.

        The total is that of the last complete pass, or a partial sum during the first pass.
        """
        walked = 0
        for group in islice(groups, min(self._seen, len(groups)), None):
            if walked >= _REST:
                break
            for lag, partitions in (await self._lags(group, time_slice)).values():
                self._sum += lag
                walked += partitions
            self._seen += 1
        if self._seen >= len(groups):
            self._published, self._seen, self._sum = self._sum, 0, 0
        return self._sum if self._published is None else self._published

    async def _lags(self, group: str, time_slice: TimeSlice) -> dict[str, tuple[int, int]]:
        """Return the group's lag and the partition count, by topic name."""
        found, lag_of = {}, self._broker.skipped_copies.lag
        for topic_id in await self._topics(group, time_slice):
            topic = self._broker.state.catalogue.by_id.get(topic_id)
            if topic is not None:
                is_rocket = topic.storage == ROCKET
                offsets = (self._rocket.groups if is_rocket else self._broker.state.groups).committed.get(group, {})
                live = (self._rocket.live_partition(one.uid) if is_rocket else one for one in topic.partitions)
                lag = sum(lag_of(group, one, offsets.get(one.uid, AT_START)) for one in live if one is not None)
                found[topic.name] = lag, len(topic.partitions)
            if time_slice.is_over:
                await time_slice.next()
        return found

    async def _topics(self, group: str, time_slice: TimeSlice) -> list[int]:
        """Return the ids of the topics in which the group has committed offsets."""
        uids = [*self._broker.state.groups.committed.get(group, ()), *self._rocket.groups.committed.get(group, ())]
        topic_ids: dict[int, None] = {}
        for start in range(0, len(uids), _UIDS_AT_ONCE):
            topic_ids |= dict.fromkeys(map(topic_of, uids[start : start + _UIDS_AT_ONCE]))
            if time_slice.is_over:
                await time_slice.next()
        return list(topic_ids)
