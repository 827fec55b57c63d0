"""Decides which of the records that a consumer has handled may be committed. There is no I/O here.

A commit covers all earlier records, so a record needs the output of its own call and of all earlier ones. A call that has ended
is in one of these states:

* It *waits* while that output is on its way. The handler goes on meanwhile, so that several calls share a producer's request.
* Its records are *uncommitted* once the output is stored.
* It is *lost* if its own output is. No later call gets past it, so those are *void*, and their records are read again.

A producer stores its records in order, so calls are not followed one by one. A *checkpoint* notes the calls that have ended and
the newest record of each producer. Once those records are stored or dropped, so are all of those calls'.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Generic, NamedTuple

from ayder.client.reading import R
from ayder.client.records import Record
from ayder.client.requests.buffered_sends import Sends
from ayder.client.workers.membership import TopicPartition


class LostCall(NamedTuple):
    records: Sequence[Record] | None
    """Empty for a call without records, such as one of ``on_rebalance``. ``None`` if the call has failed anyway."""
    error: Exception

    @property
    def is_retried(self) -> bool:
        """Whether a consumer with retries goes on. It has none for a call without records."""
        return self.records is None or bool(self.records)


class HandledRecords(Generic[R]):
    """The handled records of one turn. The loop adds them while it holds ``lock``, and the supervisor commits them."""

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self.output = Sends(earlier=self.with_losses)
        """That of the running call, or else of the next. A call that has sent nothing passes it on."""
        self.lost: LostCall | None = None
        self.ended = 0
        """The number of calls with output that have ended."""
        self._lock = lock
        self._outputs = deque[Sends]()
        """Those of the waiting calls. Pairing them with the records would cost an object for each call."""
        self._records = deque[Sequence[R] | None]()
        self._followers: dict[int, dict[TopicPartition, R]] = {}
        """By the value of ``ended``, the last record of each partition that was handled next, without any output."""
        self._checkpoint = (0, Sends())
        self._uncommitted: dict[TopicPartition, R] = {}
        """The last record of each partition."""

    @property
    def settled(self) -> int:
        """How many of the ``ended`` calls no longer wait."""
        with self._lock:
            return self.ended if self.lost is not None else self.ended - len(self._outputs)

    def end_call(self, records: Sequence[R] | None) -> None:
        """Note the end of the running call, with ``None`` if it has failed."""
        output = self.output
        if output.has_sent:
            self._outputs.append(output)
            self._records.append(records)
            self.ended += 1
            self.output = Sends(None, output)
        elif records:
            self.add(records)

    def add(self, records: Iterable[R]) -> None:
        """Add records that have no output of their own."""
        newest = self._followers.setdefault(self.ended, {}) if self._outputs else self._uncommitted
        for record in records:
            newest[record.topic, record.partition] = record

    def with_losses(self) -> list[Sends]:
        """Return the output of the ended calls that may be lost. Any thread may ask, since this changes nothing."""
        return [output for output in self._outputs.copy() if output.losses]

    def settle(self) -> None:
        """Move on the calls that no longer wait."""
        with self._lock:
            while self._outputs and self.lost is None:
                ended, newest = self._checkpoint
                if newest.is_pending or not self._settle_up_to(ended):
                    return
                self._checkpoint = self.ended, self.output.snapshot()

    def _settle_up_to(self, ended: int) -> bool:
        """Return ``False`` if a call is lost, or waits for another sender to answer for a record."""
        for number in range(self.ended - len(self._outputs) + 1, ended + 1):
            output = self._outputs[0]
            if output.losses:
                if output.awaits_answer:
                    return False
                if (error := output.failure) is not None:
                    self.lost = LostCall(self._records[0], error)
                    return False
            self._outputs.popleft()
            for record in self._records.popleft() or ():
                self._uncommitted[record.topic, record.partition] = record
            if number in self._followers:
                self._uncommitted |= self._followers.pop(number)
        return True

    def uncommitted(self) -> dict[TopicPartition, R]:
        with self._lock:
            return self._uncommitted.copy()

    def note_committed(self, sent: dict[TopicPartition, R]) -> None:
        with self._lock:
            self._uncommitted = {place: record for place, record in self._uncommitted.items() if record is not sent.get(place)}

    def is_committed_before(self, record: R) -> bool:
        """Return whether all the records that were handled so far in this one's partition are committed."""
        with self._lock:
            return not self._outputs and (record.topic, record.partition) not in self._uncommitted
