"""Stops the workers of ``Queue.run`` on SIGTERM and SIGINT. A second signal ends their grace period."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ayder.client.pool import Pool


class _StopSignals:
    """Handles SIGTERM and SIGINT for all pools of the process, for as long as one of them runs in the main thread."""

    def __init__(self) -> None:
        self._pools: dict[Pool, bool] = {}
        """Whether each running pool is in the main thread, which alone may set signal handlers."""
        self._previous: dict[int, Any] = {}

    @contextmanager
    def stopping(self, pool: Pool) -> Iterator[None]:
        is_main = self._pools[pool] = threading.current_thread() is threading.main_thread()
        if is_main and not self._previous:
            self._previous = {number: signal.signal(number, self._handle) for number in (signal.SIGTERM, signal.SIGINT)}
        try:
            yield
        finally:
            del self._pools[pool]
            if is_main and not any(self._pools.copy().values()):
                self.restore()

    def restore(self) -> None:
        while self._previous:
            number, handler = self._previous.popitem()
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def _handle(self, _number: int, _frame: object) -> None:
        for pool in self._pools.copy():
            pool.stop(at_once=pool.is_signalled)
            pool.is_signalled = True


stop_signals = _StopSignals()
if hasattr(os, "register_at_fork"):  # otherwise SIGTERM would not end a process that a handler has forked
    os.register_at_fork(after_in_child=stop_signals.restore)
