"""A compact form of the most common aggregate: the count and the sum of one integer field, by one key field.

With many groups, the time per record is dominated by cache misses, of which there is one for each object between the table and
a sum. Here the count and the sum are packed into a single integer that the table holds directly.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, repeat
from operator import add, lshift
from typing import Any, Final

from ayder.streams.expressions import column_getter
from ayder.streams.group_keys import large_table
from ayder.streams.grouping import Grouping
from ayder.streams.spec import Aggregate

__all__ = ["RunningTotals", "can_total"]

_COUNT_BITS: Final = 40
_ENTRY_BYTES: Final = 100
_ENTRIES_AT_ONCE: Final = 100


def can_total(aggregate: Aggregate) -> bool:
    """Return whether an aggregate has the form that ``RunningTotals`` supports."""
    fields, ops = {one.field for one in aggregate.measures} - {None}, {one.op for one in aggregate.measures}
    return len(aggregate.group_by) == 1 and len(fields) <= 1 and ops <= {"count", "sum", "avg"}


class RunningTotals:
    """Totals that have not been added to their groups yet. The groups themselves are opened at once, to keep their order."""

    def __init__(self, aggregate: Aggregate, grouping: Grouping) -> None:
        self._grouping = grouping
        self._ops = [one.op for one in aggregate.measures]
        self._keys = column_getter(aggregate.group_by[0])
        self._values = next((column_getter(one.field) for one in aggregate.measures if one.field is not None), None)
        self._totals: dict[str | int, int] = large_table()

    def add(self, records: list[Any]) -> bool:
        """Add records. Return false, having added none, unless all keys are strings or integers and all values are integers."""
        keys, totals = self._keys(records), self._totals
        if not set(map(type, keys)) <= {str, int}:
            return False
        packed: Iterator[int] = repeat(1)
        if self._values is not None:
            values = self._values(records)
            if not set(map(type, values)) <= {int}:
                return False
            packed = map(add, map(lshift, values, repeat(_COUNT_BITS)), packed)
        before = len(totals)
        # The iterators are lazy, so each total is read after the previous one has been stored.
        totals.update(zip(keys, map(add, map(totals.get, keys, repeat(0)), packed), strict=True))
        if new_keys := list(islice(reversed(totals), len(totals) - before)):
            self._grouping.groups_of_values(new_keys[::-1])
            self._grouping.memory_bytes += _ENTRY_BYTES * len(new_keys)
        return True

    def flush(self) -> Iterator[None]:
        """Move the totals to their groups, yielding where the caller may pause."""
        while self._totals:
            keys, totals = zip(*self._pop_some(), strict=True)
            for group, packed in zip(self._grouping.groups_of_values(list(keys)), totals, strict=True):
                total, count = divmod(packed, 1 << _COUNT_BITS)
                group.count += count
                for op, accumulator in zip(self._ops, group.accumulators, strict=True):
                    more = type(accumulator)()
                    more.load(count if op == "count" else (count, total, None))
                    accumulator.merge(more)
            yield

    def release(self) -> Iterator[None]:
        """Free the totals incrementally."""
        while self._pop_some():
            yield

    def _pop_some(self) -> list[tuple[str | int, int]]:
        return [self._totals.popitem() for _ in range(min(len(self._totals), _ENTRIES_AT_ONCE))]
