"""The view of the replicated log that the KV store needs. ``Broker`` implements it.

The broker contains the KV store, so this package cannot import it. These protocols describe the attributes that the package
uses instead. For example, ``log.submit(...)`` writes a command, and ``log.state.kv`` shows its effect once it is applied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ayder.config.settings import Config
from ayder.kv.state_machine import KvStateMachine
from ayder.model.commands import ResultWaiter
from ayder.model.errors import AyderError
from ayder.storage.interface import LogStore


class _State(Protocol):
    """The state that results from the log entries applied so far."""

    @property
    def kv(self) -> KvStateMachine: ...

    @property
    def level(self) -> int:
        """The cluster's feature level."""

    @property
    def log_time_ms(self) -> int:
        """The timestamp of the last applied log entry."""


class _Driver(Protocol):
    """The part of the node that runs Raft."""

    @property
    def ready(self) -> bool:
        """Whether this node is the leader and has applied all previously committed entries."""

    @property
    def refuse_until_ns(self) -> int:
        """The time until which the log rejects new data because the disk is full, or 0."""


class Log(Protocol):
    """A replicated log that accepts commands, together with the state that results from applying them."""

    @property
    def config(self) -> Config: ...

    @property
    def clock_ns(self) -> Callable[[], int]:
        """The monotonic clock on which deadlines are measured."""

    @property
    def state(self) -> _State: ...

    @property
    def driver(self) -> _Driver: ...

    @property
    def store(self) -> LogStore:
        """The storage of the log's entries. The KV store is ``state.kv``."""

    def not_ready(self) -> AyderError:
        """Return the error for a read that must be retried later or on another node."""

    def disk_full_error(self) -> AyderError:
        """Return the error for a write that does not fit on this node's disk. It says what to delete."""

    def submit(self, tag: int, body: bytes, waiter: ResultWaiter | None, /) -> None:
        """Append a command of type ``tag``, and report its result to ``waiter``. After ``AyderError``, nothing was appended."""
