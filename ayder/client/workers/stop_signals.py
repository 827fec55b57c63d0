"""Stops ``Queue.run`` and ``Group.consume`` on SIGTERM and SIGINT. A second request to stop ends their grace period.

Once the workers have stopped, the signal is passed to the handler that the application had installed, so that a web server that
hosts a worker stops too. Default handlers are skipped: they would kill or interrupt the code that follows ``run``.
"""

from __future__ import annotations

import inspect
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol

from ayder.client.workers.failures import STOP_SIGNALS

_DEFAULT_HANDLER_MODULES = ("asyncio.", "trio._core.")
"""Where the event loops define their own handlers. A callback of ``loop.add_signal_handler`` has had the signal already."""
SAME_STOP_S = 1.0


class Stoppable(Protocol):
    """The ``Pool`` of ``Queue.run``, or the ``Consumer`` of ``Group.consume``, which stops like a pool with one slot."""

    is_signalled: bool

    def stop(self, *, at_once: bool = False) -> None: ...


class StopRequests:
    """Tells a second request to stop from a copy of the first.

    systemd and Ctrl-C signal every process, and a parent such as ``uv run`` or uvicorn then signals its child again, with the
    same signal or with SIGTERM. Within ``SAME_STOP_S`` of the first signal, those two are therefore copies.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._first: tuple[int, float] | None = None

    def is_copy(self, number: int) -> bool:
        """Note the arrival of SIGTERM or SIGINT, and return whether it belongs to the same stop as the first signal."""
        if self._first is None:
            self._first = number, self._now()
            return False
        first_number, first_at = self._first
        return number in (first_number, signal.SIGTERM) and self._now() - first_at < SAME_STOP_S


class _StopSignals:
    """Handles SIGTERM and SIGINT for all pools of the process, for as long as one of them runs in the main thread."""

    def __init__(self) -> None:
        self._pools: dict[Stoppable, bool] = {}
        """Whether each running pool is in the main thread, which alone may set signal handlers."""
        self._previous: dict[int, Any] = {}
        self._received: set[int] = set()
        self._requests = StopRequests()

    @contextmanager
    def stopping(self, pool: Stoppable) -> Iterator[None]:
        is_main = self._pools[pool] = threading.current_thread() is threading.main_thread()
        if is_main and not self._previous:
            self._requests = StopRequests()
            self._previous = {number: signal.signal(number, self._handle) for number in STOP_SIGNALS}
        if self._received:  # a worker that starts during the shutdown must not hold it up
            pool.stop()
        try:
            yield
        finally:
            self._pools.pop(pool, None)
            if is_main and not any(self._pools.copy().values()):
                self._restore_and_pass_on()

    def reset_after_fork(self) -> None:
        self._restore()
        self._pools = {}
        self._received = set()

    def _restore_and_pass_on(self) -> None:
        handlers = self._previous.copy()
        self._restore()
        received = self._received
        self._received = set()
        for number in received:
            if _is_application_handler(handlers.get(number)):
                handlers[number](number, inspect.currentframe())

    def _restore(self) -> None:
        while self._previous:
            number, handler = self._previous.popitem()
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def _handle(self, number: int, _frame: object) -> None:
        if self._previous or self._pools:  # other code may have saved this handler, and restored it too late
            self._received.add(number)
        is_copy = self._requests.is_copy(number)
        for pool in self._pools.copy():
            pool.stop(at_once=pool.is_signalled and not is_copy)
            pool.is_signalled = True


def _is_application_handler(handler: object) -> bool:
    while isinstance(handler, partial):
        handler = handler.func
    if not callable(handler) or handler is signal.default_int_handler:
        return False
    module = getattr(handler, "__module__", None) or ""
    return not module.startswith(_DEFAULT_HANDLER_MODULES)


stop_signals = _StopSignals()
if hasattr(os, "register_at_fork"):  # otherwise SIGTERM would not end a process that a handler has forked
    os.register_at_fork(after_in_child=stop_signals.reset_after_fork)
