"""The order in which a queue's partitions get their turn to deliver new records.

Turns go round in the order of the partitions' numbers. The next one begins after the partition that was served, so empty
partitions take no turn, and give their neighbours no extra ones.

A receive may pass over a partition that has jobs, because they are on disk or belong to another worker. That partition is then
*owed* a turn: it comes first until it has been served, and the round then continues where it was. It is owed at most one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, filterfalse

from ayder.broker.state.topics import Topic


class Rotation:
    def __init__(self, topic: Topic) -> None:
        self._topic = topic
        self._next = 0
        self._owed: dict[int, None] = {}
        """An ordered set: the partition that has waited longest is first."""

    def order(self) -> Iterable[int]:
        """Return every partition's number, beginning with the one whose turn it is."""
        if not self._owed:
            return self._round()
        return chain(self._owed, filterfalse(self._owed.__contains__, self._round()))

    def end_turn(self, served: int, has_jobs: Callable[[int], bool] | None = None) -> None:
        """End a partition's turn. If partitions before it may still have jobs, ``has_jobs`` must say which."""
        if served in self._owed:
            del self._owed[served]
            return
        if has_jobs is not None:
            for number in self._round():
                if number == served:
                    break
                if has_jobs(number):
                    self._owed[number] = None
        self._next = served + 1

    def _round(self) -> Iterable[int]:
        return chain(range(self._next, len(self._topic.partitions)), range(self._next))
