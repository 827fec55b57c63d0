"""Records on their way to a worker: read already, and leased as soon as the log has it.

Owns: which step of the command stands for which records. Must not know: how they were chosen, how they are shown.
"""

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
    """What a worker asks for."""

    limit: int
    max_bytes: int
    lease_ms: int
    worker: str = ""


@attrs.define(slots=True, eq=False)
class Leased:
    """Consecutive records of one partition that belong to a worker. ``attempts``: of each; ``None``: it is the first for all."""

    page: Page
    lease: int = 0
    attempts: list[int] | None = None


class Handout:
    """What one call of a worker gets. Implements ``Taker``."""

    __slots__ = ("_pages", "_settled", "count", "has_old", "leased", "on_done", "steps")

    def __init__(self, settled: Callable[[Handout, bool], None]) -> None:
        """``settled`` is called with whether all steps counted, before ``on_done``."""
        self._settled = settled
        self._pages: dict[int, Page] = {}
        """By the number of its step."""
        self.steps: list[Step] = []
        self.count = 0
        self.has_old = False
        """Whether some of the records were given out before."""
        self.leased: list[Leased] = []
        """Filled in once the leases are applied."""
        self.on_done: Callable[[AyderError | None], None] | None = None

    def add(self, step: Step, page: Page | None) -> None:
        """A step, and the records that it leases."""
        if page is not None:
            self._pages[len(self.steps)] = page
            self.count += step.count
        self.steps.append(step)

    @property
    def slices(self) -> list[Slice]:
        """The records that were chosen, whether or not their leases will be granted."""
        return [piece for page in self._pages.values() for piece in page.slices]

    def taken(self, outcomes: Sequence[Outcome], _log_index: int) -> None:
        """See ``Taker``. Leases that were refused, because something came in between, are left out."""
        for number, page in self._pages.items():
            lease = outcomes[number]
            if lease:
                assert isinstance(lease, int), lease
                self.leased.append(Leased(page, lease))
        self._settled(self, 0 not in outcomes)
        self._tell(None)

    def failed(self, error: AyderError) -> None:
        """See ``Taker``."""
        self._settled(self, False)
        self._tell(error)

    def _tell(self, error: AyderError | None) -> None:
        """Call ``on_done``, and forget it: who waits refers to this object, and a circle would wait for the garbage collector."""
        on_done, self.on_done = self.on_done, None
        if on_done is not None:
            on_done(error)


class Settlement(Taker, Protocol):
    """What a worker says of the records that it had before."""

    @property
    def steps(self) -> Sequence[Step]:
        """One for each lease."""
        ...


class Both:
    """Divides the outcomes of one request. Implements ``Taker``."""

    __slots__ = ("_before", "_handout")

    def __init__(self, before: Settlement, handout: Handout) -> None:
        self._before = before
        self._handout = handout

    def taken(self, outcomes: Sequence[Outcome], log_index: int) -> None:
        """See ``Taker``."""
        count = len(self._before.steps)
        self._before.taken(outcomes[:count], log_index)
        self._handout.taken(outcomes[count:], log_index)

    def failed(self, error: AyderError) -> None:
        """See ``Taker``."""
        self._before.failed(error)
        self._handout.failed(error)


def nothing() -> Handout:
    """What a worker gets when nobody looked."""
    return Handout(lambda _handout, _all_counted: None)


def part_of(page: Page, first: int, count: int) -> Page:
    """Some consecutive records of a page."""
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
    """Whether a record of a page may have headers."""
    for piece in page.slices:  # noqa: SIM110 - most pages of a worker have one run
        if piece.cached.run.flags & HEADERS:
            return True
    return False


def weight_of(page: Page) -> int:
    """The bytes of a page's records."""
    return sum(piece.cached.run.weight_until(piece.last) - piece.cached.run.weight_until(piece.first) for piece in page.slices)


def deliveries(page: Page, correction_ms: int) -> Iterator[Delivery]:
    """When each record of a page may be delivered, and to whom; ``correction_ms`` is that of today's timestamps."""
    for piece in page.slices:
        cached = piece.cached
        log_time_ms = cached.timestamp_ms - cached.correction_ms
        for headers in cached.run.headers(piece.first, piece.last):
            yield delivery_of(headers, log_time_ms, correction_ms) if headers else _NOT_DELAYED
