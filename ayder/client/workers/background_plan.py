"""A plan that runs concurrently with a consumer's supervisor, in a thread or task that the backend starts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias

from ayder.client.requests.plans import Event, Plan


class BackgroundPlan:
    """``on_error`` gets any exception of the plan, including a cancellation. ``ended`` is set afterwards."""

    def __init__(self, name: str, plan: Plan[None], on_error: Callable[[BaseException], None], ended: Event) -> None:
        self.name = name
        self.plan = plan
        self.has_ended = False
        self.is_abandoned = False
        self.cancel: Callable[[], None] = lambda: None
        """Set by the backend to cancel the task. A thread cannot be cancelled."""
        self._on_error = on_error
        self._ended = ended

    @contextmanager
    def running(self) -> Iterator[None]:
        """The backend runs ``plan`` in this block, in a new context."""
        try:
            yield
        except BaseException as error:
            if not self.is_abandoned:
                self._on_error(error)
        finally:
            self.has_ended = True
            self._ended.set()

    def abandon(self) -> None:
        """Cancel the plan if that is possible, and ignore how it ends."""
        self.is_abandoned = True
        self.cancel()


StartPlan: TypeAlias = Callable[[BackgroundPlan], object]
