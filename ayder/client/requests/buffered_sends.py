"""Tracks the records that a handler has given to producers, so that its input is not finished before they are stored.

A producer finds the tracker through a context variable, so it may belong to any client. Tasks that the handler starts inherit
the variable, as do ``asyncio.to_thread`` and its equivalents. There are three kinds of tracker:

* ``Sends`` covers *loose* records, which are sent outside any handler's context, for a loop that commits by hand. Each thread
  or task has one, and so has the process. A failure is raised only once, so that the program can start again with a new producer.
* ``BufferedSends`` covers a consumer, which commits while its handler goes on. A producer that fails stays *failed* there until
  the program has seen its error and the handler has not raised it.
* ``JobSends`` covers one job, which *owns* the records. If a node rejects one of them, the producer drops that job's unsent
  records and goes on, and only that job fails.

A plain thread does not inherit the variable, so nothing says whether a loose record was sent on behalf of a handler, as through a
thread pool. It therefore counts for every handler of the process that is running when it is sent.

An async producer stores nothing while its event loop is stopped, as it is between the calls of a blocking handler that runs it.
Such a producer is not waited for. Waits poll, because the producer's events may belong to another thread or event loop.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from ayder.client.requests.plans import Backend, Pause, Plan

_FIRST_PAUSE_S = 0.0005
_MAX_PAUSE_S = 0.02
_PAUSE_GROWTH = 1.2


class Entry(Protocol):
    """A record in a producer's buffer."""

    is_done: bool


class Buffer(Protocol):
    """The unsent records of a producer."""

    failure: Exception | None
    loop_thread: int
    """With an async client, the thread of the event loop."""

    @property
    def is_suspended(self) -> bool:
        """Whether nothing in this process can send its records now."""

    @property
    def is_failure_seen(self) -> bool: ...

    def hurry(self) -> None:
        """Send the queued records without lingering."""


Sender: TypeAlias = tuple[Buffer, int]
"""A buffer, and a thread that adds to it. Two threads may queue their records in one order and report them in the other."""


class Output(Protocol):
    """The records that must be stored before a job is acknowledged. They may be in another process."""

    @property
    def is_pending(self) -> bool:
        """Whether any is still on its way."""

    @property
    def failure(self) -> Exception | None:
        """Once none is pending, why one is not stored, unless the handler has had that error."""

    def hurry(self) -> None:
        """Have them sent without lingering."""


@dataclass(slots=True)
class Rejection:
    """Why a producer has dropped some records."""

    error: Exception
    messages: list[Any] = field(default_factory=list)
    is_seen: bool = False


class Sends:
    """Any thread may call ``add``. Each method changes a collection in single atomic steps, so there is no lock."""

    def __init__(self) -> None:
        self.rejections: dict[Buffer, Rejection] = {}
        self._newest: dict[Sender, Entry] = {}
        """The newest record of each sender. A buffer stores its records in order."""

    def add(self, sender: Sender, entry: Entry) -> None:
        if sender not in self._newest:
            self._forget_finished()
        self._newest[sender] = entry

    def reject(self, buffer: Buffer, rejection: Rejection) -> None:
        self.rejections.setdefault(buffer, rejection)

    @property
    def is_pending(self) -> bool:
        return any(_is_on_its_way(buffer, entry) for (buffer, _), entry in self._newest.copy().items())

    @property
    def failure(self) -> Exception | None:
        for rejection in self.rejections.copy().values():
            if not rejection.is_seen:
                return rejection.error
        for (buffer, _), entry in self._newest.copy().items():
            if not entry.is_done and buffer.failure is not None and not self._has_seen_failure(buffer):
                return buffer.failure
        return None

    def hurry(self) -> None:
        for (buffer, _), entry in self._newest.copy().items():
            if _is_on_its_way(buffer, entry):
                buffer.hurry()

    def flush(self, backend: Backend) -> Plan[None]:
        """Wait until the records that were added so far are stored, and then raise any ``failure``."""
        newest = self._newest.copy()
        self.hurry()
        pauses = growing_pauses()
        for (buffer, _), entry in newest.items():
            while _is_on_its_way(buffer, entry) and not _blocks_its_loop(backend, buffer):
                yield next(pauses)
        if (failure := self.failure) is not None:
            self._note_raised(failure)
            raise failure.with_traceback(None)

    def _note_raised(self, failure: Exception) -> None:
        self.forget(failure)
        process_sends.forget(failure)

    def forget(self, failure: Exception) -> None:
        for buffer, thread in self._newest.copy():
            if buffer.failure is failure:
                self._newest.pop((buffer, thread), None)
        for buffer, rejection in self.rejections.copy().items():
            if rejection.error is failure:
                self.rejections.pop(buffer, None)

    def _has_seen_failure(self, buffer: Buffer) -> bool:
        return buffer.is_failure_seen

    def _forget_finished(self) -> None:
        """Keep a program that creates many producers from accumulating their buffers."""
        for sender, entry in self._newest.copy().items():
            if entry.is_done or self._has_seen_failure(sender[0]):
                removed = self._newest.pop(sender, entry)
                if removed is not entry:  # another thread has just added it
                    self._newest.setdefault(sender, removed)


class BufferedSends(Sends):
    """The sends of a consumer's handler."""

    def __init__(self) -> None:
        super().__init__()
        self.failed: set[Buffer] = set()
        self._added: dict[Sender, Entry] = {}
        """The newest record of each sender, since the last call of ``begin_flush``."""
        self._awaited: dict[Sender, Entry] = {}
        self._is_handling: Callable[[], bool] = lambda: False

    @property
    def is_open(self) -> bool:
        """Whether the handler is running."""
        return self._is_handling()

    @contextmanager
    def consuming(self, is_handling: Callable[[], bool]) -> Iterator[None]:
        """In this block, take the loose records that are sent while ``is_handling`` returns true."""
        self._is_handling = is_handling
        _handlers.add(self)
        try:
            yield
        finally:
            _handlers.discard(self)

    def add(self, sender: Sender, entry: Entry) -> None:
        super().add(sender, entry)
        self._added[sender] = entry

    def _note_raised(self, failure: Exception) -> None:
        """Keep the failure, because it may concern earlier records than the one whose handler has had it."""

    def begin_flush(self) -> None:
        """Have the records that were added so far sent at once. ``is_flushing`` ignores later ones."""
        while self._added:
            sender, entry = self._added.popitem()
            if not entry.is_done:
                self._awaited[sender] = entry
                sender[0].hurry()

    def is_flushing(self) -> bool:
        """Return whether any of those records is still on its way. Producers that could not store theirs join ``failed``."""
        for (buffer, thread), entry in self._awaited.copy().items():
            if entry.is_done:
                del self._awaited[buffer, thread]
            elif buffer.failure is not None:
                self.failed.add(buffer)
                del self._awaited[buffer, thread]
        return any(not buffer.is_suspended for buffer, _ in self._awaited)

    @property
    def has_failure(self) -> bool:
        """Whether a producer may have lost records that it was given since the last commit."""
        used = [buffer for buffer, _ in [*self._added.copy(), *self._awaited.copy()]]
        return any(buffer.failure is not None for buffer in [*used, *self.failed.copy()])

    def seen_failures(self) -> set[Buffer]:
        return {buffer for buffer in self.failed.copy() if buffer.is_failure_seen}


class JobSends(Sends):
    """The sends of one job. They also count for ``outer``, because a program may be in the blocks of several jobs."""

    def __init__(self, outer: Sends | None = None) -> None:
        super().__init__()
        self.outer = outer
        self.is_open = False
        """Whether the handler is running. The records of a task that outlives it are loose."""
        self.seen_failures: set[Buffer] = set()
        """The failed producers whose error this job's own handler has had. That another job has had it excuses nothing."""

    def open(self) -> None:
        """Note the start of the handler, which must run in the caller's context or a copy of it."""
        self.is_open = True
        _handlers.add(self)
        current_sends.set(self)

    def add(self, sender: Sender, entry: Entry) -> None:
        if self.is_open:
            super().add(sender, entry)
        if self.outer is not None:
            self.outer.add(sender, entry)

    def close(self) -> None:
        self.is_open = False
        _handlers.discard(self)

    def close_block(self, backend: Backend) -> None:
        """Note the end of a job's ``with`` block, whose caller is about to wait with ``backend``."""
        self.close()
        for buffer, thread in self._newest.copy():
            if buffer.failure is None and _blocks_its_loop(backend, buffer):
                self._newest.pop((buffer, thread), None)

    def reject(self, buffer: Buffer, rejection: Rejection) -> None:
        super().reject(buffer, rejection)
        if isinstance(self.outer, JobSends):
            self.outer.reject(buffer, rejection)

    @property
    def is_pending(self) -> bool:
        return bool(self._newest) and super().is_pending  # most jobs use no producer

    @property
    def failure(self) -> Exception | None:
        return super().failure if self._newest or self.rejections else None

    def _note_raised(self, failure: Exception) -> None:
        """Keep the failure, so that a handler cannot finish its job by catching the error of a commit or transaction."""

    def _has_seen_failure(self, buffer: Buffer) -> bool:
        return buffer in self.seen_failures


current_sends = ContextVar[Sends | None]("ayder.current_sends", default=None)
process_sends = Sends()
"""The loose records of all threads and tasks."""
_handlers: set[JobSends | BufferedSends] = set()
"""The trackers of the running jobs and consumers."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_handlers.clear)


def open_sends() -> Sends | None:
    """Return the caller's innermost tracker, other than those of jobs that have ended."""
    sends = current_sends.get()
    while isinstance(sends, JobSends) and not sends.is_open:
        sends = sends.outer
    return sends


def track_sends() -> Sends:
    """Like ``open_sends``, but give the calling thread or task a tracker if it has none."""
    sends = open_sends()
    if sends is None:
        sends = Sends()
        current_sends.set(sends)
    return sends


def is_in_handler(sends: Sends | None) -> bool:
    """Return whether a result of ``open_sends`` belongs to a handler."""
    return isinstance(sends, (JobSends, BufferedSends))


def trackers_of_new_record() -> tuple[Sends, ...]:
    """Return the trackers for which a record counts if the caller sends it now."""
    sends = track_sends()
    if is_in_handler(sends):
        return (sends,)
    if not _handlers:
        return sends, process_sends
    return sends, process_sends, *[handler for handler in _handlers.copy() if handler.is_open]


def take_loose_rejection(buffer: Buffer) -> Rejection | None:
    """Outside handlers, return and forget the rejection of the caller's own record, or else one that nobody has had."""
    sends = open_sends()
    if is_in_handler(sends):
        return None
    unreported = process_sends.rejections.pop(buffer, None)
    return unreported if sends is None else sends.rejections.pop(buffer, unreported)


def flush_current_sends(backend: Backend) -> Plan[None]:
    """Wait for the records of the caller's handler or, outside any, for all loose records."""
    if (sends := open_sends()) is not None:
        yield from sends.flush(backend)
    if not is_in_handler(sends):
        yield from process_sends.flush(backend)


def growing_pauses() -> Iterator[Pause]:
    """Yield the pauses of one wait. They grow, so that a short wait ends promptly and a long one is cheap."""
    seconds = _FIRST_PAUSE_S
    while True:
        yield Pause(seconds)
        seconds = min(seconds * _PAUSE_GROWTH, _MAX_PAUSE_S)


def _blocks_its_loop(backend: Backend, buffer: Buffer) -> bool:
    """Return whether waiting would stop the event loop in which an async producer sends."""
    return not backend.is_async and buffer.loop_thread == backend.thread_id()


def _is_on_its_way(buffer: Buffer, entry: Entry) -> bool:
    return not (entry.is_done or buffer.failure is not None or buffer.is_suspended)
