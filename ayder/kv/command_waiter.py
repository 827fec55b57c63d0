"""Lets a task wait until the log has applied or rejected the command that it submitted.

The log reports a command's outcome by calling ``applied`` or ``failed`` on a *waiter*. This one wakes a task::

    waiter = CommandWaiter(deadline_ns=log.clock_ns() + timeout_ns)
    log.submit(tag, body, waiter)
    result, log_index = await waiter.result()
"""

from __future__ import annotations

from typing import Any

import trio

from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError


class CommandWaiter:
    """A ``ResultWaiter`` that a task can await. ``deadline_ns`` is measured on ``Log.clock_ns``."""

    __slots__ = ("_log_index", "_outcome", "_resolved", "deadline_ns", "done")

    def __init__(self, deadline_ns: int) -> None:
        self.deadline_ns = deadline_ns
        """The log calls ``failed`` if the command has not been applied by then."""
        self.done = False
        """Set by the log when it reports an outcome, so that it reports only one."""
        self._resolved = trio.Event()
        self._outcome: Any = None
        self._log_index: LogIndex = 0

    def applied(self, result: Any, log_index: int) -> None:
        self._outcome = result
        self._log_index = log_index
        self._resolved.set()

    def failed(self, error: AyderError) -> None:
        self._outcome = error
        self._resolved.set()

    async def result(self) -> tuple[Any, LogIndex]:
        """Return the command's result and log index, or raise the ``AyderError`` with which it was rejected."""
        await self._resolved.wait()
        if isinstance(self._outcome, AyderError):
            raise self._outcome
        return self._outcome, self._log_index
