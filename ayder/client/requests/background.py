"""The base class of context managers with background work: producers send batches, and locks and jobs renew their leases.

The work runs in a thread for blocking code, and in a task group around the block for async code. In both cases it finishes before
the ``with`` statement does. A subclass supplies three plans, which run in this order:

1. ``begin`` runs when the block is entered.
2. ``work`` runs concurrently with the block. When the block exits, ``stopping`` and ``wakeup`` are set, and ``work`` returns.
3. ``end`` cleans up. After Ctrl-C or a cancellation, ``abandoned`` is also set, and the cleanup gets only a short time.

A ``BackgroundContext`` holds the state of one block. A ``SharedContext`` creates a new one for each ``with`` statement.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable
from contextlib import suppress
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Generic, TypeVar

from ayder.client.errors import AyderError
from ayder.client.requests.plans import Awaits, Blocks, Plan, W
from ayder.client.requests.session import Resource, Session

CLEANUP_TIMEOUT_S = 2.0
"""Maximum time, in seconds, to wait after Ctrl-C, first for the background work and then for the cleanup."""

B = TypeVar("B", bound="BackgroundContext[Blocks]")
A = TypeVar("A", bound="BackgroundContext[Awaits]")
C = TypeVar("C", bound="BackgroundContext[Any]")
SB = TypeVar("SB", bound="SharedContext[Blocks, Any]")
SA = TypeVar("SA", bound="SharedContext[Awaits, Any]")

_entered: ContextVar[tuple[BackgroundContext[Any], ...]] = ContextVar("ayder.client.entered", default=())
"""The blocks of shared context managers that the current thread or task has entered, innermost last."""


class BackgroundContext(Resource[W]):
    """A context manager that runs ``work`` in a thread or task, for example to renew a lease, while its block executes."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.stopping = False
        """Whether the ``with`` block has exited, so that the background work should finish."""
        self.abandoned = False
        """Whether the ``with`` block was interrupted or cancelled, so that unfinished work should be dropped."""
        self.wakeup = session.backend.event()
        """The event that wakes the background work."""
        self._background: Any = None
        self._pid = 0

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
        """Clean up after the block, given the exception that left it, if any. Called by the ``with`` statement, not by users.

        It is also called if ``begin`` is interrupted. If ``end`` itself is cancelled, it is called a second time.
        """
        raise NotImplementedError

    def at_most(self, seconds: float) -> float:
        """Return the timeout for a cleanup request: ``seconds``, or less if the ``with`` block was interrupted."""
        return min(seconds, CLEANUP_TIMEOUT_S) if self.abandoned else seconds

    def _idle_s(self) -> float:
        """Return how many seconds the start of ``work`` may be delayed.

        If the ``with`` block exits within that time, ``work`` may never be run.
        """
        return 0.0

    def _adopt_after_fork(self) -> bool:
        """Return whether a process that was forked inside the ``with`` block should run ``end`` when it leaves the block.

        By default it does not, because a lock or lease belongs to the parent.
        """
        return False

    def _stop(self, error: BaseException | None) -> None:
        self.abandoned = error is not None and not isinstance(error, Exception)
        self.stopping = True
        self.wakeup.set()

    def _end_early(self, interrupt: BaseException) -> Plan[None]:
        self._stop(interrupt)
        return self.end(interrupt)

    def __enter__(self: B) -> B:  # noqa: PYI019 - in blocking code only
        self._require_blocking()
        self.stopping = self.abandoned = False
        self._pid = os.getpid()
        try:
            self.backend.run(self.begin())
        except (KeyboardInterrupt, SystemExit) as interrupt:
            with suppress(AyderError):
                self.backend.run(self._end_early(interrupt))
            raise
        self._background = self.backend.start(self.work(), self._idle_s())
        return self

    def __exit__(
        self: BackgroundContext[Blocks],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._pid != os.getpid() and not self._adopt_after_fork():
            return
        self._stop(error)
        self._background.join(CLEANUP_TIMEOUT_S if self.abandoned else None)
        self.backend.run(self.end(error))

    async def __aenter__(self: A) -> A:  # noqa: PYI019 - in async code only
        self._require_async()
        self.stopping = self.abandoned = False
        backend: Any = self.backend
        await backend.run_or_clean_up(self.begin(), self._end_early)
        self._background = await backend.start(self.work(), self._idle_s())
        return self

    def __aexit__(
        self: BackgroundContext[Awaits],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Awaitable[bool]:
        self._stop(error)
        ended: Awaitable[bool] = self._background.join(error, self.end, self._stop)
        return ended


class SharedContext(Resource[W], Generic[W, C]):
    """A context manager that can be reused, and entered by several threads or tasks, because each block has its own state."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._blocks: list[C] = []
        self._latest: C | None = None

    def _new_block(self) -> C:
        raise NotImplementedError

    def _own_block(self) -> C | None:
        """Return the state of the innermost ``with`` block on this object that the calling thread or task is in, if any."""
        running = self._blocks.copy()
        return next((block for entered in reversed(_entered.get()) for block in running if block is entered), None)

    def _push(self, block: C) -> None:
        self._blocks.append(block)
        self._latest = block
        # Drop the blocks that have exited. One that exited in another thread or task could not remove itself from this list.
        _entered.set((*[entered for entered in _entered.get() if not entered.stopping], block))

    def _pop(self) -> C:
        block = self._own_block() or self._blocks[0]  # web frameworks may enter in one thread and exit in another
        self._blocks.remove(block)
        return block

    def __enter__(self: SB) -> SB:  # noqa: PYI019 - in blocking code only
        self._push(self._new_block().__enter__())
        return self

    def __exit__(self: SharedContext[Blocks, Any], *exc_info: object) -> None:
        self._pop().__exit__(*exc_info)

    async def __aenter__(self: SA) -> SA:  # noqa: PYI019 - in async code only
        self._push(await self._new_block().__aenter__())
        return self

    def __aexit__(self: SharedContext[Awaits, Any], *exc_info: object) -> Awaitable[bool]:
        ended: Awaitable[bool] = self._pop().__aexit__(*exc_info)
        return ended
