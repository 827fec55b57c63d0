"""Variants of the accumulators for ``distinct`` and exact percentiles that can be stored in parts.

An *accumulator* computes one aggregate for one group. A continuous query stores the result of its ``dump`` whenever the group
changes. These two accumulators keep every value, so storing all of them again for each new one would be slow.

``GroupState`` (``group_state.py``) therefore sometimes *spills* the values: it writes them to separate KV entries, which are not
written again, and sets the accumulator's ``inline`` to an empty list. From then on, ``dump`` returns only the values that have
been added since. All values remain in memory, because they are needed for the result.

The other methods work as follows:

* ``add`` takes one value, and returns the number of bytes by which the accumulator has grown.
* ``load`` adds stored values to those already in memory, so a group can be restored from several entries.
* ``merge`` absorbs another accumulator when two session windows become one. ``GroupState`` transfers the other's spills, so
  ``inline`` needs only the values that neither accumulator has spilled.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any, Final

from ayder.streams.aggregation.aggregates import (
    Accumulator,
    Distinct,
    FractionalAverage,
    Percentile,
    accumulator_factory,
    stored_form,
)
from ayder.streams.aggregation.measured_values import finite_or_none, number_of
from ayder.streams.spec import Measure

_SORTED_RUN: Final = 1024
"""The length at which a sorted run of numbers is split in half."""
_last: Final = itemgetter(-1)


class _SpillingDistinct(Distinct, gc=False):
    """A distinct count whose ``dump`` omits the values that have already been saved in separate KV entries."""

    inline: list[Any] | None = None
    """The values that have not been moved to a spill yet, or ``None`` if the group has no spills."""

    def add(self, value: Any, time_ms: int, arrival: int) -> int:
        grown_bytes = Distinct.add(self, value, time_ms, arrival)
        if grown_bytes and self.inline is not None:  # it grows only for a new value
            self.inline.append(stored_form(value))
        return grown_bytes

    def merge(self, other: Any) -> None:
        if self.inline is not None or other.inline is not None:
            self.inline = [*self.dump(), *other.dump()]
        Distinct.merge(self, other)

    def dump(self) -> Any:
        if self.inline is None:
            return Distinct.dump(self)
        return tuple(self.inline)


class _SpillingPercentile(Percentile, gc=False):
    """A percentile whose ``dump`` omits the values that have already been saved in separate KV entries.

    Its result is needed after every update, so all numbers are kept in order. Inserting into one long list would be slow,
    so the inherited ``sorted_lists`` holds several short *runs*. Unlike in the base class, each continues where the previous one
    ends, as in ``[[1, 4], [4, 9], [12]]``.
    """

    inline: list[Any] | None = None
    """The values that have not been moved to a spill yet, or ``None`` if the group has no spills."""

    def add(self, value: Any, time_ms: int, arrival: int) -> int:
        number = number_of(value)
        if number is None:
            return 0
        self._insert(number)
        if self.inline is not None:
            self.inline.append(number)
        return self.size_of(number)

    def _insert(self, number: Any) -> None:
        if not self.sorted_lists:
            self.sorted_lists = [array("q")]  # an array of 64-bit integers needs less memory than a list
        runs = self.sorted_lists

        # Use the first run that ends at or above the number, or else the last run.
        index = bisect_left(runs, number, hi=len(runs) - 1, key=_last)
        run = runs[index]
        try:
            insort(run, number)
        except (TypeError, OverflowError):  # the array cannot hold a decimal, or more than 64 bits
            run = list(run)
            runs[index] = run
            insort(run, number)

        if len(run) >= _SORTED_RUN:
            middle = _SORTED_RUN // 2
            runs[index] = run[:middle]
            runs.insert(index + 1, run[middle:])

    def merge(self, other: Any) -> None:
        if self.inline is not None or other.inline is not None:
            self.inline = [*self.dump(), *other.dump()]
        # It is faster to insert the smaller set of numbers into the larger. ``other`` is discarded afterwards.
        if len(other.sorted_lists or ()) > len(self.sorted_lists or ()):
            self.sorted_lists, other.sorted_lists = other.sorted_lists, self.sorted_lists
        numbers = Percentile.dump(other)  # unlike ``other.dump()``, this includes the spilled ones
        self.load(numbers)

    def dump(self) -> Any:
        if self.inline is None:
            return Percentile.dump(self)
        return tuple(self.inline)

    def load(self, state: Any) -> None:
        for number in state:
            self._insert(number)

    def result(self) -> Any:
        runs = self.sorted_lists or []
        count = sum(map(len, runs))
        rank = (self.percent * count + 99) // 100  # the nearest-rank method, which rounds up and counts from 1
        index = rank - 1
        for run in runs:
            if index < len(run):
                return finite_or_none(run[index])
            index -= len(run)
        return None


def spilling_accumulator_factory(measure: Measure) -> Callable[[], Accumulator]:
    """Return the constructor of the accumulator that a continuous query uses for an aggregate function."""
    # An average never spills, but it also differs from that of a one-off query. It is written as 10.0 instead of 10, so that
    # readers of the output do not infer an integer type.
    if measure.op == "avg":
        return FractionalAverage
    factory = accumulator_factory(measure)
    empty = factory()  # to learn the type and settings of the ordinary accumulator
    if isinstance(empty, Percentile):
        return partial(_SpillingPercentile, empty.percent)
    if isinstance(empty, Distinct):
        return _SpillingDistinct
    return factory
