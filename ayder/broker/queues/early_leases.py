"""Lease new records to a waiting worker in the log entry that appends them, so that it gets them after one commit, not two.

Just before a block is proposed, an ordinary ``LEASE`` of the offsets that its records will get is added to its end. Those offsets
are a prediction. If a record turns out to be a retry, they do not all exist, and the state machine refuses the lease. If they do
exist, they belong to records of this block, because every earlier entry has been applied.

No selection can see the records before their lease is applied. The dispatcher therefore reserves nothing, and a refused lease
leaves its views intact. The request to which the records were *promised* keeps its place in the line, until one of these happens:

* The lease is applied, and the request responds with the records.
* The lease is refused or its entry is lost, and the request goes on waiting.
* The entry is not committed in time, and the request goes on waiting. If the lease is applied after all, it is released.

Two conditions make this safe. Otherwise the records wake a worker as usual.

* The order of delivery cannot matter: the queue has nothing else to deliver, and its first waiting request can take all the
  records that the block appends to the topic.
* The jobs can afford to lose an attempt, by the rule for spare jobs (``selection/spare_jobs.py``). Another leader may commit the
  entry, and nobody then holds the lease.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import attrs

from ayder.broker.queues.dispatch_state.delays import RESERVED_PREFIX
from ayder.broker.queues.dispatcher import Dispatcher
from ayder.broker.queues.leasing.leased_batch import LeasedBatch, ReceiveOptions, empty_batch
from ayder.broker.queues.leasing.waiting_workers import WaitingRequest
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import OpsApplied, Queue
from ayder.broker.state.topics import Topic
from ayder.broker.writing.pending_block import NO_DEADLINE_NS, Encoded, OpenRun, PendingBlock
from ayder.model.commands import BATCH_HEAD, KV_TAGS, QUEUE_OPS, RECORD_KEYS, RUN, CommitOffsets, encode_command
from ayder.model.errors import AyderError
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.records import partition_of, topic_of
from ayder.model.runs import Run, peek_run
from ayder.raft.driver import Driver

# These bound the work for one block. The records of a larger one would share the entry for their leases anyway.
_MAX_BLOCK_BYTES: Final = 64 << 10
_MAX_COMMANDS: Final = 16
_MAX_QUEUES: Final = 16

_HARMLESS_TAGS: Final = KV_TAGS | {RECORD_KEYS, BATCH_HEAD, QUEUE_OPS, encode_command(CommitOffsets(()))[0]}
"""The commands that change neither a record nor the settings of a queue."""


class _Append(NamedTuple):
    uid: int
    length: int
    has_reserved_headers: bool
    """Whether a record may be delayed, or meant for only one group."""

    @classmethod
    def of(cls, command: OpenRun | Encoded) -> _Append:
        if isinstance(command, OpenRun):
            return cls(command.uid, len(command.waiters), RESERVED_PREFIX in b"".join(command.fields[2::3]))
        run = Run(bytes(command[1]))
        return cls(peek_run(run.data)[0], run.count, run.headers_contain(RESERVED_PREFIX, 0, run.count))


@attrs.define(eq=False, repr=False)
class EarlyLeases:
    """Adds the leases to blocks, and hands them to their requests once they are applied."""

    _state: StateMachine
    _driver: Driver
    _fetcher: Fetcher
    _dispatchers: Mapping[int, Dispatcher]
    _release: Callable[[Queue, Topic, Sequence[tuple[int, int, int, int]]], None]
    _commit_timeout_s: float

    def add_to(self, block: PendingBlock) -> None:
        """Add leases to the block that is about to be proposed. Every earlier entry must have been applied."""
        if not self._dispatchers or block.size_bytes > _MAX_BLOCK_BYTES or len(block.commands) > _MAX_COMMANDS:
            return
        runs = defaultdict[int, list[OpenRun | Encoded]](list)
        tags = set()
        for command in block.commands:
            if isinstance(command, OpenRun):
                runs[topic_of(command.uid)].append(command)
            elif command[0] == RUN:
                runs[topic_of(peek_run(command[1])[0])].append(command)
            else:
                tags.add(command[0])
        if not tags <= _HARMLESS_TAGS:
            return

        for topic_id, commands in runs.items():
            queues = self._state.queues.of_topic.get(topic_id, ())
            if len(queues) > _MAX_QUEUES:
                continue
            for queue in queues:
                dispatcher = self._dispatchers.get(queue.queue_id)
                if dispatcher is None or (request := dispatcher.waiting.first_parked()) is None:
                    continue
                may_get_more_urgent_job = dispatcher.topic.has_priorities and QUEUE_OPS in tags  # by a nack in this block
                if not may_get_more_urgent_job:
                    self._lease(block, dispatcher, request, [_Append.of(command) for command in commands])

    def _lease(self, block: PendingBlock, dispatcher: Dispatcher, request: WaitingRequest, appends: Sequence[_Append]) -> None:
        uid = appends[0].uid
        if any(append.uid != uid or append.has_reserved_headers for append in appends):
            return
        count = sum(append.length for append in appends)
        wanted = request.wanted
        if count > wanted.limit or block.size_bytes > wanted.max_bytes:
            return
        number = partition_of(uid)
        if not dispatcher.may_lease_early(wanted, number, count):
            return

        op = QueueOp(QueueOpKind.LEASE, number, dispatcher.topic.partitions[number].next_offset, count, 0, wanted.lease_ms)
        promise = _Promise(request, partial(self._granted, dispatcher, wanted, op))
        promise.cancel_timer = self._driver.poller.timers.call_after(self._commit_timeout_s, partial(promise.end, None))
        block.add_encoded(QUEUE_OPS, QUEUE_HEAD.pack(dispatcher.queue.queue_id) + encode_op(op), promise)
        request.promised()

    def _granted(self, dispatcher: Dispatcher, wanted: ReceiveOptions, op: QueueOp, lease: int, promise: _Promise) -> None:
        dispatcher.leased_early(wanted, op, lease)
        page = self._fetcher.from_memory(dispatcher.topic.partitions[op.partition], op.first, op.count, _MAX_BLOCK_BYTES)
        if promise.request is not None and page is not None and page.count == op.count:
            batch = empty_batch()
            batch.add(op, page)
            batch.applied([lease], 0)
            promise.end(batch)
        else:  # not at once, because a node that has just been elected again accepts no command while it applies this entry
            ranges = [(op.partition, op.first, op.count, lease)]
            self._driver.poller.call_in_slice(partial(self._release, dispatcher.queue, dispatcher.topic, ranges))
            promise.end(None)


@attrs.define(eq=False, repr=False)
class _Promise:
    """A proposed lease, and the request that waits for it. Implements ``ResultWaiter``."""

    request: WaitingRequest | None
    """``None`` once the promise has ended."""
    _on_granted: Callable[[int, _Promise], None]
    cancel_timer: Callable[[], None] = attrs.field(init=False)
    deadline_ns: int = NO_DEADLINE_NS
    """Only the request's wait has a time limit, so that a lease that is applied late can still be released."""
    done: bool = False

    def applied(self, result: OpsApplied, _log_index: int) -> None:
        [lease] = result.outcomes
        if lease:
            assert isinstance(lease, int), lease
            self._on_granted(lease, self)
        else:
            self.end(None)

    def failed(self, _error: AyderError) -> None:
        self.end(None)

    def end(self, batch: LeasedBatch | None) -> None:
        """Give the request its records, or with ``None`` let it go on waiting. Idempotent."""
        self.cancel_timer()
        request = self.request
        self.request = None
        if request is not None:
            request.promise_ended(batch)
