"""The options and the result of a receive request, and helpers for pages of records."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import attrs

from ayder.broker.queues.delays import Delivery, delivery_of
from ayder.broker.queues.op_batcher import OpWaiter, Outcome
from ayder.broker.record_reader import Page, Slice
from ayder.model.errors import AyderError
from ayder.model.queue_ops import QueueOp
from ayder.model.runs import HEADERS

__all__ = [
    "AckAndReceiveWaiter",
    "LeasedBatch",
    "LeasedRange",
    "ReceiveOptions",
    "Settlement",
    "deliveries",
    "empty_batch",
    "has_headers",
    "page_bytes",
    "slice_page",
]


_NOT_DELAYED: Final[Delivery] = (0, "")


@attrs.frozen(slots=True)
class ReceiveOptions:
    """The parameters of a worker's receive request."""

    limit: int
    max_bytes: int
    lease_ms: int
    worker: str = ""


@attrs.define(slots=True, eq=False)
class LeasedRange:
    """Consecutive records of one partition under one lease.

    ``attempts`` holds each record's attempt number, or is ``None`` if all of them are first deliveries.
    """

    page: Page
    lease: int = 0
    attempts: list[int] | None = None


class LeasedBatch:
    """The records selected for one receive request, and the operations that lease them. Implements ``OpWaiter``.

    The records have already been read, but are not leased until the operations have been applied.
    """

    __slots__ = ("_on_resolved", "_pages", "count", "leased", "may_redeliver", "on_done", "ops")

    def __init__(self, on_resolved: Callable[[LeasedBatch, bool], None]) -> None:
        """``on_resolved`` is called before ``on_done``, with the batch and whether all of its operations succeeded."""
        self._on_resolved = on_resolved
        self._pages: dict[int, Page] = {}
        """The selected records, keyed by the index in ``ops`` of the operation that leases them."""
        self.ops: list[QueueOp] = []
        self.count = 0
        self.may_redeliver = False
        """Whether any of the records was read earlier, and so may be a redelivery."""
        self.leased: list[LeasedRange] = []
        """The leases that were granted. Empty until the operations have been applied."""
        self.on_done: Callable[[AyderError | None], None] | None = None

    def add(self, op: QueueOp, page: Page | None) -> None:
        """Add an operation, together with the records that it leases, if any."""
        if page is not None:
            self._pages[len(self.ops)] = page
            self.count += op.count
        self.ops.append(op)

    @property
    def slices(self) -> list[Slice]:
        """The records that were chosen, whether or not their leases will be granted."""
        return [piece for page in self._pages.values() for piece in page.slices]

    def applied(self, outcomes: Sequence[Outcome], _log_index: int) -> None:
        """Record the leases that were granted, omitting those rejected because of a concurrent change."""
        for number, page in self._pages.items():
            lease = outcomes[number]
            if lease:
                assert isinstance(lease, int), lease
                self.leased.append(LeasedRange(page, lease))
        self._on_resolved(self, 0 not in outcomes)
        self._notify(None)

    def failed(self, error: AyderError) -> None:
        self._on_resolved(self, False)
        self._notify(error)

    def _notify(self, error: AyderError | None) -> None:
        """Call ``on_done`` and clear it. The callback refers back to this batch, so keeping it would leave a reference cycle."""
        on_done, self.on_done = self.on_done, None
        if on_done is not None:
            on_done(error)


class Settlement(OpWaiter, Protocol):
    """Acknowledgements of earlier records, which a worker sends together with its next receive request."""

    @property
    def ops(self) -> Sequence[QueueOp]:
        """The acknowledgements as queue operations, one for each lease."""
        ...


class AckAndReceiveWaiter:
    """Splits the outcomes of a combined request between its acknowledgements and its leases. Implements ``OpWaiter``."""

    __slots__ = ("_batch", "_settlement")

    def __init__(self, settlement: Settlement, batch: LeasedBatch) -> None:
        self._settlement = settlement
        self._batch = batch

    def applied(self, outcomes: Sequence[Outcome], log_index: int) -> None:
        count = len(self._settlement.ops)
        self._settlement.applied(outcomes[:count], log_index)
        self._batch.applied(outcomes[count:], log_index)

    def failed(self, error: AyderError) -> None:
        self._settlement.failed(error)
        self._batch.failed(error)


def empty_batch() -> LeasedBatch:
    """Return a batch with no records that belongs to no dispatcher."""
    return LeasedBatch(lambda _batch, _all_succeeded: None)


def slice_page(page: Page, first: int, count: int) -> Page:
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


def page_bytes(page: Page) -> int:
    """Return the size in bytes of the values, keys and headers in ``page``."""
    return sum(piece.cached.run.weight_until(piece.last) - piece.cached.run.weight_until(piece.first) for piece in page.slices)


def deliveries(page: Page, correction_ms: int) -> Iterator[Delivery]:
    """Yield the delivery constraints of each record in ``page``. ``correction_ms`` is the current timestamp correction."""
    for piece in page.slices:
        cached = piece.cached
        log_time_ms = cached.timestamp_ms - cached.correction_ms
        for headers in cached.run.headers(piece.first, piece.last):
            yield delivery_of(headers, log_time_ms, correction_ms) if headers else _NOT_DELAYED
