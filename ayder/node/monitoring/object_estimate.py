"""Estimates how many objects the garbage collector tracks for a node's topics and queues (``runtime/gc_freeze.py``).

An estimate that is less than half the true number causes needless full collections, and one that is too high lets garbage stay
longer. Records, committed offsets and KV keys need no tracked objects.
"""

from __future__ import annotations

from typing import Final

from ayder.broker.state.machine import StateMachine

_PER_TOPIC: Final = 10
_PER_PARTITION: Final = 10
_PER_QUEUE: Final = 50
_PER_QUEUE_PARTITION: Final = 20
"""The figures for queues lie between those of an idle queue and of one that the leader dispatches."""


def expected_objects(state: StateMachine) -> int:
    topics = sum(_PER_TOPIC + _PER_PARTITION * len(topic.partitions) for topic in state.catalogue.by_id.values())
    queues = sum(_PER_QUEUE + _PER_QUEUE_PARTITION * len(queue.in_flight) for queue in state.queues.by_id.values())
    return topics + queues
