"""Size-limited dictionaries for values derived from requests that clients tend to repeat."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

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


class WeightedCache(Generic[K, V]):
    """A cache of values that differ much in size. It drops those that were added longest ago."""

    def __init__(self, max_weight: int, max_entries: int = 256) -> None:
        self._max_entries = max_entries
        self._entries = OrderedDict[K, tuple[V, int]]()
        self._spare_weight = max_weight

    def get(self, key: K) -> V | None:
        entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def add(self, key: K, value: V, weight: int) -> None:
        if key in self._entries:
            self._spare_weight += self._entries.pop(key)[1]
        self._entries[key] = (value, weight)
        self._spare_weight -= weight
        while self._spare_weight < 0 or len(self._entries) > self._max_entries:
            _, (_, dropped_weight) = self._entries.popitem(last=False)
            self._spare_weight += dropped_weight
