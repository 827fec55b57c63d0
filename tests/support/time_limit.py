"""pytest-timeout hooks that end a test cleanly when it times out under Trio.

If a signal handler raises while Trio is waiting for I/O, the event loop is left half stopped and no later test in the process
can start one. The exception is therefore raised from a task inside the test, and Trio cancels the rest. Further signals
interrupt anything that keeps running, such as a wait for a thread that cannot be cancelled.
"""

from __future__ import annotations

import signal
import traceback
from collections.abc import Iterator
from typing import Any

import pytest
import pytest_timeout
import trio

__all__ = ["pytest_timeout_cancel_timer", "pytest_timeout_set_timer"]

GRACE_S = 30.0


def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> bool:
    """Start the timer for a test."""

    def fail(*_: object) -> None:
        pytest_timeout.timeout_sigalrm(item, settings)

    async def fail_in_trio() -> None:
        fail()

    def end_in_trio() -> None:
        (test,) = trio.lowlevel.current_root_task().child_nurseries[-1].child_tasks  # type: ignore[union-attr]
        print(*_places(test), sep="\n")
        if not test.child_nurseries:  # the test called ``trio.run`` itself
            fail()
        test.child_nurseries[0].start_soon(fail_in_trio)

    def time_is_over(*_: object) -> None:
        signal.signal(signal.SIGALRM, fail)
        try:
            trio.lowlevel.current_trio_token().run_sync_soon(end_in_trio)
        except RuntimeError:  # no event loop is running
            fail()

    signal.signal(signal.SIGALRM, time_is_over)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, GRACE_S)
    return True


def pytest_timeout_cancel_timer(item: pytest.Item) -> bool:
    """Cancel the timer after a test."""
    signal.setitimer(signal.ITIMER_REAL, 0)
    return True


def _places(task: trio.lowlevel.Task) -> Iterator[str]:
    """Yield the stacks of this task and its descendants."""
    yield f"--- {task.name}\n{''.join(traceback.StackSummary.extract(task.iter_await_frames()).format())}"
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _places(child)
