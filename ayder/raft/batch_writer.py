"""Group commit: gives the log one batch after the other on a thread of its own, and maintains it when there is none.

Owns: the thread, the one batch in flight, when the next write begins, the pause on a full disk. Must not know: what is in a
batch, what follows from its being written.

Records that come while a batch is written are the next one, so no timer is needed. When a write has ended, first the answers
leave, then the sockets are read once more, and then the next write begins. So the clients that were answered are in it with their
next records, instead of falling into two groups that wait for each other's syncs (ADR 0003). A node alone gives them a moment for
that. The leader of a cluster waits for the copies of the block before, where they come soon: only then it can answer.

Invariants: one write is in flight; after any failure but a full disk there is no further one: the exception ends the node.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeVar

import trio

from ayder.model.entries import Placement
from ayder.raft.consensus import Ready
from ayder.raft.interfaces import DriverLog
from ayder.raft.poller import Poller
from ayder.raft.wakeups import MaintenanceTimer
from ayder.storage.capabilities import fills_ahead
from ayder.storage.interface import StorageFull
from ayder.storage.writer_thread import Job, LogWriter

__all__ = ["BatchSource", "BatchWriter"]

_Result = TypeVar("_Result")

_QUICK_S = 0.0005
"""A write that ends sooner than this is worth waiting for, instead of a pass of Trio's loop."""
_MOMENT_S = 0.0002
"""How long the event loop waits for the next records of clients that were answered."""


def _nothing() -> None:
    """What a log store does between two appends that has nothing to do."""


class BatchSource(Protocol):
    """Where batches come from, and who is told of them."""

    def next_batch(self) -> Ready | None:
        """The next batch that needs a write."""
        ...

    def append_call(self, batch: Ready) -> Callable[[], list[Placement]]:
        """The call that writes a batch, for the writer thread."""
        ...

    def batch_written(self, batch: Ready, placements: list[Placement]) -> None:
        """A batch is on disk: do what follows from it, and send the answers."""
        ...

    def missing_requests(self) -> int:
        """How many of the requests answered last have no successor yet, if each client sends one after the other."""
        ...

    def awaits_copies(self) -> bool:
        """Whether what was written last is about to be committed, and its clients to be answered."""
        ...

    def batch_refused(self, full: StorageFull) -> float:
        """The disk had no room for the batch. Returns for how many seconds no further write is to be tried."""
        ...


class BatchWriter:
    """Writes the batches of ``source`` to ``log`` between ``start`` and ``stop``."""

    def __init__(self, log: DriverLog, source: BatchSource, maintenance: MaintenanceTimer) -> None:
        self.poller = Poller()
        self.poller.iteration_ended = self._turn_ended
        self.may_wait = True
        """Whether the event loop has nothing better to do than to wait a moment: no task waits for a peer's data."""
        self.last_append_s = 0.0
        """How long the last write and sync took."""
        self._log = log
        self._source = source
        self._maintenance = maintenance
        self._writer: LogWriter | None = None
        self._is_busy = False
        """Whether the thread runs a call."""
        self._in_flight: Ready | None = None
        """The batch that is being written; ``None`` while the log is maintained."""
        self._began = 0.0
        self.has_answers_left = False
        """Whether clients were answered, and the sockets are read once more before the next write."""
        self._patient_until = 0.0
        """How long their next records are waited for; 0: no wait has begun."""
        self._rests_until = 0.0
        """No write is tried before this time of Trio's clock."""
        self._idle = trio.Event()
        """Not set while somebody waits until there is nothing to write."""
        self._idle.set()
        self._calls: deque[Callable[[], None]] = deque()
        """Calls that wait for their turn between two writes."""

    def start(self) -> None:
        """Start the thread. The poller has to run, too."""
        self._writer = LogWriter("ayder-log-writer", self._log.fill_ahead if fills_ahead(self._log) else _nothing)
        self.poller.watch(self._writer.descriptor, self._ended)

    async def stop(self) -> None:
        """End the thread after the write in flight: nobody may take that for undone, so call it shielded."""
        thread, self._writer = self._writer, None
        if thread is not None:
            await trio.to_thread.run_sync(thread.close)

    async def call(self, call: Callable[[], _Result]) -> _Result:
        """Make a call on the thread, between two writes; raises what it raises. Not cancellable once it has begun."""
        job, token = Job(call), trio.lowlevel.current_trio_token()

        def make() -> None:
            token.run_sync_soon(partial(job.finished, job.run()))

        self._calls.append(make)
        self.poller.end_iteration()
        return await job.wait(partial(self._withdraw, make))

    def _withdraw(self, call: Callable[[], None]) -> bool:
        """Keep a call from being made; ``False``: it has begun."""
        if call not in self._calls:
            return False
        self._calls.remove(call)
        return True

    async def wait_idle(self) -> None:
        """Return when everything that is there to be written is written. Until then no write waits for copies."""
        if self._idle.is_set():
            self._idle = trio.Event()
        self.poller.end_iteration()
        await self._idle.wait()

    def answers_left(self) -> None:
        """Clients were answered: look at the sockets once more before the next write."""
        self.has_answers_left = True
        self.poller.end_iteration()

    def _turn_ended(self) -> None:
        if self.has_answers_left and self._waits_for_clients():
            self.poller.end_iteration()
            return
        self.has_answers_left = False
        self.write_next()

    def _waits_for_clients(self) -> bool:
        """Whether to look at the sockets once more, and to give the clients a moment for that."""
        now = time.perf_counter()
        if not self._patient_until:
            self._patient_until = now + (_MOMENT_S if self.may_wait else 0.0)
        elif now >= self._patient_until or self._source.missing_requests() <= 0:
            self._patient_until = 0.0
            self.poller.wait_for_more(0.0)
            return False
        self.poller.wait_for_more(max(0.0, self._patient_until - now))
        return True

    def write_next(self) -> None:
        """Begin the next write, unless one is in flight, clients were just answered or soon will be, or there is nothing to
        write."""
        thread = self._writer
        if self._is_busy or self.has_answers_left or thread is None:
            return
        if self._idle.is_set() and self._source.awaits_copies():
            return
        if self._rests_until:
            if trio.current_time() < self._rests_until:
                return
            self._rests_until = 0.0
        if self._calls:
            self._begin(thread, self._calls.popleft(), None)
            return
        batch = self._source.next_batch()
        if batch is not None:
            self._maintenance.written(trio.current_time())
            self._begin(thread, self._source.append_call(batch), batch)
            return
        self._idle.set()
        if self._maintenance.take(trio.current_time()):
            self._begin(thread, self._log.idle, None)

    def _begin(self, thread: LogWriter, call: Callable[[], object], batch: Ready | None) -> None:
        self._is_busy, self._in_flight, self._began = True, batch, time.perf_counter()
        self.poller.wait_for_more(_QUICK_S if self.may_wait and self.last_append_s < _QUICK_S else 0.0)
        thread.begin(call)

    def _ended(self) -> None:
        """Callback of the poller: the thread is free again."""
        assert self._writer is not None
        self.poller.wait_for_more(0.0)
        try:
            placements = self._writer.result()
        except StorageFull as full:
            self._is_busy = False
            pause_s = self._source.batch_refused(full)
            self._rests_until = trio.current_time() + pause_s if pause_s else 0.0
        else:
            self._is_busy = False
            if self._in_flight is not None:
                self.last_append_s = time.perf_counter() - self._began
                self._source.batch_written(self._in_flight, placements)
        self.poller.end_iteration()
