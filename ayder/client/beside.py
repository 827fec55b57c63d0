"""Things for a ``with`` block that work beside it: a producer sends, a lock and a job are renewed.

Owns: the order of begin, work and end, in both worlds. Must not know: what the work is.

Blocking code has a thread for the work, ``async`` code a task in a task group around the block. In both, the work has ended
before the block is left.
"""

from __future__ import annotations

from collections.abc import Awaitable
from types import TracebackType
from typing import Any, TypeVar

from ayder.client.plans import Awaits, Blocks, Event, Plan, W
from ayder.client.session import Resource, Session

__all__ = ["BackgroundContext"]

CLEANUP_TIMEOUT_S = 2.0
"""Ctrl-C does not wait longer, neither for the work nor for what follows it."""

B = TypeVar("B", bound="BackgroundContext[Blocks]")
A = TypeVar("A", bound="BackgroundContext[Awaits]")


class BackgroundContext(Resource[W]):
    """Subclasses say what happens before, beside and after the block."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.stopping = False
        """The block has ended, and the work shall."""
        self.abandoned = False
        """The program is being interrupted: what is not done yet is left."""
        self.wakeup = session.backend.event()
        """Wakes the work."""
        self._background: Any = None

    def begin(self) -> Plan[None]:
        """Before the block."""
        raise NotImplementedError

    def work(self) -> Plan[bool]:
        """Beside the block, until ``stopping``. ``True`` says that the block makes no sense any more: ``async`` code is cancelled
        then, blocking code goes on until it asks. Must not raise ``AyderError``.
        """
        raise NotImplementedError

    def end(self, error: BaseException | None) -> Plan[None]:
        """After the block and the work. ``error`` is what left the block."""
        raise NotImplementedError

    def at_most(self, seconds: float) -> float:
        """How long a call of ``end`` may take that could take so long."""
        return min(seconds, CLEANUP_TIMEOUT_S) if self.abandoned else seconds

    @property
    def bell(self) -> Event:
        """The former name of ``wakeup``."""
        return self.wakeup

    def _idle_s(self) -> float:
        """Return the seconds for which ``work`` has nothing to do. If the block exits sooner, ``work`` may never be run."""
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
