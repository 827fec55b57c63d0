"""Tracks the records that a handler has given to producers, so that its input is not finished before they are stored.

A producer finds the tracker through a context variable, so it may belong to any client. Tasks that the handler starts inherit
the variable, as do ``asyncio.to_thread`` and its equivalents. A plain thread does not. There are three kinds of tracker:

* ``Sends`` covers a thread or task outside any handler, for a loop that commits by hand. A failure is raised only once,
  so that the program can start again with a new producer.
* ``BufferedSends`` covers a consumer, which commits while its handler goes on. A producer that fails stays *failed* there until
  the program has seen its error and the handler has not raised it.
* ``JobSends`` covers one job, which *owns* the records. If a node rejects one of them, the producer drops that job's unsent
  records and goes on, and only that job fails.

An async producer stores nothing while its event loop is stopped, as it is between the calls of a blocking handler that runs it.
Such a producer is not waited for. Waits poll, because the producer's events may belong to another thread or event loop.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol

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
    """Why a producer has dropped some of a job's records."""

    error: Exception
    messages: list[Any] = field(default_factory=list)
    is_seen: bool = False


class Sends:
    """Any thread may call ``add``. Each method changes a collection in single atomic steps, so there is no lock."""

    def __init__(self) -> None:
        self._newest: dict[Buffer, Entry] = {}
        """The newest record in each buffer. A buffer stores its records in order."""

    def add(self, buffer: Buffer, entry: Entry) -> None:
        if buffer not in self._newest:
            self._forget_finished()
        self._newest[buffer] = entry

    @property
    def is_pending(self) -> bool:
        return any(_is_on_its_way(buffer, entry) for buffer, entry in self._newest.copy().items())

    @property
    def failure(self) -> Exception | None:
        for buffer, entry in self._newest.copy().items():
            if not entry.is_done and buffer.failure is not None and not self._has_seen_failure(buffer):
                return buffer.failure
        return None

    def hurry(self) -> None:
        for buffer, entry in self._newest.copy().items():
            if _is_on_its_way(buffer, entry):
                buffer.hurry()

    def flush(self, backend: Backend) -> Plan[None]:
        """Wait until the records that were added so far are stored, and then raise any ``failure``."""
        newest = self._newest.copy()
        self.hurry()
        pauses = growing_pauses()
        for buffer, entry in newest.items():
            while _is_on_its_way(buffer, entry) and not _blocks_its_loop(backend, buffer):
                yield next(pauses)
        if (failure := self.failure) is not None:
            self._note_raised(failure)
            raise failure.with_traceback(None)

    def _note_raised(self, failure: Exception) -> None:
        for buffer in self._newest.copy():
            if buffer.failure is failure:
                self._newest.pop(buffer, None)

    def _has_seen_failure(self, buffer: Buffer) -> bool:
        return buffer.is_failure_seen

    def _forget_finished(self) -> None:
        """Keep a program that creates many producers from accumulating their buffers."""
        for buffer, entry in self._newest.copy().items():
            if entry.is_done or self._has_seen_failure(buffer):
                removed = self._newest.pop(buffer, entry)
                if removed is not entry:  # another thread has just added it
                    self._newest.setdefault(buffer, removed)


class BufferedSends(Sends):
    """The sends of a consumer's handler."""

    def __init__(self) -> None:
        super().__init__()
        self.failed: set[Buffer] = set()
        self._added: dict[Buffer, Entry] = {}
        """The newest record in each buffer, since the last call of ``begin_flush``."""
        self._awaited: dict[Buffer, Entry] = {}

    def add(self, buffer: Buffer, entry: Entry) -> None:
        super().add(buffer, entry)
        self._added[buffer] = entry

    def _note_raised(self, failure: Exception) -> None:
        """Keep the failure, because it may concern earlier records than the one whose handler has had it."""

    def begin_flush(self) -> None:
        """Have the records that were added so far sent at once. ``is_flushing`` ignores later ones."""
        while self._added:
            buffer, entry = self._added.popitem()
            if not entry.is_done:
                self._awaited[buffer] = entry
                buffer.hurry()

    def is_flushing(self) -> bool:
        """Return whether any of those records is still on its way. Producers that could not store theirs join ``failed``."""
        for buffer, entry in self._awaited.copy().items():
            if entry.is_done:
                del self._awaited[buffer]
            elif buffer.failure is not None:
                self.failed.add(buffer)
                del self._awaited[buffer]
        return any(not buffer.is_suspended for buffer in self._awaited)

    @property
    def has_failure(self) -> bool:
        """Whether a producer may have lost records that it was given since the last commit."""
        return any(buffer.failure is not None for buffer in [*self._added.copy(), *self._awaited.copy(), *self.failed.copy()])

    def seen_failures(self) -> set[Buffer]:
        return {buffer for buffer in self.failed.copy() if buffer.is_failure_seen}


class JobSends(Sends):
    """The sends of one job. They also count for ``outer``, because a program may be in the blocks of several jobs."""

    def __init__(self, outer: Sends | None = None) -> None:
        super().__init__()
        self.outer = outer
        self.is_open = True
        """Whether the handler is running. A task that outlives it has no job that could fail."""
        self.rejections: dict[Buffer, Rejection] = {}
        self.seen_failures: set[Buffer] = set()
        """The failed producers whose error this job's own handler has had. That another job has had it excuses nothing."""

    def add(self, buffer: Buffer, entry: Entry) -> None:
        if self.is_open:
            super().add(buffer, entry)
        if self.outer is not None:
            self.outer.add(buffer, entry)

    def close(self, backend: Backend) -> None:
        """Note the end of a job's ``with`` block, whose caller is about to wait with ``backend``."""
        self.is_open = False
        for buffer in self._newest.copy():
            if buffer.failure is None and _blocks_its_loop(backend, buffer):
                self._newest.pop(buffer, None)

    def reject(self, buffer: Buffer, rejection: Rejection) -> None:
        self.rejections.setdefault(buffer, rejection)
        if isinstance(self.outer, JobSends):
            self.outer.reject(buffer, rejection)

    @property
    def is_pending(self) -> bool:
        return bool(self._newest) and super().is_pending  # most jobs use no producer

    @property
    def failure(self) -> Exception | None:
        if not (self._newest or self.rejections):
            return None
        for rejection in self.rejections.copy().values():
            if not rejection.is_seen:
                return rejection.error
        return super().failure

    def _note_raised(self, failure: Exception) -> None:
        """Keep the failure, so that a handler cannot finish its job by catching the error of a commit or transaction."""

    def _has_seen_failure(self, buffer: Buffer) -> bool:
        return buffer in self.seen_failures


current_sends = ContextVar[Sends | None]("ayder.current_sends", default=None)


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


def flush_current_sends(backend: Backend) -> Plan[None]:
    """Wait for the records that the caller has given to producers."""
    if (sends := open_sends()) is not None:
        yield from sends.flush(backend)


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
