"""Limits the number of open event streams on a node, whether they carry records or KV changes, and of their filters.

A slot is acquired when the request is accepted, before the first byte is sent, so simultaneous requests cannot exceed the
limit.

A key prefix or header condition is tested on every record of its topic, so a topic's streams may have only a few distinct ones.
Keys are looked up in an index and do not count.

Invariant: each slot is released exactly once, even if the response is discarded before its stream starts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

import attrs

from ayder.model.errors import AyderError, ErrorCode
from ayder.model.matching import NO_CONDITIONS, Matcher

MAX_FILTERS_PER_TOPIC: Final = 64


class StreamLimiter:
    """Counts open event streams and rejects those over the limit."""

    def __init__(self, limit: int) -> None:
        self.active = 0
        self._limit = limit
        self._filters: dict[int, Counter[Matcher]] = {}
        """By topic id, the number of streams that have each limited filter."""

    def acquire(self, topic_id: int = 0, matcher: Matcher | None = None) -> StreamSlot:
        """Reserve a slot for one more stream, which may filter a topic. Raises ``AyderError`` (overloaded) at either limit."""
        if self.active >= self._limit:
            raise AyderError(
                ErrorCode.OVERLOADED,
                f"the limit of {self._limit} open event streams (http.max_stream_subscribers) is reached; retry later",
            )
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
    """One stream's slot. It is released by ``release``, or when the last reference to it is dropped."""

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
