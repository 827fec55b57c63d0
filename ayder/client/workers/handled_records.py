"""Decides which of the records that a consumer has handled may be committed. There is no I/O here.

A commit covers all earlier records, so a record needs the output of its own call and of all earlier ones. A call that has ended
is in one of these states:

* It *waits* while that output is on its way. The handler goes on meanwhile, so that several calls share a producer's request.
* Its records are *uncommitted* once the output is stored.
* It is *lost* if its own output is. No later call gets past it, so those are *void*, and their records are read again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Generic, NamedTuple, TypeAlias

from ayder.client.reading import R
from ayder.client.records import Record
from ayder.client.requests.buffered_sends import Sends
from ayder.client.workers.membership import TopicPartition

_WaitingCall: TypeAlias = tuple[Sequence[R] | None, Sends, dict[TopicPartition, R]]
"""A call's records and output, and the last record of each partition that was handled after it without any output."""


class LostCall(NamedTuple):
    records: Sequence[Record] | None
    """Empty for a call without records, such as one of ``on_rebalance``. ``None`` if the call has failed anyway."""
    error: Exception


class HandledRecords(Generic[R]):
    """The handled records of one turn. The loop adds them, and the supervisor commits them.

    The caller of ``add`` and ``add_call`` holds ``lock``.
    """

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self.lost: LostCall | None = None
        self._lock = lock
        self._waiting: deque[_WaitingCall[R]] = deque()
        self._uncommitted: dict[TopicPartition, R] = {}
        """The last record of each partition."""
        self._newest = self._uncommitted
        """Where a record without output goes."""

    def add(self, records: Iterable[R]) -> None:
        """Add records that have no output of their own."""
        for record in records:
            self._newest[record.topic, record.partition] = record

    def add_call(self, records: Sequence[R] | None, output: Sends) -> None:
        self._newest = {}
        self._waiting.append((records, output, self._newest))

    def unfinished(self) -> list[Sends]:
        """Return the output of the calls that wait or are lost. Any thread may ask, since this changes nothing."""
        return [output for _, output, _ in self._waiting.copy() if output.is_pending or output.losses]

    def settle(self) -> None:
        """Move on the calls that no longer wait."""
        with self._lock:
            self._settle()

    def _settle(self) -> None:
        waiting = self._waiting
        uncommitted = self._uncommitted
        while waiting and self.lost is None:
            records, output, followers = waiting[0]
            if output.is_pending:
                return
            if output.losses and (error := output.failure) is not None:
                self.lost = LostCall(records, error)
                return
            waiting.popleft()
            for record in records or ():
                uncommitted[record.topic, record.partition] = record
            uncommitted |= followers
        if not waiting:
            self._newest = uncommitted

    def is_waiting(self, until: Sends | None = None) -> bool:
        """Return whether a call still waits, of all or of those up to ``until``."""
        with self._lock:
            self._settle()
            return self.lost is None and any(until in (None, output) for _, output, _ in reversed(self._waiting))

    def uncommitted(self) -> dict[TopicPartition, R]:
        with self._lock:
            return self._uncommitted.copy()

    def note_committed(self, sent: dict[TopicPartition, R]) -> None:
        with self._lock:
            for place, record in sent.items():
                if self._uncommitted.get(place) is record:
                    del self._uncommitted[place]

    def is_committed_before(self, record: R) -> bool:
        """Return whether all the records that were handled so far in this one's partition are committed."""
        with self._lock:
            return not self._waiting and (record.topic, record.partition) not in self._uncommitted
