"""The blocking world: plans are carried out in the calling thread.

Owns: waiting. Must not know: what plans are about.
"""

from __future__ import annotations

import ssl
import threading
import time
from collections.abc import Iterator
from typing import TypeVar, assert_never

from ayder.client.blocking_http import BlockingTransport
from ayder.client.plans import Effect, Exchange, Pages, Pause, Plan, PlanRunner, Wait

__all__ = ["BlockingBackend"]

T = TypeVar("T")


class BlockingBackend:
    """In the calling thread."""

    def __init__(self, verify: ssl.SSLContext | bool = True) -> None:
        self.http = BlockingTransport(verify)

    def run(self, plan: Plan[T]) -> T:
        """Carry out a plan; returns its result."""
        runner = PlanRunner(plan)
        while runner.advance():
            with runner:
                runner.result = self._wait_for(runner.effect)
        return runner.returned

    def iterate(self, items: Pages[T]) -> Iterator[T]:
        """The items of all pages."""
        while (page := self.run(items.next_page())) is not None:
            yield from page

    def checkpoint(self) -> None:
        """Threads let others run by themselves."""

    def start(self, plan: Plan[bool]) -> threading.Thread:
        """Carry out a plan in a thread of its own."""
        thread = threading.Thread(target=self.run, args=(plan,), name="ayder client", daemon=True)
        thread.start()
        return thread

    def event(self) -> ThreadEvent:
        """For a plan that runs in another thread."""
        return ThreadEvent()

    def lock(self) -> threading.Lock:
        """For what several threads change."""
        return threading.Lock()

    def _wait_for(self, effect: Effect) -> object:
        match effect:
            case Exchange():
                return self.http.exchange(effect)
            case Pause(seconds):
                time.sleep(seconds)
            case Wait(ThreadEvent() as wakeup, seconds):
                wakeup.wait(seconds)
            case Wait():
                raise TypeError("a bell of another world")
            case _:
                assert_never(effect)
        return None


class ThreadEvent:
    """Wakes a thread."""

    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def wait(self, seconds: float) -> None:
        """Until it rings, or rang since the last wait."""
        self._event.wait(seconds)
        self._event.clear()
