"""The order in which a queue's partitions get their turn to deliver new records.

Turns go round in the order of the partitions' numbers. The next one begins after the partition that was served, so empty
partitions take no turn, and give their neighbours no extra ones.

A receive may pass over a partition that has jobs, because they are on disk or belong to another worker. That partition is then
*owed* a turn: it comes first until it has been served, and the round then continues where it was. It is owed at most one.

For example, with four partitions, a receive passes over 0 and is served by 1. The order is then 0, 2, 3, 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, filterfalse

from ayder.broker.state.topics import Topic


class Rotation:
    """Remembers which partition of one queue is next, and which are owed a turn."""

    def __init__(self, topic: Topic) -> None:
        self._topic = topic
        self._next = 0
        """The number of the partition with which the round continues."""
        self._owed: dict[int, None] = {}
        """An ordered set: the partition that has waited longest is first."""

    def order(self) -> Iterable[int]:
        """Return every partition's number, beginning with the one whose turn it is."""
        if not self._owed:
            return self._round()
        not_owed = filterfalse(self._owed.__contains__, self._round())
        return chain(self._owed, not_owed)

    def end_turn(self, served: int, check_for_jobs: Callable[[int], bool] | None = None) -> None:
        """End the turn of the partition ``served``.

        If the receive may have passed over partitions that have jobs, pass the callback ``check_for_jobs``. It is called with
        the number of each partition that was passed over, and returns whether that partition has any.
        """
        if served in self._owed:
            del self._owed[served]
            return  # this turn was outside the round, which continues where it was

        if check_for_jobs is not None:
            for number in self._round():
                if number == served:
                    break
                if check_for_jobs(number):
                    self._owed[number] = None
        self._next = served + 1

    def _round(self) -> Iterable[int]:
        """Return the numbers from ``_next`` to the last partition, and then those from 0."""
        return chain(range(self._next, len(self._topic.partitions)), range(self._next))
