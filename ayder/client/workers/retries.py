"""Decides what a consumer that shares does with a record for which its handler has failed. There is no I/O here.

A partition has at most one failing record, which is in one of three states:

* *paused*: the partition is left out of the reads until the backoff is over.
* *due*: the record is read again, and the handler gets it on its own.
* *dead*: it has had its last attempt, and goes to the dead-letter topic instead of the handler.

A batch that fails uses no attempt. Its records come again one at a time, which finds the one that is at fault.

The attempts are counted in memory, so they start again when a partition moves to another member.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from ayder.client.records import Record, seconds_of
from ayder.client.workers.failures import HandlerTimeout, describe_within_limit, is_permanent
from ayder.client.workers.membership import TopicPartition

MAX_HANGS = 3
"""With unlimited attempts, a record that has outlasted the handler's timeout this often is dead."""
_DEFAULT_ATTEMPTS = 5
DEFAULT_BACKOFF_S = (1.0, 10.0, 60.0)
_MIN_BACKOFF_S = 0.05
"""Each retry costs a commit and a read."""


@dataclass(frozen=True, slots=True)
class RetrySettings:
    """These have the names, defaults and meanings of a queue's settings."""

    dead_letter: str | None
    max_attempts: float
    backoff: Sequence[float]

    @staticmethod
    def of(dead_letter: str | None, max_attempts: float | None, backoff: Sequence[float] | None) -> RetrySettings | None:
        """Check the arguments of ``consume``. Return ``None`` if it has none of them, and so raises a handler's exception."""
        if dead_letter is None and max_attempts is None and backoff is None:
            return None
        if not isinstance(dead_letter, str | None):
            raise TypeError(f"dead_letter must be the name of a topic, not {type(dead_letter).__name__}")
        return RetrySettings(dead_letter or None, _attempts_of(max_attempts, dead_letter), _delays_of(backoff))

    def delay_after(self, attempts: int) -> float:
        delay = self.backoff[min(attempts, len(self.backoff)) - 1] if self.backoff else 0.0
        return max(delay, _MIN_BACKOFF_S)


def _attempts_of(max_attempts: float | None, dead_letter: str | None) -> float:
    if max_attempts is None:
        return _DEFAULT_ATTEMPTS if dead_letter else math.inf
    if max_attempts == math.inf:
        return math.inf
    if not hasattr(max_attempts, "__index__"):
        raise TypeError(f"max_attempts must be an int or math.inf, not {max_attempts!r}")
    if max_attempts < 1:
        raise ValueError("max_attempts must be at least 1; use math.inf for no limit")
    if not dead_letter:
        raise ValueError("max_attempts requires dead_letter, the topic that receives a record after its last attempt")
    return operator.index(max_attempts)


def _delays_of(backoff: Sequence[float] | None) -> Sequence[float]:
    if backoff is None:
        return DEFAULT_BACKOFF_S
    if isinstance(backoff, int | float | str | timedelta):
        raise TypeError(f"backoff must be a list of delays, such as [1, 10, 60], not {type(backoff).__name__}")
    delays = [seconds_of("each backoff", delay) for delay in backoff]
    if not all(0 <= delay < math.inf for delay in delays):
        raise ValueError("each backoff must be a finite number of seconds, and not negative")
    return delays


@dataclass(slots=True)
class Failure:
    """The failing record of a partition."""

    offset: int
    timestamp_ms: int
    """Tells it from the record at the same offset of a recreated topic."""
    attempts: int = 0
    hangs: int = 0
    reason: str = ""
    is_dead: bool = False

    def is_of(self, record: Record) -> bool:
        return (self.offset, self.timestamp_ms) == (record.offset, record.timestamp_ms)


class Retries:
    def __init__(self, settings: RetrySettings) -> None:
        self.settings = settings
        self.paused: dict[TopicPartition, float] = {}
        """When each pause is over."""
        self.due_at = math.inf
        """The earliest of those times."""
        self._failures: dict[TopicPartition, Failure] = {}
        self._alone_until: dict[TopicPartition, int] = {}
        """The offset up to which each partition's records are handled one at a time."""
        self._lost_s = 0.0
        """The time that failed calls have taken since partitions were last resumed."""
        self._made_up_at = -math.inf
        """When the other partitions will have had as much."""
        self._owned_since: Mapping[TopicPartition, int] = {}
        self._has_released = False

    @property
    def has_failures(self) -> bool:
        return bool(self._alone_until)

    # -- assignments -------------------------------------------------------------------------------------------------
    def note_assignment(self, owned_since: Mapping[TopicPartition, int]) -> None:
        """Forget the partitions that have moved. Resume those that were lost and gained again, as after a seek."""
        if not owned_since:  # the same partitions usually return
            return
        for place in list(self._alone_until):
            if place not in owned_since:
                self._forget(place)
            elif owned_since[place] != self._owned_since.get(place) and not self._has_released:
                self._give_another_chance(place)
        self._owned_since = owned_since
        self._has_released = False
        self._update_due_at()

    def note_release(self) -> None:
        """Keep the pauses through the next loss of the partitions, which the member itself causes."""
        self._has_released = True

    def _forget(self, place: TopicPartition) -> None:
        self.paused.pop(place, None)
        self._failures.pop(place, None)
        self._alone_until.pop(place, None)

    def _give_another_chance(self, place: TopicPartition) -> None:
        self.paused.pop(place, None)
        if place in self._failures:
            self._failures[place].is_dead = False

    # -- records -----------------------------------------------------------------------------------------------------
    def note_read(self, record: Record) -> bool:
        """Note the next record of a partition that is not paused, and return whether it must be handled on its own."""
        place = record.topic, record.partition
        if place not in self._alone_until:
            return False
        if place in self._failures and not self._failures[place].is_of(record):  # that one is finished, or gone
            del self._failures[place]
        if record.offset > self._alone_until[place]:
            self._forget(place)
            return False
        return True

    def dead_failure(self, record: Record) -> Failure | None:
        failure = self._failures.get((record.topic, record.partition))
        return failure if failure is not None and failure.is_dead and failure.is_of(record) else None

    def note_batch_failure(self, records: Sequence[Record]) -> None:
        for record in records:
            self._alone_until[record.topic, record.partition] = record.offset

    def note_failure(self, record: Record, error: Exception, began_at: float, now: float) -> Failure:
        """Count an attempt. The record is then either dead or paused."""
        place = record.topic, record.partition
        failure = self._failures.get(place)
        if failure is None or not failure.is_of(record):
            failure = self._failures[place] = Failure(record.offset, record.timestamp_ms)
        self._alone_until[place] = max(record.offset, self._alone_until.get(place, 0))

        failure.attempts += 1
        failure.hangs += isinstance(error, HandlerTimeout)
        failure.reason = describe_within_limit(error)
        failure.is_dead = self.settings.dead_letter is not None and (is_permanent(error) or self._is_last_attempt(failure))
        if not failure.is_dead:
            self._lost_s += now - began_at
            self._made_up_at = now + self._lost_s
            self.pause(record, now + self.settings.delay_after(failure.attempts))
        return failure

    def _is_last_attempt(self, failure: Failure) -> bool:
        if self.settings.max_attempts == math.inf:
            return failure.hangs >= MAX_HANGS
        return failure.attempts >= self.settings.max_attempts

    def note_dead_letter(self, record: Record) -> None:
        del self._failures[record.topic, record.partition]

    # -- pauses ------------------------------------------------------------------------------------------------------
    def pause(self, record: Record, until: float) -> None:
        self.paused[record.topic, record.partition] = until
        self._update_due_at()

    def resume(self, now: float, *, is_idle: bool) -> bool:
        """End the pauses that are over, and return whether there were any.

        The other partitions first get as much time as the failed calls took, unless they have nothing to do. Slow failures
        with a short backoff would otherwise starve them.
        """
        if now < self.due_at or (now < self._made_up_at and not is_idle):
            return False
        self.paused = {place: until for place, until in self.paused.items() if until > now}
        self._lost_s = 0.0
        self._update_due_at()
        return True

    def _update_due_at(self) -> None:
        self.due_at = min(self.paused.values(), default=math.inf)
