"""The reader of a group's member, which merges the partitions of its assignment by timestamp.

The node divides a page among the partitions, whatever their timestamps. The reader therefore buffers each partition, and asks
only for those whose buffer is empty. A partition is *open* while the node may have more of its records. The merge stops when an
open partition's buffer runs out, because its next record may be the oldest.

A request line has space to leave out about 200 partitions. With more, the node also sends records for full buffers. Once those
pages exceed a limit, the reader returns all that it has, so its memory is bounded and its order is approximate.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import accumulate, groupby, takewhile
from operator import attrgetter
from typing import Generic
from urllib.parse import quote, urlencode

from ayder.client.errors import Conflict, Invalid
from ayder.client.reading import MAX_BUFFERED_BYTES, MIN_PAGE_BYTES, Options, Origin, R, commit_shared_start
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.several_topics import SeveralTopicsReader
from ayder.client.workers.membership import NOTHING, Assignment, AssignmentRefused, TopicPartition

_MAX_QUERY_LENGTH = 4000
"""The longest query string that leaves space for the rest of a request line, of which a node of 0.15.0 accepts 4,096 bytes."""
_PARTS_OF_PAGE = 8
"""A node divides a page among at most this many partitions."""
_MAX_SURPLUS_BYTES = 4 * MAX_BUFFERED_BYTES
_RECORD_OVERHEAD_BYTES = 400


class MergeBuffers(Generic[R]):
    """The records that have been fetched and not returned, by partition."""

    def __init__(self, partitions: Iterable[TopicPartition]) -> None:
        self.open = set(partitions)
        self.buffers: dict[TopicPartition, deque[R]] = {}
        """None of them is empty."""
        self.surplus_bytes = 0
        """Roughly the memory of the pages with unwanted records, since the buffers were last empty."""

    @property
    def needs_fetch(self) -> bool:
        return not (self._is_overfull or (self.buffers and self.open <= self.buffers.keys()))

    @property
    def _is_overfull(self) -> bool:
        return self.surplus_bytes >= _MAX_SURPLUS_BYTES

    def add(self, records: Iterable[R]) -> set[TopicPartition]:
        """Buffer records, and return their partitions."""
        added = set()
        for partition, run in groupby(records, attrgetter("topic", "partition")):
            self.buffers.setdefault(partition, deque()).extend(run)
            added.add(partition)
        return added

    def drop(self, partition: TopicPartition) -> None:
        self.open.discard(partition)
        self.buffers.pop(partition, None)

    def take(self) -> list[R]:
        """Return records in timestamp order, until an open partition's run out. Each partition's stay in offset order."""
        heads = [(buffer[0].timestamp_ms, partition, buffer) for partition, buffer in self.buffers.items()]
        heapq.heapify(heads)
        merged: list[R] = []
        while len(heads) > 1:
            _, partition, buffer = heads[0]
            merged.append(buffer.popleft())
            if buffer:
                heapq.heapreplace(heads, (buffer[0].timestamp_ms, partition, buffer))
                continue
            heapq.heappop(heads)
            del self.buffers[partition]
            if partition in self.open and not self._is_overfull:
                return merged
        for _, partition, _ in heads:
            merged += self.buffers.pop(partition)
        self.surplus_bytes = 0
        return merged


class MemberReader(SeveralTopicsReader[R]):
    def __init__(self, policy: RetryPolicy, topics: str, factory: Callable[..., R], options: Options) -> None:
        super().__init__(policy, topics, factory, options)
        self._policy = policy
        self._has_committed_start = False
        self._assignment = NOTHING
        self._paused: dict[TopicPartition, None] = {}
        self._merge = MergeBuffers[R](())
        self._left_out: Collection[TopicPartition] = ()
        """The partitions that the last request has named in ``paused``."""

    def assign(self, assignment: Assignment, origin: Origin) -> None:
        """Start again at the group's committed offsets, and read only these partitions."""
        self._assignment = assignment
        self._origin = origin
        self._cursor = ""
        self._has_backlog = True
        self._paused = {}
        self._merge = MergeBuffers(assignment.partitions)
        self.restart_idle_timeout()

    def leave_out(self, partitions: Iterable[TopicPartition]) -> None:
        """Ask the node to leave these out until the next ``assign``. It may not, so the caller must still drop their records."""
        self._paused = dict.fromkeys(partitions)
        for partition in self._paused:
            self._merge.drop(partition)

    def restart_idle_timeout(self) -> None:
        self._following.received()

    def commit_start(self) -> Plan[None]:
        """Commit the start of a new group. Only the first call that finishes does anything."""
        if not self._has_committed_start:
            yield from commit_shared_start(self._following, self._policy, self._topics, self._options)
            self._has_committed_start = True

    def next_page(self) -> Plan[Sequence[R] | None]:
        merge = self._merge
        if not self._has_backlog and self._following.is_over:
            return None
        while merge.needs_fetch:
            yield from self._fill(merge)
            if not (merge.open or merge.buffers):
                break
        records = merge.take()
        self._has_backlog = bool(merge.open or merge.buffers)
        if records:
            self._following.received()
        return records

    def _fill(self, merge: MergeBuffers[R]) -> Plan[None]:
        was_caught_up = not self._has_backlog
        try:
            records = yield from self._fetch(self._options.page_limit(None))
        except (Invalid, Conflict) as error:
            if not self._cursor:
                raise
            # A restore or a failover can invalidate the cursor. Any other cause recurs in the next read, which has none.
            raise AssignmentRefused(error.message, code=error.code) from error

        unwanted = merge.buffers.keys() | self._paused.keys()
        served = merge.add(records)
        if self._has_backlog:
            merge.open |= (self._assignment.partitions if was_caught_up else served) - self._paused.keys()
        else:
            merge.open.intersection_update(self._left_out)
        self._has_backlog = True  # so that no further request waits, while there are records to return
        if not served.isdisjoint(unwanted):
            merge.surplus_bytes += sum([len(record.value) for record in records]) + _RECORD_OVERHEAD_BYTES * len(records)

    def _parameters(self, limit: int, wait_s: float) -> dict[str, object]:
        parameters = super()._parameters(limit, wait_s)
        buffers = self._merge.buffers
        count = max(1, len(self._assignment.partitions))
        if self._has_backlog:
            parts = min(max(1, count - len(buffers)), _PARTS_OF_PAGE)
            parameters["max_bytes"] = parts * max(MIN_PAGE_BYTES, MAX_BUFFERED_BYTES // count)
        parameters["assignment"] = self._assignment.text

        fullest_first = sorted(buffers, key=lambda partition: len(buffers[partition]), reverse=True)
        self._left_out = _as_many_as_fit([*self._paused, *fullest_first], parameters)
        parameters["paused"] = ",".join(map(_name_of, self._left_out)) or None
        return parameters


def _name_of(partition: TopicPartition) -> str:
    topic, number = partition
    return f"{topic}/{number}"


def _as_many_as_fit(partitions: Sequence[TopicPartition], other_parameters: Mapping[str, object]) -> list[TopicPartition]:
    """Return the first partitions for whose names the request line has space, once they are percent-encoded."""
    if not partitions:
        return []
    lengths = accumulate(len(quote(f"{_name_of(partition)},", safe="")) for partition in partitions)
    space = _MAX_QUERY_LENGTH - len(urlencode(other_parameters))
    return list(partitions[: len(list(takewhile(lambda length: length <= space, lengths)))])
