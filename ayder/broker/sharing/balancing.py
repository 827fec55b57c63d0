"""Divides the partitions of a group's topics among its members.

Topics that have the same members form a *pool*, and most groups have only one. Within a pool, every member gets the same number
of each topic's partitions, its *even share*. What remains of a topic are its *spare* partitions, which go to the members with
the fewest. The members' totals therefore differ by at most one. A partition stays with its owner wherever that allows.

The cost is proportional to the number of partitions and members, and not to their product.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from ayder.model.records import partition_uid

Topics: TypeAlias = tuple[tuple[int, int], ...]
"""The id and the number of partitions of each topic that a member reads."""


def divide(members: Mapping[str, Topics], owners: Mapping[int, str]) -> dict[str, list[int]]:
    """Return the uids of the partitions that each member should have. ``owners`` has the current owner of each uid, if any."""
    shares: dict[str, list[int]] = {name: [] for name in members}
    for names, topics in _pools(members):
        _Pool(names, topics, owners, shares).divide()
    return shares


def _pools(members: Mapping[str, Topics]) -> list[tuple[list[str], list[range]]]:
    """Return the members of each pool, and the uids of each of its topics. The pools with the fewest members come first."""
    by_topics = defaultdict[Topics, list[str]](list)
    for name, topics in members.items():
        by_topics[topics].append(name)

    # Bit N stands for the Nth distinct list of topics.
    readers = Counter[int]()
    counts = Counter[int]()
    for bit, topics in enumerate(by_topics):
        for topic_id, count in topics:
            readers[topic_id] |= 1 << bit
            if count > counts[topic_id]:  # some members may not have heard of added partitions yet
                counts[topic_id] = count

    by_readers = defaultdict[int, list[range]](list)
    for topic_id, mask in readers.items():
        first = partition_uid(topic_id, 0)
        by_readers[mask].append(range(first, first + counts[topic_id]))

    pools = []
    for mask, pooled_topics in by_readers.items():
        names = [name for bit, alike in enumerate(by_topics.values()) if mask >> bit & 1 for name in alike]
        pools.append((names, pooled_topics))
    return sorted(pools, key=lambda pool: len(pool[0]))


class _Pool:
    """Divides the topics of one pool, and adds the result to ``shares``."""

    def __init__(
        self, names: Sequence[str], topics: Sequence[range], owners: Mapping[int, str], shares: dict[str, list[int]]
    ) -> None:
        self._names = names
        self._topics = topics
        self._owners = owners
        self._shares = shares
        self._spares = dict.fromkeys(names, 0)
        """The number of spare partitions that each member has been given."""
        total_spares = sum([len(topic) % len(names) for topic in topics])
        self._spares_for_each, self._left_over = divmod(total_spares, len(names))

    def divide(self) -> None:
        unplaced = [self._place_with_owners(topic) for topic in self._topics]

        # Ties go to the member that has least in other pools.
        by_spares = [(self._spares[name], len(self._shares[name]), name) for name in self._names]
        heapq.heapify(by_spares)
        for uids in unplaced:
            for uid in uids:
                spares, total, name = by_spares[0]
                self._shares[name].append(uid)
                heapq.heapreplace(by_spares, (spares + 1, total + 1, name))

    def _place_with_owners(self, topic: range) -> list[int]:
        """Assign the even shares of a topic, and let owners keep spare partitions. Return the other spare ones."""
        even_share, spares = divmod(len(topic), len(self._names))
        kept = Counter[str]()
        free = []
        for uid in topic:
            owner = self._owners.get(uid, "")
            if owner not in self._spares or kept[owner] > even_share:
                free.append(uid)
                continue
            if kept[owner] == even_share:
                if not (spares and self._take_spare(owner)):
                    free.append(uid)
                    continue
                spares -= 1
            kept[owner] += 1
            self._shares[owner].append(uid)

        free.reverse()  # so that ``pop`` takes the lowest
        for name in self._names if even_share else ():
            self._shares[name] += [free.pop() for _ in range(even_share - kept[name])]
        return free[::-1]

    def _take_spare(self, name: str) -> bool:
        """Count one more spare partition for a member, unless the totals would then differ by more than one."""
        if self._spares[name] == self._spares_for_each and self._left_over:
            self._left_over -= 1
        elif self._spares[name] >= self._spares_for_each:
            return False
        self._spares[name] += 1
        return True
