"""Finds the groups and continuous queries that have yet to read a tombstone which an erasure is about to remove.

An erased record has no key, so such a reader never learns of the deletion, and a copy that it keeps elsewhere keeps the row.
A query with ``by_record_key`` and an output topic can turn any record into a tombstone, so for it any unread record counts.

The erasure waits for those readers that may have read the key, and is then refused. The others have no copy, and get a warning.

The search runs just before the erasure, while the readers go on. It notes the offsets of all groups and queries first, and only
then reads records. So if a query passes a tombstone on meanwhile, it is found in the query's input or in its output.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

import attrs
import trio

from ayder.broker.local_state.group_activity import now_ms
from ayder.broker.queues.dead_lettering.dead_letters import GROUP, TOPIC, is_redrive_queue, redrive_group
from ayder.broker.queues.restrictions.job_filter import passing_indexes
from ayder.broker.reading.bounded_search import BoundedSearch
from ayder.broker.reading.record_reader import Slice
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice
from ayder.http.access.query_scopes import may_see_query
from ayder.http.authentication.auth import DESCRIBE, Principal
from ayder.http.context import Context
from ayder.model.errors import AyderError
from ayder.model.matching import HeaderCondition
from ayder.model.records import TOMBSTONE_HEADER, topic_of
from ayder.model.redriven import redriven_indexes
from ayder.model.runs import HEADERS, decode_headers
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec, stored_inputs

logger = logging.getLogger("ayder.eraser")

_MAX_NAMED: Final = 100
_POLL_S: Final = 0.2
_IS_TOMBSTONE: Final = HeaderCondition(TOMBSTONE_HEADER.encode(), values=frozenset(), prefixes=(b"",))
_UNREAD: Final = "the key's tombstone has not been read by {}"
_UNCONVERTED: Final = "the key's last record has not been read by {}, which may have to write a tombstone"
_UNCHECKED: Final = (
    "an erased tombstone may not have been read by {}, whose backlog could not be searched to its end; "
    "check any copy that they keep outside ayder"
)


class Reader(NamedTuple):
    """A group or a continuous query, and the topic that it reads."""

    is_query: bool
    name: str
    topic: str
    makes_tombstones: bool = False
    """Whether it is a query that writes a tombstone to a topic for each record that gives no row."""

    def __str__(self) -> str:
        return f"query {self.name!r}" if self.is_query else f"group {self.name!r} of topic {self.topic!r}"


class Lagging(NamedTuple):
    unread: set[Reader]
    """The readers that have yet to read a tombstone, or a record that they could turn into one."""
    unchecked: set[Reader]
    """The other readers whose backlog could not be searched completely."""


class _Backlog(Protocol):
    """The records of one topic that a reader has yet to process."""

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
    """The backlog of a consumer group or a query."""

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
class _Unfinished:
    """The backlog of a queue."""

    reader: Reader
    _queue: Queue

    def start(self, partition: Partition) -> int:
        return _first_unfinished(self._queue, partition)

    def has(self, partition: Partition, record: Slice) -> bool:
        is_job = self._queue.filter is None or bool(passing_indexes(self._queue.filter, record))
        return is_job and _is_for(self.reader, record) and _is_unfinished(self._queue, partition, record)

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


async def find_lagging(context: Context, topic_ids: Collection[int], keys: set[bytes]) -> Lagging:
    """Return the readers of these topics that have yet to read a tombstone of one of the ``keys``."""
    lagging = Lagging(unread=set(), unchecked=set())
    if not keys:
        return lagging
    backlogs = await _backlogs_by_topic(context, set(topic_ids))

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

    search = BoundedSearch(context.fetcher)
    given_up = set[int]()
    for partition, within in await _ranges_to_search(context, backlogs):
        if partition.uid in given_up:
            continue
        is_searched = await search.visit(partition, within, keys, partial(note_tombstones, partition))
        if not is_searched:
            given_up.add(partition.uid)
            of_topic = backlogs[topic_of(partition.uid)]
            lagging.unchecked.update(backlog.reader for backlog in of_topic if backlog.start(partition) < within.stop)
    lagging.unchecked.difference_update(lagging.unread)
    return lagging


async def wait_for_readers(
    context: Context, topic_ids: Collection[int], keys: set[bytes], wait_s: float
) -> tuple[Lagging, set[Reader]]:
    """Wait for the readers that have read a key but not its tombstone. Return the last search, and those that are left.

    A running consumer is waited for in any case, because it may have read more than it has committed.
    """
    deadline = trio.current_time() + wait_s
    while True:
        lagging = await find_lagging(context, topic_ids, keys)
        holders = await _holders(context, topic_ids, keys, lagging.unread) if lagging.unread else set()
        must_wait = holders or any(_is_running(context, reader) for reader in lagging.unread)
        if not must_wait or trio.current_time() + _POLL_S >= deadline:
            return lagging, holders
        await trio.sleep(_POLL_S)


async def _holders(context: Context, topic_ids: Collection[int], keys: set[bytes], readers: set[Reader]) -> set[Reader]:
    """Return those of the ``readers`` that have read one of the keys, or a record that is gone or cannot be searched."""
    holders = set[Reader]()
    search = BoundedSearch(context.fetcher)
    for topic_id, of_topic in (await _backlogs_by_topic(context, set(topic_ids))).items():
        topic = context.broker.state.catalogue.by_id.get(topic_id)
        backlogs = [backlog for backlog in of_topic if backlog.reader in readers]
        for partition in () if topic is None or not backlogs else topic.partitions:
            stop = max(backlog.reached(partition) for backlog in backlogs)
            first = await _first_possible(search, partition, stop, keys)
            holders.update(backlog.reader for backlog in backlogs if backlog.reached(partition) > first)
    return holders


async def _first_possible(search: BoundedSearch, partition: Partition, stop: int, keys: set[bytes]) -> int:
    """Return the first offset that may have had one of the keys, or ``stop`` if none before it has."""
    found = [stop]

    def note(piece: Slice, indexes: list[int]) -> bool:
        found.append(piece.cached.base_offset + indexes[0])
        return True

    is_known = partition.log_start_offset == 0 and await search.visit(partition, range(stop), keys, note)
    return min(found) if is_known else 0


def _is_running(context: Context, reader: Reader) -> bool:
    topic = context.broker.state.catalogue.by_name.get(reader.topic)
    if reader.is_query or topic is None:
        return False
    activity = context.broker.group_activity
    has_members = activity.members.count_reading(reader.name, {topic.topic_id}, now_ms())
    return bool(has_members or activity.unshared.running(reader.name, topic.topic_id, now_ms()))


async def _backlogs_by_topic(context: Context, topic_ids: set[int]) -> dict[int, list[_Backlog]]:
    state = context.broker.state
    topics = state.catalogue.by_id
    backlogs = defaultdict[int, list[_Backlog]](list)
    time_slice = TimeSlice()

    committed, _ = state.groups.share()
    uncommitted = context.broker.group_activity.uncommitted
    for group in set(uncommitted).union(*map(state.groups.of_topic, topic_ids)):
        offsets = committed.get(group, {})
        for topic_id in topic_ids.intersection([*map(topic_of, offsets), *uncommitted.get(group, ())]):
            if topic_id in topics and state.queues.for_workers(topic_id, group) is None:
                backlogs[topic_id].append(_Unread(Reader(False, group, topics[topic_id].name), offsets))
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
            makes_tombstones = into.by_record_key and into.topic is not None
            reader = Reader(True, stream.name, topics[topic_id].name, makes_tombstones)
            backlogs[topic_id].append(_Unread(reader, last_read[topic_id]))
        await time_slice.next_if_over()

    for topic_id in topic_ids.intersection(topics):
        for queue in state.queues.of_topic.get(topic_id, ()):
            if is_redrive_queue(queue):
                continue
            reader = Reader(False, queue.group, topics[topic_id].name)
            if not queue.is_for_consumers:
                backlogs[topic_id].append(_Unfinished(reader, queue))
            if (dead := state.catalogue.by_name.get(queue.settings.dead_letter)) is not None:
                progress = state.queues.by_name.get((dead.topic_id, redrive_group(queue.group)))
                backlogs[dead.topic_id].append(_DeadLetters(reader, progress))
    return backlogs


async def _ranges_to_search(context: Context, backlogs: Mapping[int, Sequence[_Backlog]]) -> list[tuple[Partition, range]]:
    """Divide the unread records where each backlog starts. The newest come first, so that a long backlog hides no short one."""
    ranges = []
    time_slice = TimeSlice()
    for topic_id, of_topic in backlogs.items():
        topic = context.broker.state.catalogue.by_id.get(topic_id)
        for partition in () if topic is None else topic.partitions:
            stop = partition.next_offset
            starts = {max(backlog.start(partition), partition.log_start_offset) for backlog in of_topic}
            for start in sorted(starts, reverse=True):
                if start < stop:
                    ranges.append((partition, range(start, stop)))
                    stop = start
            await time_slice.next_if_over()
    return sorted(ranges, key=lambda found: found[0].next_offset - found[1].start)


def lagging_warnings(context: Context, principal: Principal, lagging: Lagging) -> Iterator[str]:
    """Yield the warnings for an erasure's response. They are logged too, because a retry could not find the tombstones again."""
    converting = {reader for reader in lagging.unread if reader.makes_tombstones}
    for text, readers in ((_UNREAD, lagging.unread - converting), (_UNCONVERTED, converting), (_UNCHECKED, lagging.unchecked)):
        if not readers:
            continue
        logger.warning("%s", text.format(_listed(readers)))
        visible = {reader for reader in readers if _may_see(context, principal, reader)}
        names = [_listed(visible)] if visible else []
        if visible != readers:
            names.append("groups or queries that are hidden from this token")
        yield text.format(", and ".join(names))


def _listed(readers: Collection[Reader]) -> str:
    names = ", ".join(map(str, sorted(readers)[:_MAX_NAMED]))
    return names if len(readers) <= _MAX_NAMED else f"{names} and {len(readers) - _MAX_NAMED:,} more"


def _may_see(context: Context, principal: Principal, reader: Reader) -> bool:
    if reader.is_query:
        return principal.allows("admin") or may_see_query(principal, context.broker.state.streams.by_name.get(reader.name))
    return principal.allows(DESCRIBE, reader.topic)
