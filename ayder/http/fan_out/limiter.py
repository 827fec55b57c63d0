"""Limits the waiting clients of a node: its event streams, whether they carry records or KV changes, and its long polls.

Their connections do not count towards ``http.max_connections`` (``connection/admission.py``). Instead, streams have an allowance
of ``http.max_stream_subscribers``, and long polls have another of the same size. Together they must also leave enough file
descriptors for ``http.max_connections`` other clients.

A stream acquires a slot when its request is accepted, before the first byte is sent, so simultaneous requests cannot exceed the
limit. A long poll is counted only while it waits, so one that finds records is never rejected.

A key prefix or header condition is tested on every record of its topic, so a topic's streams may have only a few distinct ones.
Keys are looked up in an index and do not count.

Invariant: each slot is released exactly once, even if the response is discarded before its stream starts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, Protocol

import attrs

from ayder.model.errors import AyderError, ErrorCode
from ayder.model.matching import NO_CONDITIONS, Matcher
from ayder.model.resources import LimitReached, Resource, Use

MAX_FILTERS_PER_TOPIC: Final = 64


class Connections(Protocol):
    """The connections of a server. ``ClientCounter`` implements it."""

    @property
    def exceeds_max_connections(self) -> bool:
        """Whether there are more than ``http.max_connections``, counting one for each waiting client."""

    @property
    def lacks_files(self) -> bool:
        """Whether waiting clients have taken file descriptors that are needed for ``http.max_connections`` others."""

    def file_use(self) -> Use | None:
        """Return how close they are to that, or ``None`` if open files are unlimited."""


class WaiterLimitReached(LimitReached):
    """A stream or long poll was rejected while its connection was beyond ``http.max_connections``, which is then closed."""

    def __init__(self, reason: str) -> None:
        super().__init__(Resource.WAITING_CLIENTS, ErrorCode.OVERLOADED, f"{reason}, so retry later")


class StreamLimiter:
    """Counts open event streams and waiting long polls, and rejects those over a limit."""

    def __init__(self, limit: int) -> None:
        self.active = 0
        self.long_polls = 0
        self.servers: list[Connections] = []
        self._limit = limit
        self._filters: dict[int, Counter[Matcher]] = {}
        """By topic id, the number of streams that have each limited filter."""

    def uses(self) -> Iterator[Use]:
        yield Use(self.long_polls, self._limit, "waiting long polls (http.max_stream_subscribers)")
        yield Use(self.active, self._limit, "event streams (http.max_stream_subscribers)")
        for server in self.servers:
            if (use := server.file_use()) is not None:
                yield use

    def _refusal(self, count: int, kind: str) -> WaiterLimitReached | None:
        """Return the error for one more waiting client, if ``count`` are already waiting and ``max_connections`` is used up."""
        for server in self.servers:
            if not server.exceeds_max_connections:
                continue
            if count >= self._limit:
                return WaiterLimitReached(f"the limit of {self._limit} {kind} (http.max_stream_subscribers) is reached")
            if server.lacks_files:
                return WaiterLimitReached(f"this node's limit on open files allows no more {kind}")
        return None

    def long_poll_refusal(self) -> WaiterLimitReached | None:
        """Return the error for a long poll that would have to wait now, or ``None`` if it may."""
        return self._refusal(self.long_polls, "waiting long polls")

    @contextmanager
    def long_poll(self, *, is_admitted: bool = False) -> Iterator[None]:
        """Count a long poll while it waits. Raises ``AyderError`` (overloaded) at the limit, unless it ``is_admitted``."""
        if not is_admitted and (refusal := self.long_poll_refusal()):
            raise refusal
        self.long_polls += 1
        try:
            yield
        finally:
            self.long_polls -= 1

    @property
    def has_capacity_for_long_poll(self) -> bool:
        """Whether one more long poll may wait, even if its own connection has not been counted yet."""
        return self.long_polls < self._limit and self.long_poll_refusal() is None

    def hold_long_poll(self) -> StreamSlot:
        """Count a long poll that waits without a task. This does not check the limit."""
        self.long_polls += 1
        return StreamSlot(self._release_long_poll)

    def _release_long_poll(self) -> None:
        self.long_polls -= 1

    def acquire(self, topic_id: int = 0, matcher: Matcher | None = None) -> StreamSlot:
        """Reserve a slot for one more stream, which may filter a topic. Raises ``AyderError`` (overloaded) at any limit."""
        if refusal := self._refusal(self.active, "open event streams"):
            raise refusal
        if self.active >= self._limit:
            problem = f"the limit of {self._limit} open event streams (http.max_stream_subscribers) is reached, so retry later"
            raise LimitReached(Resource.WAITING_CLIENTS, ErrorCode.OVERLOADED, problem)
        limited = NO_CONDITIONS if matcher is None else attrs.evolve(matcher, key=b"")
        if limited:
            in_use = self._filters.get(topic_id) or Counter()
            if limited not in in_use and len(in_use) >= MAX_FILTERS_PER_TOPIC:
                raise AyderError(
                    ErrorCode.OVERLOADED,
                    f"this topic's event streams already have {MAX_FILTERS_PER_TOPIC} distinct key_prefix or header filters; "
                    "filter by key, which has no such limit, or retry later",
                )
            in_use[limited] += 1
            self._filters[topic_id] = in_use
        self.active += 1
        return StreamSlot(partial(self._release, topic_id, limited))

    def _release(self, topic_id: int, limited: Matcher) -> None:
        self.active -= 1
        if not limited:
            return
        in_use = self._filters[topic_id]
        in_use[limited] -= 1
        if not in_use[limited]:
            del in_use[limited]
        if not in_use:
            del self._filters[topic_id]


class StreamSlot:
    """One waiting client's slot. It is released by ``release``, or when the last reference to it is dropped."""

    __slots__ = ("_release",)

    def __init__(self, release: Callable[[], None]) -> None:
        self._release: Callable[[], None] | None = release

    def release(self) -> None:
        """Release the slot. Idempotent."""
        if self._release is not None:
            self._release()
            self._release = None

    def __del__(self) -> None:
        self.release()
