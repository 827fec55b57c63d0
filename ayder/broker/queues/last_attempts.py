"""Find and dead-letter records whose last attempt ended with a nack or an expired lease.

The reason that a worker gives in its nack is copied into the dead letter.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.entry_size import EntryTooLarge
from ayder.broker.queues.dead_letters import Letter, addressed, bury, letters
from ayder.broker.queues.handout import weight_of
from ayder.broker.queues.line import Line
from ayder.broker.queues.open_steps import Outcome
from ayder.broker.record_reader import Fetcher
from ayder.broker.state.ledger import Refused
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import Step, StepKind
from ayder.model.records import Record, partition_uid

__all__ = ["GivenBack", "LastLetters", "Range", "bury_exhausted", "by_attempts", "give_back", "last_letters", "taken"]

Range = tuple[int, int, int, int]
"""Consecutive records of one lease: partition, first offset, count, lease."""
_BATCH_RECORDS = 500
_BATCH_BYTES = 1 << 20
_HOLD_MS = 30_000
"""Duration of the lease that protects records while they are dead-lettered, after their last worker's lease has expired."""


@attrs.define(slots=True)
class GivenBack:
    """The result of a nack: how many records await redelivery, how many were dead-lettered, and which were rejected."""

    waiting: int = 0
    dead: int = 0
    refused: list[tuple[int, int, Refused]] = attrs.field(factory=list)
    """The rejected receipts, as (partition, lease, (offset, reason))."""


class _Awaited:
    """An ``OpWaiter`` whose outcomes a task can await."""

    def __init__(self) -> None:
        self._done = trio.Event()
        self._outcomes: Sequence[Outcome] = ()
        self._error: AyderError | None = None

    def taken(self, outcomes: Sequence[Outcome], _log_index: int) -> None:
        self._outcomes = outcomes
        self._done.set()

    def failed(self, error: AyderError) -> None:
        self._error = error
        self._done.set()

    async def outcomes(self) -> Sequence[Outcome]:
        await self._done.wait()
        if self._error is not None:
            raise self._error
        return self._outcomes


async def taken(line: Line, steps: Sequence[Step]) -> Sequence[Outcome]:
    """Submit operations and wait for their outcomes. Raises ``AyderError``."""
    awaited = _Awaited()
    line.steps.add(steps, awaited)
    return await awaited.outcomes()


def by_attempts(broker: Broker, queue: Queue, ranges: Sequence[Range]) -> Iterator[tuple[Range, bool]]:
    """Split ranges so that either all or none of the records in each are on their last attempt. Yields (range, is last)."""
    most = queue.settings.max_attempts
    buries = most > 0 and queue.settings.dead_letter in broker.state.catalogue.by_name
    for whole in ranges:
        partition, first, count, lease = whole
        ledger = queue.ledgers.get(partition_uid(queue.topic_id, partition))
        if not buries or ledger is None or not lease:
            yield whole, False  # the state machine reports any invalid receipts
            continue
        spent = [False] * count  # stays false for records that the lease no longer holds
        for number, start, end in ledger.pieces(first, count):
            chunk = ledger.chunks[number]
            for at in range(start, end):
                spent[chunk.offsets[at] - first] = chunk.leases[at] == lease and chunk.attempts[at] >= most
        begin = 0
        for at in range(1, count + 1):
            if at == count or spent[at] != spent[begin]:
                yield (partition, first + begin, at - begin, lease), spent[begin]
                begin = at


async def give_back(
    broker: Broker, fetcher: Fetcher, line: Line, ranges: Sequence[Range], delay_ms: int, reason: str
) -> GivenBack:
    """Dead-letter the records that are on their last attempt, and release the others for redelivery after ``delay_ms``."""
    found, again = GivenBack(), list[Range]()
    for one, was_last in list(by_attempts(broker, line.queue, ranges)):
        partition, first, count, lease = one
        buried = await _bury(broker, fetcher, line, one, reason) if was_last else 0
        found.dead += buried
        if buried < count:
            again.append((partition, first + buried, count - buried, lease))
    if again:
        steps = [Step(StepKind.NACK, partition, first, count, lease, delay_ms) for partition, first, count, lease in again]
        for (partition, _, count, lease), refused in zip(again, await taken(line, steps), strict=True):
            assert isinstance(refused, tuple), refused
            found.waiting += count - len(refused)
            found.refused += [(partition, lease, one) for one in refused]
    return found


async def _bury(broker: Broker, fetcher: Fetcher, line: Line, held: Range, reason: str, *, uncounted: int = 0) -> int:
    """Dead-letter a range in batches, and return how many records were moved. Stops early if the lease is lost.

    ``uncounted`` is the number of recorded attempts that were not deliveries to a worker.
    """
    partition, first, count, lease = held
    uid = line.topic.partitions[partition].uid
    at = first
    while at < first + count:
        most = min(_BATCH_RECORDS, first + count - at)
        page = await fetcher.fetch(line.topic.partitions[partition], at, most, _BATCH_BYTES)
        attempts = line.queue.ledgers[uid].attempts_of(at, page.count)
        if page.start_offset != at or len(attempts) != page.count:
            break
        found: list[tuple[Letter, int]] = [
            (letter, tried - uncounted) for letter, tried in zip(letters(page, lease), attempts, strict=True)
        ]
        moved = await bury(broker, line.queue, line.topic, found, reason)
        at += moved
        if moved < page.count:
            break
    return at - first


@attrs.define(slots=True)
class LastLetters:
    """A transactional nack, split into records to redeliver (``redeliver``) and records to dead-letter (``exhausted``)."""

    again: tuple[Range, ...] = ()
    last: tuple[Range, ...] = ()
    records: list[tuple[int, Record]] = attrs.field(factory=list)
    """The dead letter for each record in ``exhausted``, with the uid of its target partition."""


async def last_letters(
    broker: Broker, fetcher: Fetcher, queue: Queue, topic: Topic, ranges: Sequence[Range], reason: str, max_bytes: int
) -> LastLetters:
    """Split ranges by last attempt and build the dead letters, which the caller must append.

    Raises ``AyderError`` (payload_too_large or topic_not_found).
    """
    divided = list(by_attempts(broker, queue, ranges))
    found = LastLetters(tuple([one for one, spent in divided if not spent]), tuple([one for one, spent in divided if spent]))
    if broker.state.queues.refusals(queue.queue_id, found.last):
        # Either a lease was lost, or partition ordering requires these records to be redelivered.
        return LastLetters(tuple(ranges))
    target = broker.topic(queue.settings.dead_letter) if found.last else topic
    header_bytes = 0
    for partition, first, count, lease in found.last:
        at = first
        while at < first + count:
            page = await fetcher.fetch(topic.partitions[partition], at, min(_BATCH_RECORDS, first + count - at), _BATCH_BYTES)
            max_bytes -= weight_of(page)
            if max_bytes < 0:
                raise AyderError(
                    ErrorCode.PAYLOAD_TOO_LARGE, "the dead letters are too large for one transaction: nack fewer records"
                )
            attempts = queue.ledgers[topic.partitions[partition].uid].attempts_of(at, page.count)
            if page.start_offset != at or len(attempts) != page.count:
                return found  # the lease was lost, so the transaction will be rejected
            held = list(zip(letters(page, lease), attempts, strict=True))
            for number, record in await addressed(queue, topic, target, held, reason):
                found.records.append((target.partitions[number].uid, record))
                header_bytes += len(record.headers)
            if header_bytes > broker.proposals.max_entry_bytes:
                raise EntryTooLarge(header_bytes, broker.proposals.max_entry_bytes)
            await trio.lowlevel.checkpoint()
            at += page.count
    return found


async def bury_exhausted(broker: Broker, fetcher: Fetcher, line: Line) -> None:
    """Dead-letter the records in ``dispatcher.exhausted``. Raises ``AyderError``."""
    exhausted, line.exhausted = line.exhausted, []
    steps = [Step(StepKind.LEASE, partition, first, count, 0, _HOLD_MS) for partition, first, count in exhausted]
    try:
        leases = await taken(line, steps)
    except BaseException:
        line.distrust()
        raise
    for (partition, first, count), lease in zip(exhausted, leases, strict=True):
        if not lease:
            line.distrust()
            continue
        assert isinstance(lease, int), lease
        await _bury(broker, fetcher, line, (partition, first, count, lease), "", uncounted=1)
