"""The size of a record, as retention and every reported size count it.

A record's *size* is the length of its key plus the length of its value, as it was written. It never changes, not even when the
record is erased. A record's *byte position* is the total size of all earlier records of its partition. The offset index stores
the position of each run, and ``RunSizes`` gives the positions within a run.

Erasing a record removes its key and value, so the run stores the record's size separately. Releases before 0.4.0 did not do that.
For a run that they rewrote, only the combined size of the erased records is known. All of it is attributed to the first erased
record, and the others get size 0. Retention keeps the newest records that fit a size limit, and attributing the bytes to the
oldest candidate ensures that it never deletes a record too early.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate

from ayder.model.erasure import ERASED_HEADERS
from ayder.model.runs import HEADERS, Run


class RunSizes:
    """The original sizes of the records in a stored batch, including erased ones. ``total`` is their sum in bytes."""

    __slots__ = ("_erased", "_erased_until", "_run")

    def __init__(self, run: Run, total: int) -> None:
        sizes = run.erased_sizes()
        if (missing := total - run.bytes_until(run.count) - sum(sizes.values())) > 0:
            first = _first_without_size(run, sizes) or 0
            sizes[first] = sizes.get(first, 0) + missing
        self._run = run
        self._erased = sorted(sizes)
        self._erased_until = [0, *accumulate(sizes[index] for index in self._erased)]

    def until(self, count: int) -> int:
        """Return the total size of the first ``count`` records."""
        return self._run.bytes_until(count) + self._erased_until[bisect_left(self._erased, count)]

    def count_reaching(self, size: int) -> int:
        """Return the smallest number of leading records whose total size is at least ``size``.

        If the whole batch is smaller than ``size``, return its number of records.
        """
        return bisect_left(range(self._run.count), size, key=self.until)


def lacks_sizes(run: Run) -> bool:
    """Return whether a batch may have erased records whose sizes it does not store."""
    return bool(run.flags & HEADERS) and ERASED_HEADERS in run.data and _first_without_size(run, run.erased_sizes()) is not None


def _first_without_size(run: Run, sizes: dict[int, int]) -> int | None:
    """Return the index of the first erased record in the batch ``run`` whose size is missing from ``sizes``, if any."""
    for index, headers in enumerate(run.headers(0, run.count)):
        if headers == ERASED_HEADERS and index not in sizes and run.bytes_until(index + 1) == run.bytes_until(index):
            return index
    return None
