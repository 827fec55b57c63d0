"""Waits for the groups and continuous queries that have yet to read a tombstone which an erasure is about to remove.

An erased record has no key, so such a reader would never learn of the deletion, and a copy that it keeps would keep the row.
A query with ``by_record_key`` and an output topic can turn any record into a tombstone, so for it any unread record counts.

A reader that has not finished the tombstone is in one of these states:

* *Given*: a worker holds the tombstone's lease, or a running consumer has been sent it. The erasure does not wait, because that
  handler may be its caller.
* *Holding*: it has read an earlier record of the key, or one that is gone or cannot be searched. The erasure waits, and is
  refused if the reader still holds the key when the time is up.
* *Running*: a consumer that is not known to hold the key. The erasure waits, because another node may have sent it the key, but
  then goes ahead.
* Any other reader has no copy, and the erasure does not wait.

The search runs while the readers go on. It notes the offsets of all groups and queries first, and only then reads records. So if
a query passes a tombstone on meanwhile, it is found in the query's input or in its output.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.local_state.group_activity import GroupActivity
from ayder.broker.queues.dead_lettering.dead_letters import GROUP, TOPIC, is_redrive_queue, redrive_group
from ayder.broker.queues.restrictions.job_filter import passing_indexes
from ayder.broker.reading.bounded_search import BoundedSearch
from ayder.broker.reading.record_reader import Fetcher, Slice
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice
from ayder.model.errors import AyderError
from ayder.model.matching import HeaderCondition
from ayder.model.records import TOMBSTONE_HEADER, topic_of
from ayder.model.redriven import redriven_indexes
from ayder.model.runs import HEADERS, decode_headers
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec, stored_inputs

_POLL_S: Final = 0.2
_IS_TOMBSTONE: Final = HeaderCondition(TOMBSTONE_HEADER.encode(), values=frozenset(), prefixes=(b"",))


class Reader(NamedTuple):
    """A group or a continuous query, and the topic that it reads."""

    is_query: bool
    name: str
    topic: str
    makes_tombstones: bool = False
    """Whether it is a query that writes a tombstone to a topic for each record that gives no row."""

    def __str__(self) -> str:
        return f"query {self.name!r}" if self.is_query else f"group {self.name!r} of topic {self.topic!r}"


@attrs.frozen
class Lagging:
    """The result of a search."""

    unread: set[Reader] = attrs.Factory(set)
    """The readers that have not been given a tombstone, or a record that they could turn into one."""
    holding: set[Reader] = attrs.Factory(set)
    """Those of ``unread`` that may have a copy of the key."""
    unchecked: set[Reader] = attrs.Factory(set)
    """The other readers whose backlog could not be searched completely."""


class _Backlog(Protocol):
    """The records of one topic that a reader has yet to be given."""

    @property
    def reader(self) -> Reader: ...

    def start(self, partition: Partition) -> int:
        """Return an offset before which the backlog has no record."""

    def has(self, partition: Partition, record: Slice) -> bool:
        """Return whether the backlog has the only record of a slice."""

    def reached(self, partition: Partition) -> int:
        """Return the first offset that the reader is not known to have received."""


@attrs.frozen
class _Unread:
    """The backlog of a query."""

    reader: Reader
    _last_read: Mapping[int, int]
    """Offsets by partition uid."""

    def start(self, partition: Partition) -> int:
        return self._last_read.get(partition.uid, -1) + 1

    def has(self, partition: Partition, record: Slice) -> bool:
        return _offset(record) >= self.start(partition) and _is_for(self.reader, record)

    def reached(self, partition: Partition) -> int:
        return self.start(partition)


@attrs.frozen
class _Uncommitted(_Unread):
    """The backlog of a consumer group, whose consumers may have been sent more than they have committed."""

    _activity: GroupActivity

    def has(self, partition: Partition, record: Slice) -> bool:
        is_sent = _offset(record) < self._activity.sent_to_running(self.reader.name, partition.uid)
        return not is_sent and super().has(partition, record)

    def reached(self, partition: Partition) -> int:
        return max(self.start(partition), self._activity.sent_to_running(self.reader.name, partition.uid))


@attrs.frozen
class _Unfinished:
    """The backlog of a queue."""

    reader: Reader
    _queue: Queue
    _log_time_ms: int

    def start(self, partition: Partition) -> int:
        return _first_unfinished(self._queue, partition)

    def has(self, partition: Partition, record: Slice) -> bool:
        is_job = self._queue.filter is None or bool(passing_indexes(self._queue.filter, record))
        if not is_job or self._is_leased(partition, record):
            return False
        return _is_for(self.reader, record) and _is_unfinished(self._queue, partition, record)

    def _is_leased(self, partition: Partition, record: Slice) -> bool:
        records = self._queue.in_flight.get(partition.uid)
        job = None if records is None else records.state_of(_offset(record))
        return job is not None and job.lease != 0 and job.until_ms > self._log_time_ms

    def reached(self, partition: Partition) -> int:
        records = self._queue.in_flight.get(partition.uid)
        return 0 if records is None else records.frontier


@attrs.frozen
class _DeadLetters:
    """The dead letters of a queue that a redrive would still deliver."""

    reader: Reader
    _progress: Queue | None
    """The queue that tracks which were redriven or discarded. The first redrive creates it."""

    def start(self, partition: Partition) -> int:
        return _first_unfinished(self._progress, partition)

    def has(self, partition: Partition, record: Slice) -> bool:
        headers = dict(decode_headers(_headers(record)))
        is_own = (headers.get(TOPIC), headers.get(GROUP)) == (self.reader.topic.encode(), self.reader.name.encode())
        return is_own and _is_unfinished(self._progress, partition, record)

    def reached(self, partition: Partition) -> int:
        return partition.next_offset  # a record was delivered before it became a dead letter


def _offset(record: Slice) -> int:
    return record.cached.base_offset + record.first


def _headers(record: Slice) -> bytes:
    run = record.cached.run
    return run.headers(record.first, record.last)[0] if run.flags & HEADERS else b""


def _is_for(reader: Reader, record: Slice) -> bool:
    """Return whether a reader gets a record at all. It does not if that was redriven for another group."""
    return not redriven_indexes(record.cached.run, record.first, record.last, "" if reader.is_query else reader.name)


def _first_unfinished(queue: Queue | None, partition: Partition) -> int:
    records = None if queue is None else queue.in_flight.get(partition.uid)
    return 0 if records is None else records.floor


def _is_unfinished(queue: Queue | None, partition: Partition, record: Slice) -> bool:
    records = None if queue is None else queue.in_flight.get(partition.uid)
    return records is None or bool(records.unfinished_among([_offset(record)]))


async def wait_for_readers(
    broker: Broker, fetcher: Fetcher, topic_ids: Collection[int], keys: set[bytes], wait_s: float
) -> Lagging:
    """Wait for the *holding* and *running* readers of these topics, for at most ``wait_s``. Return the last search."""
    if not keys:
        return Lagging()
    deadline = trio.current_time() + wait_s
    while True:
        backlogs = await _backlogs_by_topic(broker, set(topic_ids))
        lagging = await _find_unread(broker, fetcher, backlogs, keys)
        lagging.holding.update(await _find_holding(broker, fetcher, backlogs, keys, lagging.unread))
        must_wait = lagging.holding or any(_is_running(broker, reader) for reader in lagging.unread)
        if not must_wait or trio.current_time() + _POLL_S >= deadline:
            return lagging
        await trio.sleep(_POLL_S)


async def _find_unread(broker: Broker, fetcher: Fetcher, backlogs: Mapping[int, Sequence[_Backlog]], keys: set[bytes]) -> Lagging:
    """Return the readers whose backlog has a tombstone of one of the ``keys``."""
    lagging = Lagging()

    def note_tombstones(partition: Partition, piece: Slice, indexes: list[int]) -> bool:
        records = [Slice(piece.cached, index, index + 1) for index in indexes]
        of_topic = backlogs[topic_of(partition.uid)]
        for backlog in of_topic:
            if backlog.reader.makes_tombstones and any(backlog.has(partition, record) for record in records):
                lagging.unread.add(backlog.reader)

        waiting = [backlog for backlog in of_topic if backlog.reader not in lagging.unread]
        for record in records:
            if _IS_TOMBSTONE.matches(_headers(record)):
                lagging.unread.update(backlog.reader for backlog in waiting if backlog.has(partition, record))
                waiting = [backlog for backlog in waiting if backlog.reader not in lagging.unread]
        return not waiting

    search = BoundedSearch(fetcher)
    given_up = set[int]()
    for partition, within in await _ranges_to_search(broker, backlogs):
        if partition.uid in given_up:
            continue
        is_searched = await search.visit(partition, within, keys, partial(note_tombstones, partition))
        if not is_searched:
            given_up.add(partition.uid)
            of_topic = backlogs[topic_of(partition.uid)]
            lagging.unchecked.update(backlog.reader for backlog in of_topic if backlog.start(partition) < within.stop)
    lagging.unchecked.difference_update(lagging.unread)
    return lagging


async def _find_holding(
    broker: Broker, fetcher: Fetcher, backlogs: Mapping[int, Sequence[_Backlog]], keys: set[bytes], readers: set[Reader]
) -> set[Reader]:
    """Return those of the ``readers`` that have read one of the keys, or a record that is gone or cannot be searched."""
    holding = set[Reader]()
    search = BoundedSearch(fetcher)
    for topic_id, of_topic in backlogs.items():
        topic = broker.state.catalogue.by_id.get(topic_id)
        candidates = [backlog for backlog in of_topic if backlog.reader in readers]
        if topic is None or not candidates:
            continue
        for partition in topic.partitions:
            reached = [(backlog.reached(partition), backlog.reader) for backlog in candidates]
            first = await _first_possible(search, partition, max(offset for offset, _ in reached), keys)
            holding.update(reader for offset, reader in reached if offset > first)
    return holding


async def _first_possible(search: BoundedSearch, partition: Partition, stop: int, keys: set[bytes]) -> int:
    """Return the first offset that may have had one of the keys, or ``stop`` if none before it has."""
    found = [stop]

    def note(piece: Slice, indexes: list[int]) -> bool:
        found.append(piece.cached.base_offset + indexes[0])
        return True

    is_known = partition.log_start_offset == 0 and await search.visit(partition, range(stop), keys, note)
    return min(found) if is_known else 0


def _is_running(broker: Broker, reader: Reader) -> bool:
    topic = broker.state.catalogue.by_name.get(reader.topic)
    return not reader.is_query and topic is not None and broker.group_activity.has_consumers(reader.name, topic.topic_id)


async def _backlogs_by_topic(broker: Broker, topic_ids: set[int]) -> dict[int, list[_Backlog]]:
    state = broker.state
    topics = state.catalogue.by_id
    backlogs = defaultdict[int, list[_Backlog]](list)
    time_slice = TimeSlice()

    committed, _ = state.groups.share()
    uncommitted = broker.group_activity.uncommitted
    for group in set(uncommitted).union(*map(state.groups.of_topic, topic_ids)):
        offsets = committed.get(group, {})
        for topic_id in topic_ids.intersection([*map(topic_of, offsets), *uncommitted.get(group, ())]):
            if topic_id in topics and state.queues.for_workers(topic_id, group) is None:
                backlogs[topic_id].append(
                    _Uncommitted(Reader(False, group, topics[topic_id].name), offsets, broker.group_activity)
                )
        await time_slice.next_if_over()

    for stream in list(state.streams.by_name.values()):
        last_read = defaultdict[int, dict[int, int]](dict)
        with suppress(AyderError, SpecRefused):  # its topic was deleted, so it will read nothing more
            for source in stored_inputs(state, stream):
                uid = source.partition.uid
                offsets = last_read[topic_of(uid)]
                offsets[uid] = min(source.next_offset - 1, offsets.get(uid, source.next_offset))  # a join may read it twice
        for topic_id in topic_ids.intersection(last_read):
            into = decode_spec(stream.spec).into
            if into.topic is not None:  # the erasure itself removes the key from a table
                reader = Reader(True, stream.name, topics[topic_id].name, makes_tombstones=into.by_record_key)
                backlogs[topic_id].append(_Unread(reader, last_read[topic_id]))
        await time_slice.next_if_over()

    for topic_id in topic_ids.intersection(topics):
        for queue in state.queues.of_topic.get(topic_id, ()):
            if is_redrive_queue(queue):
                continue
            reader = Reader(False, queue.group, topics[topic_id].name)
            if not queue.is_for_consumers:
                backlogs[topic_id].append(_Unfinished(reader, queue, broker.now_ms()))
            if (dead := state.catalogue.by_name.get(queue.settings.dead_letter)) is not None:
                progress = state.queues.by_name.get((dead.topic_id, redrive_group(queue.group)))
                backlogs[dead.topic_id].append(_DeadLetters(reader, progress))
    return backlogs


async def _ranges_to_search(broker: Broker, backlogs: Mapping[int, Sequence[_Backlog]]) -> list[tuple[Partition, range]]:
    """Divide the unread records where each backlog starts. The newest come first, so that a long backlog hides no short one."""
    ranges = []
    time_slice = TimeSlice()
    for topic_id, of_topic in backlogs.items():
        topic = broker.state.catalogue.by_id.get(topic_id)
        for partition in () if topic is None else topic.partitions:
            stop = partition.next_offset
            starts = {max(backlog.start(partition), partition.log_start_offset) for backlog in of_topic}
            for start in sorted(starts, reverse=True):
                if start < stop:
                    ranges.append((partition, range(start, stop)))
                    stop = start
            await time_slice.next_if_over()
    return sorted(ranges, key=lambda found: found[0].next_offset - found[1].start)
