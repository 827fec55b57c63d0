"""Lets subscribers that filter by key sleep through the wake-ups that bring nothing for them.

With one key for each subscriber, a wake-up concerns only a few, and switching to the task of every other one would cost more than
all the sends together. A subscriber that has caught up therefore becomes a *waiter*. Whenever the frontier advances, only the
waiters for the keys of the new records are woken. Each learns the previous frontier, and continues from there.

A pacer advances the frontier only while some task waits in it. One waiter, the *watcher*, does that for all of them. When it
leaves, it appoints the next.

Invariant: no record between a waiter's position and the frontier has the waiter's key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Generic

import attrs
import trio

from ayder.http.fan_out.pacing import S


@attrs.define(eq=False)
class _Waiter(Generic[S]):
    woken: trio.Event = attrs.field(factory=trio.Event)
    """Set when the wait is over, or when this waiter becomes the watcher."""
    resume_at: S | None = None


class KeyWaiters(Generic[S]):
    """The waiters of one partition or topic. ``wait_for_frontier`` is its pacer's ``wait``."""

    def __init__(self, wait_for_frontier: Callable[[], Awaitable[None]]) -> None:
        self._wait_for_frontier = wait_for_frontier
        self._by_key: dict[bytes, set[_Waiter[S]]] = {}
        self._watcher: _Waiter[S] | None = None

    def __bool__(self) -> bool:
        return bool(self._by_key)

    async def wait(self, key: bytes) -> S:
        """Wait until ``wake`` is called for ``key``, and return the position to read from. The caller must be at the frontier."""
        waiter: _Waiter[S] = _Waiter()
        same_key = self._by_key.setdefault(key, set())
        same_key.add(waiter)
        try:
            if self._watcher is None:
                self._watcher = waiter
            else:
                await waiter.woken.wait()
            while waiter.resume_at is None:
                await self._wait_for_frontier()
            return waiter.resume_at
        finally:
            if waiter.resume_at is None:  # cancelled
                same_key.remove(waiter)
                if not same_key:
                    del self._by_key[key]
            if self._watcher is waiter:
                self._appoint_watcher()

    def _appoint_watcher(self) -> None:
        self._watcher = next((waiter for same_key in self._by_key.values() for waiter in same_key), None)
        if self._watcher is not None:
            self._watcher.woken.set()

    def wake(self, keys: Iterable[bytes] | None, resume_at: S) -> None:
        """End the waits for ``keys``, or all waits if it is ``None``."""
        for key in list(self._by_key) if keys is None else keys:
            for waiter in self._by_key.pop(key, ()):
                waiter.resume_at = resume_at
                waiter.woken.set()
