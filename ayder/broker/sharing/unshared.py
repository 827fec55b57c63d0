"""The consumers that read as a group without sharing its partitions.

They send no heartbeats, but name themselves in their reads and commits. That lets the leader warn two of them that each handles
every record, withhold their topics from the group's members, and warn that they can undo a reset. Nothing is ever refused.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

import attrs

ALL_PARTITIONS: Final = -1
"""The bit mask of a consumer that reads a whole topic."""
RUNNING_MS: Final = 15_000
"""How long after its last request a consumer counts as running. The clients' long polls take at most ten seconds."""
RECENT_MS: Final = 60_000
"""How long after its last request a consumer is remembered."""
_MAX_NAMES: Final = 10_000
"""Bounds the memory, because a client can use any number of names. A consumer counts once for each of its topics."""
_MAX_IN_TOPIC: Final = 64
"""Bounds the cost of a request."""


@attrs.define(slots=True)
class _Consumer:
    partitions: int
    first_request: int
    last_request: int = 0
    """Requests are numbered, because several can arrive in one millisecond."""
    seen_ms: int = 0
    has_stopped: bool = False


class UnsharedConsumers:
    def __init__(self) -> None:
        self._requests = 0
        self._names = 0
        self._by_topic = OrderedDict[tuple[str, int], dict[str, _Consumer]]()
        """By group and topic id, and then by name. In both, the one with the newest request is last."""

    def note_request(self, group: str, topic_id: int, name: str, partitions: int, now_ms: int, *, is_last: bool) -> str:
        """Note a request, and return the name of another consumer that reads any of the same ``partitions``, or ``""``.

        The other must have made a request since this one's first. A predecessor that was killed therefore does not count.
        """
        self._requests += 1
        consumers = self._by_topic.setdefault((group, topic_id), {})
        self._by_topic.move_to_end((group, topic_id))
        self._names += name not in consumers
        consumer = consumers.pop(name, None) or _Consumer(partitions, self._requests)
        consumer.last_request = self._requests
        consumer.seen_ms = now_ms
        consumer.has_stopped |= is_last

        duplicate = ""
        for other_name, other in consumers.items():
            if other.partitions & partitions and other.last_request > consumer.first_request:
                duplicate = other_name

        consumers[name] = consumer
        if len(consumers) > _MAX_IN_TOPIC:
            del consumers[next(iter(consumers))]
            self._names -= 1
        if self._names > _MAX_NAMES:
            _, oldest = self._by_topic.popitem(last=False)
            self._names -= len(oldest)
        return duplicate

    def running(self, group: str, topic_id: int, now_ms: int) -> str:
        """Return the name of a consumer that is probably still running, or ``""``."""
        for name, consumer in self._by_topic.get((group, topic_id), {}).items():
            if now_ms - consumer.seen_ms < RUNNING_MS and not consumer.has_stopped:
                return name
        return ""

    def recent(self, group: str, topic_id: int, now_ms: int) -> str:
        """Return the name of a consumer that has made a request within ``RECENT_MS``, or ``""``."""
        for name, consumer in reversed(self._by_topic.get((group, topic_id), {}).items()):
            if now_ms - consumer.seen_ms < RECENT_MS:
                return name
        return ""

    def forget_old(self, now_ms: int) -> None:
        for key, consumers in list(self._by_topic.items()):
            for name in [name for name, consumer in consumers.items() if now_ms - consumer.seen_ms >= RECENT_MS]:
                del consumers[name]
                self._names -= 1
            if not consumers:
                del self._by_topic[key]
