"""Detect queues that are full, stuck or misconfigured.

``QueueMonitor`` examines a fixed number of queues at a time and remembers the results, so that the cost of ``/ready`` and of the
metrics does not depend on the number of queues. Only the first and last row group of each partition are examined.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

import trio

from ayder.broker.queues.dead_lettering.dead_letters import can_dead_letter, can_hold_dead_letters, is_redrive_queue
from ayder.broker.queues.restrictions import limits
from ayder.broker.queues.statistics.stats import QueueStats
from ayder.broker.state.in_flight import RowGroup
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.broker.time_slices import TimeSlice
from ayder.config.settings import TopicsConfig
from ayder.model.failures import DoubtfulFailure
from ayder.model.records import partition_of
from ayder.raft.driver import Driver
from ayder.supervision import Supervisor

FULL: Final = "full"
STUCK: Final = "stuck"
MISCONFIGURED: Final = "misconfigured"
KINDS: Final = (FULL, STUCK, MISCONFIGURED)
"""The problems that ``/ready`` and the metrics count. The next two may be intended, so only the queue's status has them."""
PAUSED: Final = "paused"
RETAINING: Final = "retaining"
NO_SPACE: Final = "waiting_for_space"
"""Also only in the queue's status, because ``/ready`` and the metrics report the full disk itself."""

_STUCK_ATTEMPTS: Final = 10
"""Deliveries after which a record with no attempt limit counts as stuck. They take 7 minutes with the default backoff."""
_FORGOTTEN_MS: Final = 3_600_000
"""How long a due record must have waited before a pause counts as a problem."""
_INTERVAL_S: Final = 5.0
_QUEUES_PER_INTERVAL: Final = 2_000
_PARTITIONS_PER_REQUEST: Final = 64
"""Number of partitions that a ``/ready`` request examines itself, so that with few queues it reports a change at once."""


class Problem(NamedTuple):
    """A problem of one queue. The field names are also JSON fields."""

    kind: str
    message: str
    doubtful_failure: DoubtfulFailure | None = None


def _full(queue: Queue, max_in_flight: int) -> Iterator[Problem]:
    leased = sum(records.leased for records in queue.in_flight.values())
    waiting = sum(records.size for records in queue.in_flight.values()) - leased
    if leased >= max_in_flight:
        yield Problem(FULL, f"{leased} records are in flight, the limit (topics.max_in_flight); no new ones are delivered")
    if waiting >= limits.MAX_WAITING:
        yield Problem(FULL, f"{waiting} records are delayed, the limit; new records may not be delivered until some are finished")


def _stuck(queue: Queue) -> Iterator[Problem]:
    for uid, records in queue.in_flight.items():
        if records.row_groups and (attempts := max(records.row_groups[0].attempts)) >= _STUCK_ATTEMPTS:
            offset = records.row_groups[0].offsets[records.row_groups[0].attempts.index(attempts)]
            yield Problem(
                STUCK,
                f"the record at offset {offset} of partition {partition_of(uid)} has been delivered {attempts} times and will be "
                "retried indefinitely; fix the worker, or set a dead-letter topic",
            )
            return


def _not_moved(queue: Queue, catalogue: TopicCatalogue) -> Iterator[Problem]:
    dead = catalogue.by_name.get(queue.settings.dead_letter)
    if dead is None or (max_bytes := catalogue.smallest_max_bytes(dead)) == math.inf:
        return
    for uid, records in queue.in_flight.items():
        for rows in records.row_groups[:1]:
            for offset, attempts, lease in zip(rows.offsets, rows.attempts, rows.leases, strict=True):
                if attempts >= queue.settings.max_attempts and not lease:
                    yield Problem(
                        STUCK,
                        f"the record at offset {offset} of partition {partition_of(uid)} has no attempts left, and {dead.name!r} "
                        f"takes no dead letter over {max_bytes} bytes; raise that topic's max_bytes, or cancel the job",
                    )
                    return


def _misconfigured(
    queue: Queue, topic: Topic, catalogue: TopicCatalogue, settings: TopicsConfig, now_ms: int
) -> Iterator[Problem]:
    name = queue.settings.dead_letter
    if name and not can_hold_dead_letters(name, catalogue, settings):
        effect = "a failing record stops its partition" if queue.is_for_consumers else "max_attempts has no effect"
        yield Problem(
            MISCONFIGURED,
            f"{effect}, because the dead-letter topic {name!r} is a rocket topic, or was deleted and cannot be created "
            "automatically; create it as a sealed topic",
        )
    for uid, records in queue.in_flight.items():
        if not records.row_groups:
            continue
        ttl_ms = catalogue.job_ttl_ms(topic, partition_of(uid))
        if ttl_ms and any(_is_delayed_beyond(rows, now_ms + ttl_ms) for rows in (records.row_groups[0], records.row_groups[-1])):
            yield Problem(
                MISCONFIGURED,
                f"retention ({ttl_ms} ms) will delete records of partition {partition_of(uid)} before their delay expires; "
                "raise the topic's ttl_ms, or set keep_unfinished",
            )
            return


def _overdue(queue: Queue, topic: Topic, catalogue: TopicCatalogue, stats: QueueStats) -> Iterator[Problem]:
    if queue.is_paused and stats.lag_ms >= _FORGOTTEN_MS:
        yield Problem(PAUSED, f"a due record has waited for {stats.lag_ms // 60_000} minutes; resume or purge the queue")
    if topic.keep_unfinished and stats.oldest_ms:
        limits = (
            catalogue.effective_retention(topic, number).ttl_ms
            for number, partition in enumerate(topic.partitions)
            if queue.in_flight[partition.uid].floor < partition.next_offset
        )
        if stats.oldest_ms > (ttl_ms := min(filter(None, limits), default=stats.oldest_ms)):
            yield Problem(
                RETAINING,
                f"an unfinished record is older than the topic's retention ({ttl_ms} ms), so keep_unfinished holds back the "
                "deletion of that record and of all later ones in its partition",
            )


def _is_delayed_beyond(rows: RowGroup, time_ms: int) -> bool:
    return max(rows.until) > time_ms and any(
        until_ms > time_ms and not lease for until_ms, lease in zip(rows.until, rows.leases, strict=True)
    )


class QueueMonitor:
    """Examines all queues in rotation, and counts those that have problems. It runs on every node."""

    def __init__(self, settings: TopicsConfig, state: StateMachine, driver: Driver, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._settings = settings
        self._state = state
        self._driver = driver
        self._affected: dict[str, set[int]] = {kind: set() for kind in KINDS}
        """The ids of the queues that have each kind of problem."""
        self._pending: list[int] = []
        """The ids of the queues that the current rotation has not reached."""

    async def run(self) -> None:
        while True:
            await trio.sleep(_INTERVAL_S)
            time_slice = TimeSlice()
            for _ in range(min(_QUEUES_PER_INTERVAL, self._rotation_length())):
                self._examine_next()
                await time_slice.next_if_over()

    def problems(self, queue: Queue, stats: QueueStats | None = None) -> list[Problem]:
        """Return a queue's problems. Those that depend on the ages of its records need ``stats``."""
        catalogue = self._state.catalogue
        problems = list[Problem]()
        topic = catalogue.by_id.get(queue.topic_id)
        if topic is None or is_redrive_queue(queue):
            return problems
        has_records = any(records.size for records in queue.in_flight.values())  # most queues have none
        if has_records:
            problems += _full(queue, self._settings.max_in_flight)
            problems += _not_moved(queue, catalogue) if can_dead_letter(queue, catalogue, self._settings) else _stuck(queue)
        if has_records or queue.settings.dead_letter:
            problems += _misconfigured(queue, topic, catalogue, self._settings, self._driver.clock_ms())
        if stats is not None and queue.queue_id in self._state.queues.by_id:
            problems += _overdue(queue, topic, catalogue, stats)
        return problems

    def count(self, kind: str) -> int:
        """Return the number of queues that had this kind of problem when they were last examined."""
        return len(self._affected[kind])

    def warnings(self) -> list[str]:
        """Examine a few more queues, and return the warnings for ``/ready``. That endpoint is public, so they name no queue."""
        partitions = 0
        for _ in range(self._rotation_length()):
            partitions += self._examine_next()
            if partitions >= _PARTITIONS_PER_REQUEST:
                break
        return [
            f"{count} work queue{' is' if count == 1 else 's are'} {kind}; run `ayder queue ls --problems`"
            for kind in KINDS
            if (count := self.count(kind))
        ]

    def _rotation_length(self) -> int:
        """Return enough calls of ``_examine_next`` to visit every queue, including deleted ones still listed with a problem."""
        return len(self._pending) + len(self._state.queues.by_id) + sum(map(len, self._affected.values()))

    def _examine_next(self) -> int:
        """Examine the next queue, and return its number of partitions as a measure of the work done."""
        queues = self._state.queues.by_id
        if not self._pending:
            self._pending = list(set(queues).union(*self._affected.values()))
        if not self._pending:
            return 1
        queue_id = self._pending.pop()
        queue = queues.get(queue_id)
        kinds = set[str]()
        subject = f"queue {queue_id}"
        if queue is not None and self._supervisor.is_due("queue_monitor", subject):
            with self._supervisor.contain("queue_monitor", subject):
                kinds = {problem.kind for problem in self.problems(queue)}
        if queue is not None and queue.is_paused:
            kinds -= {FULL, STUCK}  # its operator has stopped it on purpose
        for kind, affected in self._affected.items():
            if kind in kinds:
                affected.add(queue_id)
            else:
                affected.discard(queue_id)
        return 1 if queue is None else len(queue.in_flight)
