"""Poller of readable descriptors: one epoll or kqueue for client sockets, peer sockets and the thread that writes the log.

Owns: the registrations, what a turn is, how many turns pass before other tasks run. Must not know: what a callback does.

A task that waits for its own socket would cost each request a registration, a wait and a task switch: a fifth of what a small
request takes. Here a descriptor is registered once, and its callback is called when it is readable.

A turn calls the callbacks of all that is readable, then ``turn_ended`` if somebody asked for it. So all records that came in one
turn are written together, and whoever asks from outside a turn gets one of its own.

Invariants: every readable descriptor is served once before one is served again; after ``CALLBACKS_A_TURN`` callbacks other tasks
run.
"""

from __future__ import annotations

import select
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from ayder.runtime import platform

__all__ = ["CALLBACKS_A_TURN", "Poller"]

CALLBACKS_A_TURN: Final = 256
_TURNS_IN_A_ROW: Final = 8
_MOST_DESCRIPTORS: Final = 1024
"""``select`` takes no higher ones. epoll itself cannot wait for less than a millisecond."""


def _nothing() -> None:
    """The default of ``turn_ended``."""


class Poller:
    """Calls a callback for each readable descriptor while ``run`` is running. What a callback raises ends ``run``."""

    def __init__(self) -> None:
        self.turn_ended: Callable[[], None] = _nothing
        """Called at the end of a turn in which, or before which, ``end_turn`` was called."""
        self._poll_set = platform.open_poll_set()
        self._descriptors = (self._poll_set.fileno(),)
        self._patience_s = 0.0
        self._task_clients = 0
        """How many clients are read by tasks: those that use HTTP/2."""
        self._last_calls: list[Callable[[], None]] = []
        """Callbacks of this turn's end only."""
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._is_serving = False
        self._is_end_wanted = False
        self._end_requested = trio.lowlevel.ParkingLot()

    def wait_for_more(self, seconds: float) -> None:
        """After each turn from now on, wait so long for something readable before other tasks run; 0: no longer.

        Nothing is waited for while tasks read clients themselves: those would wait, too.
        """
        self._patience_s = seconds if self._descriptors[0] < _MOST_DESCRIPTORS and not self._task_clients else 0.0

    @contextmanager
    def task_reads(self) -> Iterator[None]:
        """A block in which a task reads and answers a client itself, so that other tasks have to run soon after each turn."""
        self._task_clients += 1
        self._patience_s = 0.0
        try:
            yield
        finally:
            self._task_clients -= 1

    def watch(self, descriptor: int, read: Callable[[], None]) -> None:
        """Register a descriptor: ``read`` is called whenever it is readable, at the end of a stream and on errors too."""
        if not self._poll_set.closed:
            self._poll_set.register(descriptor, platform.READABLE)
            self._callbacks[descriptor] = read

    def forget(self, descriptor: int) -> None:
        """Unregister a descriptor, before it is closed."""
        if not self._poll_set.closed:
            self._poll_set.unregister(descriptor)
            del self._callbacks[descriptor]

    def end_turn(self) -> None:
        """Have ``turn_ended`` called at the end of this turn, or of one that begins soon."""
        self._is_end_wanted = True
        if not self._is_serving:
            self._end_requested.unpark_all()

    def call_at_end(self, callback: Callable[[], None]) -> None:
        """Have a callback called once, at the end of this turn or of one that begins soon, before ``turn_ended``."""
        self._last_calls.append(callback)
        self.end_turn()

    async def run(self) -> None:
        """Serve until cancelled; no callback is called after that."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._serve_requested)
                while True:
                    await trio.lowlevel.wait_readable(self._poll_set.fileno())
                    self._serve()
        finally:
            self._poll_set.close()

    async def _serve_requested(self) -> None:
        while True:
            if self._is_end_wanted:
                await trio.lowlevel.checkpoint()
            else:
                await self._end_requested.park()
            self._serve()

    def _serve(self) -> None:
        """A turn, and more of them while one is wanted or expected within a moment: Trio's loop would take longer than that."""
        for _ in range(_TURNS_IN_A_ROW):
            self._turn()
            has_more = self._patience_s > 0 and bool(select.select(self._descriptors, (), (), self._patience_s)[0])
            if not has_more and not self._is_end_wanted:
                return
        if self._is_end_wanted:
            self._end_requested.unpark_all()

    def _turn(self) -> None:
        callbacks = self._callbacks
        readable = self._poll_set.poll(0, CALLBACKS_A_TURN)
        self._is_serving = True
        try:
            for descriptor, _ in readable:
                read = callbacks.get(descriptor)
                if read is not None:  # else an earlier callback of this turn closed it
                    read()
            if self._is_end_wanted:
                self._is_end_wanted = False
                last_calls, self._last_calls = self._last_calls, []
                for call in last_calls:
                    call()
                self.turn_ended()
        finally:
            self._is_serving = False
