"""Decides what a consumer that shares does with a record for which its handler has failed. There is no I/O here.

A partition has at most one failing record. From a failure until the consumer is past it, the partition's records are handled one
at a time, and it is in one of these states:

* ``SUSPECT``: no record is known to fail. A batch that fails uses no attempt, and this finds the record that is at fault.
* ``PAUSED``: the partition is left out of the reads until the backoff is over. It is then ``DUE``.
* ``DUE``: the failing record is read again, and the handler gets it.
* ``DEAD``: the record has had its last attempt, and goes to the dead-letter topic instead of the handler.
* ``DEAD_AND_PAUSED``: the dead letter could not be written. After a pause, the partition is ``DEAD`` again.

The attempts are counted in memory, so they start again when a partition moves to another member.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ayder.client.records import Record
from ayder.client.workers.failures import HandlerTimeout, describe_within_limit, is_caused_by_full_disk, is_permanent
from ayder.client.workers.membership import TopicPartition
from ayder.client.workers.retry_settings import RetrySettings

MAX_HANGS = 3
"""With unlimited attempts, a record that has outlasted the handler's timeout this often is dead."""


class State(enum.Enum):
    SUSPECT = enum.auto()
    PAUSED = enum.auto()
    DUE = enum.auto()
    DEAD = enum.auto()
    DEAD_AND_PAUSED = enum.auto()


_AFTER_PAUSE = {State.PAUSED: State.DUE, State.DEAD_AND_PAUSED: State.DEAD}


@dataclass(slots=True)
class FailingRecord:
    offset: int
    timestamp_ms: int
    """Tells it from the record at the same offset of a recreated topic."""
    attempts: int = 0
    is_counted: bool = True
    """Whether the latest attempt counts. If a full disk has made it fail, the next one has the same number."""
    hangs: int = 0
    reason: str = ""


@dataclass(slots=True)
class _Partition:
    alone_until: int = 0
    """The offset up to which the records are handled one at a time."""
    state: State = State.SUSPECT
    failing: FailingRecord | None = None
    """``None`` exactly while the state is ``SUSPECT``."""
    paused_until: float = 0.0

    def failing_as(self, record: Record) -> FailingRecord | None:
        """Return the failing record if it is ``record``."""
        failing = self.failing
        is_same = failing is not None and (failing.offset, failing.timestamp_ms) == (record.offset, record.timestamp_ms)
        return failing if is_same else None

    def forget_record(self) -> None:
        self.state = State.SUSPECT
        self.failing = None


class FailingRecords:
    """The partitions of one member in which its handler has failed."""

    def __init__(self, settings: RetrySettings) -> None:
        self.settings = settings
        self._partitions: dict[TopicPartition, _Partition] = {}
        self.paused: dict[TopicPartition, float] = {}
        """When each pause is over. This and ``due_at`` are derived from the states."""
        self.due_at = math.inf
        """The earliest of those times."""
        self._lost_s = 0.0
        """The time that failed calls have taken since partitions were last resumed."""
        self._made_up_at = -math.inf
        """When the other partitions will have had as much."""
        self._owned_since: Mapping[TopicPartition, int] = {}
        self._has_released = False

    @property
    def has_failures(self) -> bool:
        return bool(self._partitions)

    # -- assignments -------------------------------------------------------------------------------------------------
    def note_assignment(self, owned_since: Mapping[TopicPartition, int]) -> None:
        """Forget the partitions that have moved. Resume those that were lost and gained again, as after a seek."""
        if not owned_since:  # the same partitions usually return
            return
        self._partitions = {place: partition for place, partition in self._partitions.items() if place in owned_since}
        for place, partition in self._partitions.items():
            was_regained = owned_since[place] != self._owned_since.get(place) and not self._has_released
            if was_regained and partition.state is not State.SUSPECT:
                partition.state = State.DUE
        self._owned_since = owned_since
        self._has_released = False
        self._derive_pauses()

    def note_release(self) -> None:
        """Keep the pauses through the next loss of the partitions, which the member itself causes."""
        self._has_released = True

    # -- records -----------------------------------------------------------------------------------------------------
    def note_read(self, record: Record) -> bool:
        """Note the next record of a partition that is not paused, and return whether it must be handled on its own."""
        partition = self._partitions.get((record.topic, record.partition))
        if partition is None:
            return False
        if record.offset > partition.alone_until:
            del self._partitions[record.topic, record.partition]
            return False
        if partition.failing_as(record) is None:  # the failing one is finished, or gone
            partition.forget_record()
        return True

    def as_dead(self, record: Record) -> FailingRecord | None:
        """Return what is known of a record if it has had its last attempt."""
        partition = self._partitions.get((record.topic, record.partition))
        return partition.failing_as(record) if partition is not None and partition.state is State.DEAD else None

    def note_batch_failure(self, records: Sequence[Record]) -> None:
        for record in records:
            self._partition_of(record).alone_until = record.offset

    def note_failure(self, record: Record, error: Exception, began_at: float, now: float) -> FailingRecord:
        """Count an attempt. The partition is then either ``DEAD`` or ``PAUSED``."""
        partition = self._partition_of(record)
        partition.alone_until = max(record.offset, partition.alone_until)
        failing = partition.failing = partition.failing_as(record) or FailingRecord(record.offset, record.timestamp_ms)
        failing.attempts += failing.is_counted
        failing.is_counted = not is_caused_by_full_disk(error)
        failing.hangs += isinstance(error, HandlerTimeout)
        failing.reason = describe_within_limit(error)

        if self.settings.dead_letter is not None and (is_permanent(error) or self._is_last_attempt(failing)):
            partition.state = State.DEAD
        else:
            partition.state = State.PAUSED
            partition.paused_until = now + self.settings.delay_after(failing.attempts)
            self._lost_s += now - began_at
            self._made_up_at = now + self._lost_s
        self._derive_pauses()
        return failing

    def _partition_of(self, record: Record) -> _Partition:
        return self._partitions.setdefault((record.topic, record.partition), _Partition())

    def _is_last_attempt(self, failing: FailingRecord) -> bool:
        if self.settings.max_attempts == math.inf:
            return failing.hangs >= MAX_HANGS
        return failing.is_counted and failing.attempts >= self.settings.max_attempts

    def note_dead_letter(self, record: Record) -> None:
        self._partition_of(record).forget_record()

    def postpone_dead_letter(self, record: Record, until: float) -> None:
        partition = self._partition_of(record)
        partition.state = State.DEAD_AND_PAUSED
        partition.paused_until = until
        self._derive_pauses()

    # -- pauses ------------------------------------------------------------------------------------------------------
    def resume(self, now: float, *, is_idle: bool) -> bool:
        """End the pauses that are over, and return whether there were any.

        The other partitions first get as much time as the failed calls took, unless they have nothing to do. Slow failures
        with a short backoff would otherwise starve them.
        """
        if now < self.due_at or (now < self._made_up_at and not is_idle):
            return False
        for partition in self._partitions.values():
            if partition.state in _AFTER_PAUSE and partition.paused_until <= now:
                partition.state = _AFTER_PAUSE[partition.state]
        self._lost_s = 0.0
        self._derive_pauses()
        return True

    def _derive_pauses(self) -> None:
        self.paused = {place: one.paused_until for place, one in self._partitions.items() if one.state in _AFTER_PAUSE}
        self.due_at = min(self.paused.values(), default=math.inf)
