"""Threads for blocking writes, which run one call at a time: ``WriterThread`` has its results awaited on the event loop,
``LogWriter`` reports by a descriptor.

Owns: the thread, its queue, the way back to the event loop. Must not know: what a call does. Under load a thread of its own
answers a third faster than one that is borrowed for each call (``trio.to_thread``), and it makes sure without a lock that there
is one writer. A descriptor is cheaper still, where somebody watches descriptors anyway.

Invariants: calls run in the order they were queued; waiting for one that may have begun cannot be cancelled, so that no caller
takes a write for undone because it stopped waiting; an exception of a call is raised where its result is awaited.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import outcome
import trio

from ayder.runtime import platform

__all__ = ["Job", "LogWriter", "WriterThread", "and_then"]

T = TypeVar("T")


def and_then(first: Callable[[], T], second: Callable[[], None]) -> Callable[[], T]:
    """One call that makes both, the second one only when the first returned; its result is that of the first."""

    def both() -> T:
        result = first()
        second()
        return result

    return both


class Job(Generic[T]):
    """A call that runs, or ran, on the writer thread."""

    __slots__ = ("_call", "_outcome", "_waiter")

    def __init__(self, call: Callable[[], T]) -> None:
        self._call = call
        self._outcome: outcome.Outcome[T] | None = None
        self._waiter: trio.lowlevel.Task | None = None

    def run(self) -> outcome.Outcome[T]:
        """Make the call. On the writer thread."""
        return outcome.capture(self._call)

    def finished(self, result: outcome.Outcome[T]) -> None:
        """Keep the result and wake the task that waits for it. On the event loop."""
        self._outcome = result
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)

    async def wait(self, withdraw: Callable[[], bool] = lambda: False) -> T:
        """The result of the call; raises what it raised. Cancellable only while ``withdraw`` can keep the call from being made,
        and returns whether it did."""
        if self._outcome is None:
            self._waiter, abort = trio.lowlevel.current_task(), trio.lowlevel.Abort
            await trio.lowlevel.wait_task_rescheduled(lambda _: abort.SUCCEEDED if withdraw() else abort.FAILED)
        assert self._outcome is not None
        return self._outcome.unwrap()


class WriterThread:
    """A daemon thread that makes the calls it is given."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Job[Any] | None] = queue.SimpleQueue()
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def start(self, call: Callable[[], T]) -> Job[T]:
        """Queue a call; ``await job.wait()`` for its result."""
        job: Job[T] = Job(call)
        self._jobs.put(job)
        return job

    async def run(self, call: Callable[[], T]) -> T:
        """Queue a call and wait for it. A cancelled task queues none: the thread may have been stopped."""
        await trio.lowlevel.checkpoint_if_cancelled()
        return await self.start(call).wait()

    def stop(self) -> None:
        """End the thread after the calls that are queued; returns at once."""
        self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            result = job.run()
            try:
                self._token.run_sync_soon(job.finished, result)
            except trio.RunFinishedError:
                return


class LogWriter:
    """A daemon thread that makes one call after the other. ``descriptor`` is readable when the call has ended.

    ``afterwards`` is called between two calls. Nobody waits for it: what it raises is the result of all later calls, which are
    not made.
    """

    def __init__(self, name: str, afterwards: Callable[[], None]) -> None:
        self._wakeup = platform.Wakeup()
        self.descriptor = self._wakeup.descriptor
        self._calls: queue.SimpleQueue[Callable[[], Any] | None] = queue.SimpleQueue()
        self._result: outcome.Outcome[Any] | None = None
        self._afterwards = afterwards
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def begin(self, call: Callable[[], Any]) -> None:
        """Start a call. The one before has ended and its result was taken."""
        self._calls.put(call)

    def result(self) -> Any:
        """What the call that has ended returned; raises what it raised."""
        self._wakeup.clear()
        result, self._result = self._result, None
        assert result is not None, "no call has ended"
        return result.unwrap()

    def close(self) -> None:
        """End the thread after the call that runs. Blocks until then."""
        self._calls.put(None)
        self._thread.join()
        self._wakeup.close()

    def _work(self) -> None:
        failure: BaseException | None = None
        while (call := self._calls.get()) is not None:
            self._result = outcome.capture(call) if failure is None else outcome.Error(failure)
            self._wakeup.set()
            if failure is None:
                done = outcome.capture(self._afterwards)
                failure = done.error if isinstance(done, outcome.Error) else None
