"""A size-limited dictionary for values derived from requests that clients tend to repeat."""

from __future__ import annotations

from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


class BoundedCache(dict[K, V]):
    """A cache that is cleared when it is full, so that reads need no bookkeeping."""

    __slots__ = ("_max_entries",)

    def __init__(self, max_entries: int) -> None:
        super().__init__()
        self._max_entries = max_entries

    def add(self, key: K, value: V) -> None:
        if len(self) >= self._max_entries:
            self.clear()
        self[key] = value
