"""Dedicated threads that run blocking writes one at a time.

Under load, a dedicated thread responds about a third faster than ``trio.to_thread``, and it guarantees a single writer without a
lock. ``WriterThread`` returns results to a Trio task. ``LogWriter`` signals completion through a file descriptor, which is faster
still for a caller that already polls descriptors.

Calls run in the order in which they were queued, and a call's exception is raised where its result is collected. Waiting for
a call that may have started cannot be cancelled, so a caller never mistakes an abandoned write for one that did not happen.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import outcome
import trio

from ayder.runtime import platform

T = TypeVar("T")


class Job(Generic[T]):
    """A call submitted to the writer thread."""

    __slots__ = ("_call", "_outcome", "_waiter")

    def __init__(self, call: Callable[[], T]) -> None:
        self._call = call
        self._outcome: outcome.Outcome[T] | None = None
        self._waiter: trio.lowlevel.Task | None = None

    def run(self) -> outcome.Outcome[T]:
        """Run the call. Called on the writer thread."""
        return outcome.capture(self._call)

    def finished(self, result: outcome.Outcome[T]) -> None:
        """Store the result and wake the waiting task. Called on the event loop."""
        self._outcome = result
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)

    async def wait(self, withdraw: Callable[[], bool] = lambda: False) -> T:
        """Return the call's result or raise its exception.

        On cancellation, ``withdraw`` is called. The wait is cancelled only if it returns true, meaning that the call will
        never run.
        """
        if self._outcome is None:
            self._waiter = trio.lowlevel.current_task()
            abort = trio.lowlevel.Abort
            await trio.lowlevel.wait_task_rescheduled(lambda _: abort.SUCCEEDED if withdraw() else abort.FAILED)
        assert self._outcome is not None
        return self._outcome.unwrap()


class WriterThread:
    """A daemon thread that runs queued calls in order."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Job[Any] | None] = queue.SimpleQueue()
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def start(self, call: Callable[[], T]) -> Job[T]:
        """Queue a call. Use ``await job.wait()`` to get its result."""
        job: Job[T] = Job(call)
        self._jobs.put(job)
        return job

    async def run(self, call: Callable[[], T]) -> T:
        """Queue a call and wait for its result. An already cancelled task queues nothing, since the thread may have stopped."""
        await trio.lowlevel.checkpoint_if_cancelled()
        return await self.start(call).wait()

    def stop(self) -> None:
        """Ask the thread to exit after the queued calls, without waiting for it."""
        self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            result = job.run()
            try:
                self._token.run_sync_soon(job.finished, result)
            except trio.RunFinishedError:
                return


class LogWriter:
    """A daemon thread that runs one call at a time. ``descriptor`` becomes readable when a call has finished.

    ``afterwards`` runs after each call, and the caller does not wait for it. If it raises, later calls are not run and report
    that exception as their result.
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
        """Start a call. The previous call must have finished and its result must have been collected."""
        self._calls.put(call)

    def result(self) -> Any:
        self._wakeup.clear()
        result = self._result
        self._result = None
        assert result is not None, "no call has finished"
        return result.unwrap()

    def close(self) -> None:
        """Stop the thread, blocking until the current call has finished."""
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
