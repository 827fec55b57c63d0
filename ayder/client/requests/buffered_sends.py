"""Tracks the records that a consumer's handler has given to producers, so that its input is not committed before they are stored.

A producer finds the consumer through a context variable, so it may belong to any client. Tasks that the handler starts inherit
the variable, as do ``asyncio.to_thread`` and its equivalents. A plain thread does not.

An async producer stores nothing while its event loop is stopped, as it is between the calls of a blocking handler that runs it.
Such a producer is not waited for.

A producer that fails stays *failed* here until the program has seen its error and the handler has not raised it.

A worker has a ``BufferedSends`` for each job, which *owns* the records that the running handler sends. If a node rejects one of
those, the producer drops the job's unsent records and goes on, and only that job fails.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol

from ayder.client.requests.plans import Pause, Plan

_POLL_S = 0.001


class Entry(Protocol):
    """A record in a producer's buffer."""

    is_done: bool


class Buffer(Protocol):
    """The unsent records of a producer."""

    failure: Exception | None

    @property
    def is_suspended(self) -> bool:
        """Whether its event loop is stopped."""

    @property
    def is_failure_seen(self) -> bool: ...

    def hurry(self) -> None:
        """Send the queued records without lingering."""


@dataclass(slots=True)
class Rejection:
    """Why a producer has dropped some of a job's records."""

    error: Exception
    messages: list[Any] = field(default_factory=list)
    is_seen: bool = False


class BufferedSends:
    """Any thread may call ``add``. Each method changes a collection in single atomic steps, so there is no lock."""

    def __init__(self, *, owns_records: bool = False) -> None:
        self.owns_records = owns_records
        """Whether a job's handler is running. A task that outlives it has no job that could fail."""
        self.rejections: dict[Buffer, Rejection] = {}
        self.failed: set[Buffer] = set()
        self._added: dict[Buffer, Entry] = {}
        """The newest record in each buffer, since the last call of ``begin_flush``."""
        self._awaited: dict[Buffer, Entry] = {}
        self._moves = 0
        """Rises when ``begin_flush`` starts and ends. While it is odd, a record may be in neither of those."""

    def add(self, buffer: Buffer, entry: Entry) -> None:
        self._added[buffer] = entry

    def begin_flush(self) -> None:
        """Have the records that were added so far sent at once. ``is_flushing`` ignores later ones."""
        self._moves += 1
        try:
            while self._added:
                buffer, entry = self._added.popitem()
                if not entry.is_done:
                    self._awaited[buffer] = entry
                    buffer.hurry()
        finally:
            self._moves += 1

    def flush(self) -> Plan[None]:
        """Wait until the records that were added so far are stored. Raises a failure that the program has not seen."""
        while True:
            moves = self._moves
            newest = self._awaited.copy() | self._added.copy()
            if moves % 2 == 0 and moves == self._moves:
                break
            yield Pause(_POLL_S)
        for buffer, entry in newest.items():
            buffer.hurry()
            while not (entry.is_done or buffer.failure or buffer.is_suspended):
                yield Pause(_POLL_S)
        for buffer in [*self.failed.copy(), *[buffer for buffer, entry in newest.items() if not entry.is_done]]:
            if buffer.failure is not None and not buffer.is_failure_seen:
                raise buffer.failure
        for rejection in self.rejections.copy().values():
            if not rejection.is_seen:
                raise rejection.error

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


current_sends = ContextVar[BufferedSends | None]("ayder.current_sends", default=None)


def flush_current_sends() -> Plan[None]:
    """In a handler, wait for the records that it has given to producers."""
    if (sends := current_sends.get()) is not None:
        yield from sends.flush()
