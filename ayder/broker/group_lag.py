"""Lag of consumer groups for the metrics: exact for the groups that are shown, and a running sum for all others.

Owns: how much of the groups one scrape looks at. Must not know: metrics, HTTP.

The records that a group has yet to process in a topic are those behind its committed offsets, and all of the partitions where it
committed nothing. A node may have millions of committed offsets, and a scrape must not take time for each: beyond the groups that
are shown, every scrape looks at the next few thousand partitions, and their sum is published when all were seen.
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
"""Partitions of groups beyond those shown that one scrape looks at."""


class GroupLag:
    """The lag by group and topic."""

    def __init__(self, broker: Broker, rocket: RocketTopics) -> None:
        self._broker = broker
        self._rocket = rocket
        self._seen = 0
        """How many groups beyond those shown were looked at since the sum was published."""
        self._sum = 0
        self._published: int | None = None

    async def sample(self, most: int) -> tuple[dict[tuple[str, str], int], int | None]:
        """Up to ``most`` pairs of group and topic with their lag, and the sum of all others; ``None``: there are no others."""
        shown: dict[tuple[str, str], int] = {}
        groups, time_slice = self._names(), TimeSlice()
        for number, group in enumerate(groups):
            found = await self._lags(group, time_slice)
            if len(shown) + len(found) > most:
                return shown, await self._rest(groups[number:], time_slice)
            for topic, (lag, _) in found.items():
                shown[group, topic] = lag
        self._seen, self._sum, self._published = 0, 0, None
        return shown, None

    def _names(self) -> list[str]:
        sealed, rocket = self._broker.state.groups.committed, self._rocket.groups.committed
        return [*sealed, *(name for name in rocket if name not in sealed)]

    async def _rest(self, groups: list[str], time_slice: TimeSlice) -> int:
        """Look at the next groups of those that are not shown; the sum of the last whole pass, or of the first one so far."""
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
        """Topic → lag of the group there, and the number of its partitions."""
        found = {}
        for topic_id in await self._topics(group, time_slice):
            topic = self._broker.state.catalogue.by_id.get(topic_id)
            if topic is not None:
                is_rocket = topic.storage == ROCKET
                offsets = (self._rocket.groups if is_rocket else self._broker.state.groups).committed.get(group, {})
                live = (self._rocket.live_partition(one.uid) if is_rocket else one for one in topic.partitions)
                lag = sum(one.lag(offsets.get(one.uid, AT_START)) for one in live if one is not None)
                found[topic.name] = lag, len(topic.partitions)
            if time_slice.is_over:
                await time_slice.next()
        return found

    async def _topics(self, group: str, time_slice: TimeSlice) -> list[int]:
        """The ids of the topics in which the group has committed."""
        uids = [*self._broker.state.groups.committed.get(group, ()), *self._rocket.groups.committed.get(group, ())]
        topic_ids: dict[int, None] = {}
        for start in range(0, len(uids), _UIDS_AT_ONCE):
            topic_ids |= dict.fromkeys(map(topic_of, uids[start : start + _UIDS_AT_ONCE]))
            if time_slice.is_over:
                await time_slice.next()
        return list(topic_ids)
