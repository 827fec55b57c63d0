"""Runs blocking work in a thread, so that it does not block an event loop or delay Ctrl-C.

The callers are *plans*: generators that yield their waits, so that the same code serves blocking, Trio and asyncio clients. They
write ``rows = yield from worker.run(fetch_rows)``.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, TypeVar

from ayder.client.requests.plans import Pause, Plan

T = TypeVar("T")
_FIRST_POLL_S: Final = 0.0005
_MAX_POLL_S: Final = 0.02


class Worker:
    """One thread that runs functions in order. Callers poll for the results, which needs no support from an event loop."""

    def __init__(self, *, may_block: bool) -> None:
        """``may_block`` is true for a blocking client, whose own thread can do brief work and wait without polling."""
        self._may_block = may_block
        self._executor = ThreadPoolExecutor(1, "ayder sql")

    def run(self, work: Callable[[], T]) -> Plan[T]:
        """Call ``work`` in the worker thread and return its result. Cancelling the caller does not stop the thread."""
        return self._poll(self.start(work))

    def start(self, work: Callable[[], T]) -> Future[T]:
        """Queue ``work`` for the worker thread, without waiting for it."""
        return self._executor.submit(work)

    def result_of(self, future: Future[T]) -> Plan[T]:
        """Wait for work that ``start`` has queued. It must take at most a fraction of a second, because this may block."""
        if self._may_block:
            return future.result()
        return (yield from self._poll(future))

    def _poll(self, future: Future[T]) -> Plan[T]:
        seconds = _FIRST_POLL_S
        while not future.done():
            yield Pause(seconds)
            seconds = min(1.5 * seconds, _MAX_POLL_S)
        return future.result()

    def run_brief(self, work: Callable[[], T]) -> Plan[T]:
        """Return the result of work that takes at most a fraction of a second."""
        if self._may_block:
            return work()
        return (yield from self.run(work))

    def close(self, clean_up: Callable[[], object]) -> None:
        """Call ``clean_up`` after any work that is still running, and end the thread. This does not wait."""
        self._executor.submit(clean_up)
        self._executor.shutdown(wait=False)
