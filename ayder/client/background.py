"""The base class of context managers with background work: producers send batches, and locks and jobs renew their leases.

The work runs in a thread for blocking code, and in a task group around the block for async code. In both cases it finishes
before the ``with`` statement does.
"""

from __future__ import annotations

from collections.abc import Awaitable
from types import TracebackType
from typing import Any, TypeVar

from ayder.client.plans import Awaits, Blocks, Event, Plan, W
from ayder.client.session import Resource, Session

__all__ = ["BackgroundContext"]

CLEANUP_TIMEOUT_S = 2.0
"""Maximum time, in seconds, to wait after Ctrl-C, first for the background work and then for the cleanup."""

B = TypeVar("B", bound="BackgroundContext[Blocks]")
A = TypeVar("A", bound="BackgroundContext[Awaits]")


class BackgroundContext(Resource[W]):
    """A context manager whose subclasses define what happens before, during and after the block."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.stopping = False
        """Whether the ``with`` block has exited, so that the background work should finish."""
        self.abandoned = False
        """Whether the ``with`` block was interrupted or cancelled, so that unfinished work should be dropped."""
        self.wakeup = session.backend.event()
        """The event that wakes the background work."""
        self._background: Any = None

    def begin(self) -> Plan[None]:
        """Prepare to enter the block. Called by the ``with`` statement, not by users."""
        raise NotImplementedError

    def work(self) -> Plan[bool]:
        """Do the background work until ``stopping`` is set. Called by the ``with`` statement, not by users.

        Return ``True`` if the block should not continue. An async block is then cancelled; blocking code has to check for
        itself. This method must not raise ``AyderError``.
        """
        raise NotImplementedError

    def end(self, error: BaseException | None) -> Plan[None]:
        """Clean up after the block, given the exception that left it, if any. Called by the ``with`` statement, not by users."""
        raise NotImplementedError

    def at_most(self, seconds: float) -> float:
        """Return the timeout for a cleanup request: ``seconds``, or less if the ``with`` block was interrupted."""
        return min(seconds, CLEANUP_TIMEOUT_S) if self.abandoned else seconds

    @property
    def bell(self) -> Event:
        """The former name of ``wakeup``."""
        return self.wakeup

    def _idle_s(self) -> float:
        """Return how many seconds the start of ``work`` may be delayed.

        If the ``with`` block exits within that time, ``work`` may never be run.
        """
        return 0.0

    def _stop(self, error: BaseException | None) -> None:
        self.abandoned = error is not None and not isinstance(error, Exception)
        self.stopping = True
        self.wakeup.set()

    def __enter__(self: B) -> B:  # noqa: PYI019 - in blocking code only
        self.stopping = False
        self.backend.run(self.begin())
        self._background = self.backend.start(self.work(), self._idle_s())
        return self

    def __exit__(
        self: BackgroundContext[Blocks],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stop(error)
        self._background.join(CLEANUP_TIMEOUT_S if self.abandoned else None)
        self.backend.run(self.end(error))

    async def __aenter__(self: A) -> A:  # noqa: PYI019 - in async code only
        self.stopping = False
        await self.backend.run(self.begin())
        self._background = await self.backend.start(self.work(), self._idle_s())
        return self

    def __aexit__(
        self: BackgroundContext[Awaits],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Awaitable[bool]:
        self._stop(error)
        ended: Awaitable[bool] = self._background.join(error, self.end)
        return ended
