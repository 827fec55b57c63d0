"""Runs slow parsing and encoding in worker threads, so that the event loop keeps serving other requests.

This work holds the GIL, so more threads would not finish it sooner and the event loop would wait for each of them. Each kind of
work therefore gets one thread, which pauses regularly. A thread cannot be interrupted inside a C function, so parsers also keep
each such call short.

Work that needs the node's state stays on the event loop. It is written as a generator of short steps, between which other
tasks can run (``run_steps``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

import attrs
import trio

from ayder.http.execution.awaiting import response_of
from ayder.http.messages import HandlerResult, Request, ReservedMemory, Response, Work
from ayder.model.errors import AyderError
from ayder.model.work_meter import UNMETERED, WorkMeter

T = TypeVar("T")

_PAUSE_S: Final = 0.001
_CPU_BETWEEN_PAUSES_S: Final = 0.003
_CLOCK_CHECK_US: Final = 500
_MAX_INLINE_US: Final = 15_000
_STEPS_AT_ONCE_US: Final = 2_500
_RESERVATION_STEP_BYTES: Final = 64 << 10


class Threads:
    """The thread limit for each kind of work. They are separate so that quick work does not queue up behind slow work."""

    ENCODING = trio.CapacityLimiter(1)
    PARSING = trio.CapacityLimiter(1)
    CSV = trio.CapacityLimiter(1)
    DECOMPRESSION = trio.CapacityLimiter(2)  # zlib releases the GIL


class LoopBudget:
    """Limits the work that many requests together do in one iteration of the event loop.

    Requests that are each quick can still delay Raft heartbeats when many of them become ready at once.
    The budget is not renewed automatically: a request that finds it spent waits for the next iteration, and then renews it.
    """

    def __init__(self) -> None:
        self._spent_us = 0
        self._turn = trio.Lock()

    @property
    def is_spent(self) -> bool:
        """Whether the caller has to await ``renew`` before it does its work."""
        return self._spent_us > _MAX_INLINE_US

    def spend(self, microseconds: int) -> None:
        """Count the estimated CPU time of work that was just done."""
        self._spent_us += microseconds

    async def renew(self) -> None:
        """Wait for a later iteration of the event loop. Waiting tasks resume in order, one per iteration."""
        async with self._turn:  # acquiring a Trio lock always yields to the event loop
            self._spent_us = 0


def run_first_steps(steps: Iterator[int]) -> bool:
    """Advance a generator for a few milliseconds, and return whether it has finished.

    Each step yields an estimate of the CPU time it took, in microseconds.
    """
    spent_us = 0
    for step_us in steps:
        spent_us += step_us
        if spent_us > _STEPS_AT_ONCE_US:
            return False
    return True


async def run_steps(steps: Iterator[int]) -> None:
    """Run a generator of steps to its end, letting other tasks run every few milliseconds."""
    while True:
        if run_first_steps(steps):
            return
        await trio.lowlevel.checkpoint()


class _TooSlow(Exception):
    """The parser has used up the time it may spend on the event loop."""


@attrs.define(eq=False)
class _InlineMeter(WorkMeter):
    """Stops a parser that runs on the event loop for too long."""

    _spent_us: int = 0

    def spend(self, microseconds: int) -> None:
        self._spent_us += microseconds
        if self._spent_us > _MAX_INLINE_US:
            raise _TooSlow


def parse_if_quick(parse: Callable[[WorkMeter], T]) -> T | None:
    """Run ``parse`` on the event loop. Return ``None`` if it takes too long; the caller then starts over in a thread."""
    try:
        return parse(_InlineMeter())
    except _TooSlow:
        return None


class _Abandoned(Exception):
    """The request was cancelled while its parser ran."""


@attrs.define(eq=False)
class _ThreadMeter(WorkMeter):
    """Pauses a parser's thread regularly, stops it when its request is cancelled, and reserves the memory that it reports."""

    _reservation: ReservedMemory | None
    _unreserved: int = 0  # bytes reported since the reservation last grew
    _unchecked_us: int = 0  # work reported since the clock was last read
    _next_pause: float = 0.0  # on the thread's CPU clock
    _is_stopped: bool = False

    async def stop_when_cancelled(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            self._is_stopped = True

    def spend(self, microseconds: int) -> None:
        self._unchecked_us += microseconds
        if self._unchecked_us < _CLOCK_CHECK_US:
            return
        self._unchecked_us = 0
        if self._is_stopped:
            raise _Abandoned
        if time.thread_time() >= self._next_pause:
            if self._next_pause:  # else this is the first reading of this thread's clock
                time.sleep(_PAUSE_S)
            self._next_pause = time.thread_time() + _CPU_BETWEEN_PAUSES_S

    def allocate(self, size: int) -> None:
        self._unreserved += size
        if self._unreserved >= _RESERVATION_STEP_BYTES and self._reservation is not None:
            self._reservation.grow(self._unreserved)
            self._unreserved = 0


async def parse_in_thread(
    parse: Callable[[WorkMeter], T], reservation: ReservedMemory | None, threads: trio.CapacityLimiter = Threads.PARSING
) -> T:
    """Run ``parse`` in a thread, adding the memory it reports to ``reservation``. Cancellation stops it at its next report.

    Raises what ``parse`` raises, and ``AyderError`` (overloaded) when the memory budget is used up.
    """
    meter = _ThreadMeter(reservation)

    # An exception that crosses from the thread ends up in a reference cycle. Its traceback would keep the body and everything
    # parsed from it in memory until the next full garbage collection, so expected exceptions are returned as values instead.
    def attempt() -> T | AyderError | None:
        try:
            return parse(meter)
        except AyderError as error:
            return _copy_of(error)
        except _Abandoned:
            return None

    async with trio.open_nursery() as nursery:
        nursery.start_soon(meter.stop_when_cancelled)
        result = await trio.to_thread.run_sync(attempt, limiter=threads)
        nursery.cancel_scope.cancel()
    await trio.lowlevel.checkpoint_if_cancelled()
    assert result is not None, "cancellation was raised by the checkpoint above"
    if isinstance(result, AyderError):
        raise _copy_of(result)
    return result


def _copy_of(error: AyderError) -> AyderError:
    """Return an error of the same class with the same attributes, but without a traceback."""
    copy = type(error).__new__(type(error), *error.args)
    vars(copy).update(vars(error))
    return copy


def parse_body(
    request: Request, parse: Callable[[WorkMeter], T], handle: Callable[[T], HandlerResult], *, max_inline_bytes: int
) -> HandlerResult:
    """Call ``handle`` with the result of ``parse``, which runs in a thread if the body is longer than ``max_inline_bytes``.

    The memory that it reports there is reserved until the response is ready. Other requests run meanwhile, so checks of the
    node's state belong in ``handle``.
    """
    if len(request.body) <= max_inline_bytes:
        return handle(parse(UNMETERED))

    async def run() -> Response:
        return await response_of(handle(await parse_in_thread(parse, request.reservation)))

    return Work(run)
