"""The options and the result of a receive request, and helpers for pages of records."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import attrs

from ayder.broker.queues.delays import Delivery, delivery_of
from ayder.broker.queues.open_steps import Outcome, Taker
from ayder.broker.record_reader import Page, Slice
from ayder.model.errors import AyderError
from ayder.model.queue_steps import Step
from ayder.model.runs import HEADERS

__all__ = ["Both", "Handout", "Leased", "Settlement", "Wanted", "deliveries", "has_headers", "nothing", "part_of", "weight_of"]


_NOT_DELAYED: Final[Delivery] = (0, "")


@attrs.frozen(slots=True)
class Wanted:
    """The parameters of a worker's receive request."""

    limit: int
    max_bytes: int
    lease_ms: int
    worker: str = ""


@attrs.define(slots=True, eq=False)
class Leased:
    """Consecutive records of one partition under one lease.

    ``attempts`` holds each record's attempt number, or is ``None`` if all of them are first deliveries.
    """

    page: Page
    lease: int = 0
    attempts: list[int] | None = None


class Handout:
    """The records selected for one receive request, and the operations that lease them. Implements ``OpWaiter``.

    The records have already been read, but are not leased until the operations have been applied.
    """

    __slots__ = ("_pages", "_settled", "count", "has_old", "leased", "on_done", "steps")

    def __init__(self, settled: Callable[[Handout, bool], None]) -> None:
        """``on_resolved`` is called before ``on_done``, with the batch and whether all of its operations succeeded."""
        self._settled = settled
        self._pages: dict[int, Page] = {}
        """The selected records, keyed by the index in ``ops`` of the operation that leases them."""
        self.steps: list[Step] = []
        self.count = 0
        self.has_old = False
        """Whether any of the records was read earlier, and so may be a redelivery."""
        self.leased: list[Leased] = []
        """The leases that were granted. Empty until the operations have been applied."""
        self.on_done: Callable[[AyderError | None], None] | None = None

    def add(self, step: Step, page: Page | None) -> None:
        """Add an operation, together with the records that it leases, if any."""
        if page is not None:
            self._pages[len(self.steps)] = page
            self.count += step.count
        self.steps.append(step)

    @property
    def slices(self) -> list[Slice]:
        """The records that were chosen, whether or not their leases will be granted."""
        return [piece for page in self._pages.values() for piece in page.slices]

    def taken(self, outcomes: Sequence[Outcome], _log_index: int) -> None:
        """Record the leases that were granted, omitting those rejected because of a concurrent change."""
        for number, page in self._pages.items():
            lease = outcomes[number]
            if lease:
                assert isinstance(lease, int), lease
                self.leased.append(Leased(page, lease))
        self._settled(self, 0 not in outcomes)
        self._tell(None)

    def failed(self, error: AyderError) -> None:
        self._settled(self, False)
        self._tell(error)

    def _tell(self, error: AyderError | None) -> None:
        """Call ``on_done`` and clear it. The callback refers back to this batch, so keeping it would leave a reference cycle."""
        on_done, self.on_done = self.on_done, None
        if on_done is not None:
            on_done(error)


class Settlement(Taker, Protocol):
    """Acknowledgements of earlier records, which a worker sends together with its next receive request."""

    @property
    def steps(self) -> Sequence[Step]:
        """One operation for each lease."""
        ...


class Both:
    """Splits the outcomes of a combined request between its acknowledgements and its leases. Implements ``OpWaiter``."""

    __slots__ = ("_before", "_handout")

    def __init__(self, before: Settlement, handout: Handout) -> None:
        self._before = before
        self._handout = handout

    def taken(self, outcomes: Sequence[Outcome], log_index: int) -> None:
        count = len(self._before.steps)
        self._before.taken(outcomes[:count], log_index)
        self._handout.taken(outcomes[count:], log_index)

    def failed(self, error: AyderError) -> None:
        self._before.failed(error)
        self._handout.failed(error)


def nothing() -> Handout:
    """Return a batch with no records that belongs to no dispatcher."""
    return Handout(lambda _handout, _all_counted: None)


def part_of(page: Page, first: int, count: int) -> Page:
    """Return the ``count`` records of ``page`` that start at offset ``first``."""
    if first == page.start_offset and count == page.count:
        return page
    slices = []
    for piece in page.slices:
        base = piece.cached.base_offset
        begin, end = max(piece.first, first - base), min(piece.last, first + count - base)
        if begin < end:
            slices.append(Slice(piece.cached, begin, end))
    return Page(page.uid, first, first + count, page.log_start_offset, page.high_watermark, slices)


def has_headers(page: Page) -> bool:
    """Return whether any record in ``page`` may have headers."""
    for piece in page.slices:  # noqa: SIM110 - most pages of a worker have one run
        if piece.cached.run.flags & HEADERS:
            return True
    return False


def weight_of(page: Page) -> int:
    """Return the size in bytes of the values, keys and headers in ``page``."""
    return sum(piece.cached.run.weight_until(piece.last) - piece.cached.run.weight_until(piece.first) for piece in page.slices)


def deliveries(page: Page, correction_ms: int) -> Iterator[Delivery]:
    """Yield the delivery constraints of each record in ``page``. ``correction_ms`` is the current timestamp correction."""
    for piece in page.slices:
        cached = piece.cached
        log_time_ms = cached.timestamp_ms - cached.correction_ms
        for headers in cached.run.headers(piece.first, piece.last):
            yield delivery_of(headers, log_time_ms, correction_ms) if headers else _NOT_DELAYED
