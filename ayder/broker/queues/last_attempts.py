"""Records that were tried for the last time: given back by their worker, or left by one that never answered.

Owns: which records these are, and that their worker's reason reaches the dead letter. Must not know: HTTP, what a dead letter
looks like (``dead_letters.py``).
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
"""Records whose worker never answered are held so long while they become dead letters."""


@attrs.define(slots=True)
class GivenBack:
    """What became of records that a worker gave back."""

    waiting: int = 0
    dead: int = 0
    refused: list[tuple[int, int, Refused]] = attrs.field(factory=list)
    """Each with the partition and the lease of its receipt."""


class _Awaited:
    """Waits for the outcome of steps. Implements ``Taker``."""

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
    """Submit steps and wait for their outcomes. Raises ``AyderError``."""
    awaited = _Awaited()
    line.steps.add(steps, awaited)
    return await awaited.outcomes()


def by_attempts(broker: Broker, queue: Queue, ranges: Sequence[Range]) -> Iterator[tuple[Range, bool]]:
    """The ranges, divided where it changes whether their records were tried for the last time."""
    most = queue.settings.max_attempts
    buries = most > 0 and queue.settings.dead_letter in broker.state.catalogue.by_name
    for whole in ranges:
        partition, first, count, lease = whole
        ledger = queue.ledgers.get(partition_uid(queue.topic_id, partition))
        if not buries or ledger is None or not lease:
            yield whole, False  # the state machine says of each what is wrong
            continue
        spent = [False] * count  # also for records that the lease no longer holds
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
    """See ``QueueDesk.give_back``."""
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
    """Make dead letters of a range, some at a time; returns how many there are when its lease is lost.

    ``uncounted``: attempts that nobody made.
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
    """Records that a transaction gives back, divided by whether they were tried for the last time."""

    again: tuple[Range, ...] = ()
    last: tuple[Range, ...] = ()
    records: list[tuple[int, Record]] = attrs.field(factory=list)
    """A dead letter of each of ``last``, with the uid of its partition."""


async def last_letters(
    broker: Broker, fetcher: Fetcher, queue: Queue, topic: Topic, ranges: Sequence[Range], reason: str, max_bytes: int
) -> LastLetters:
    """Write dead letters, and leave it to the caller to append them.

    Raises ``AyderError``: payload_too_large, topic_not_found.
    """
    divided = list(by_attempts(broker, queue, ranges))
    found = LastLetters(tuple([one for one, spent in divided if not spent]), tuple([one for one, spent in divided if spent]))
    if broker.state.queues.refusals(queue.queue_id, found.last):
        return LastLetters(tuple(ranges))  # lost; or they come again, because the order is that of the partition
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
                return found  # the lease is lost, and the transaction refused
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
    """Make dead letters of the records that ``line`` set aside. Raises ``AyderError``."""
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
