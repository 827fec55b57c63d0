"""A simple record-by-record reference model of queues, against which the tests compare the real state."""

from __future__ import annotations

from typing import Any

import attrs

from ayder.broker.state.queues import Queue
from ayder.model.queue_ops import BACKOFF_MS, QueueOp, QueueOpKind


@attrs.define
class ModelRecord:
    """A record that has been read but not finished."""

    until: int
    lease: int
    attempts: int
    key: int = 0


@attrs.define
class ModelQueue:
    """One partition of one queue."""

    by_partition: bool
    backoff: tuple[int, ...]
    frontier: int = 0
    records: dict[int, ModelRecord] = attrs.field(factory=dict)
    last_lease: int = 0
    removed: int = 0
    dead: int = 0
    is_paused: bool = False
    cancelled: set[int] = attrs.field(factory=set)
    expedited: set[int] = attrs.field(factory=set)
    failures: dict[int, bytes] = attrs.field(factory=dict)

    def take(self, op: QueueOp, end: int, now: int) -> Any:
        """Apply an operation and return its outcome. ``end`` is the number of records in the partition."""
        if op.is_each:
            return self.take_each(op, end, now)
        offsets = range(op.first, op.first + op.count)
        if QueueOpKind.PAUSE <= op.kind <= QueueOpKind.NOTE_FAILURE:
            return self.control(op, end, now)
        if op.kind in (QueueOpKind.LEASE, QueueOpKind.PARK, QueueOpKind.SKIP) and op.first == self.frontier:
            if offsets.stop > end or (op.kind != QueueOpKind.SKIP and self.cancelled.intersection(offsets)):
                return 0
            self.frontier = offsets.stop
            keys = op.keys or [0] * op.count
            if op.kind == QueueOpKind.SKIP:
                return 1
            if op.kind == QueueOpKind.PARK:
                self.records |= {o: ModelRecord(op.ms, 0, 0, key) for o, key in zip(offsets, keys, strict=True)}
                for offset in self.expedited.intersection(offsets):
                    self.records[offset].until = 0
                return 1
            self.last_lease += 1
            self.records |= {o: ModelRecord(now + op.ms, self.last_lease, 1, key) for o, key in zip(offsets, keys, strict=True)}
            return self.last_lease
        if op.kind == QueueOpKind.LEASE:
            return self.lease_again(offsets, op.ms, now)
        if op.kind in (QueueOpKind.PARK, QueueOpKind.SKIP):
            return 0
        if op.kind == QueueOpKind.END_DELAY:
            for record in (self.records[offset] for offset in offsets if offset in self.records):
                record.until = record.until if record.lease else 0
            return ()
        if op.kind == QueueOpKind.MOVE_DELAY:
            for record in (self.records[offset] for offset in offsets if offset in self.records):
                record.until = op.ms if (record.until, record.lease) == (op.lease, 0) else record.until
            return ()
        is_return = op.kind in (QueueOpKind.NACK, QueueOpKind.RELEASE, QueueOpKind.POSTPONE)
        if is_return and not any(self.refusal(offset, op.lease) for offset in offsets):
            offsets = offsets[::-1]  # a batch that is still held is returned as a whole, so no record ends another's lease
        refused = []
        for offset in offsets:
            reason = self.refusal(offset, op.lease)
            if self.by_partition and op.kind in (QueueOpKind.ACK, QueueOpKind.DEAD_LETTER) and self.floor < offset:
                reason = reason or "too_early"
            if reason:
                refused.append((offset, reason))
            else:
                self.settle(offset, op, now)
        return tuple(refused)

    def control(self, op: QueueOp, end: int, now: int) -> Any:
        offsets, refused = range(op.first, op.first + op.count), []
        if op.kind == QueueOpKind.PAUSE:
            self.is_paused = bool(op.ms)
            return ()
        if offsets.stop > end:
            return tuple((offset, "not_found") for offset in offsets)
        if op.kind == QueueOpKind.NOTE_FAILURE:
            if not self.refusal(op.first, op.lease):
                self.failures[op.first] = op.data
            return ()
        for offset in offsets:
            record = self.records.get(offset)
            if record is None and (offset < self.frontier or offset in self.cancelled):
                refused.append((offset, "finished"))
            elif record is None and op.kind == QueueOpKind.CANCEL:
                self.cancelled.add(offset)
                while self.frontier in self.cancelled:
                    self.frontier += 1
            elif record is None:
                self.expedited.add(offset)
            elif record.lease and record.until > now:
                refused.append((offset, "leased"))
            elif op.kind == QueueOpKind.CANCEL:
                del self.records[offset]
            elif record.until > now:
                record.until = 0
        return tuple(refused)

    def take_each(self, op: QueueOp, end: int, now: int) -> Any:
        """Apply one operation per record, except that the leases are granted either all together or not at all."""
        singles = [
            QueueOp(op.kind, op.partition, op.first + nth, 1, op.lease + nth if op.lease else 0, op.ms) for nth in range(op.count)
        ]
        if op.kind == QueueOpKind.LEASE and (op.first != self.frontier or op.first + op.count > end):
            return 0
        if op.kind == QueueOpKind.LEASE and self.cancelled.intersection(range(op.first, op.first + op.count)):
            return 0
        outcomes = [self.take(one, end, now) for one in singles]
        return outcomes[0] if op.kind == QueueOpKind.LEASE else sum(outcomes, ())

    def lease_again(self, offsets: range, ms: int, now: int) -> int:
        if self.by_partition and offsets[0] in self.records and self.records[offsets[0]].until <= now:
            self.end_behind(offsets[0] + 1)
        if any(o not in self.records or self.records[o].until > now for o in offsets):
            return 0
        self.last_lease += 1
        for offset in offsets:
            record = self.records[offset]
            record.until, record.lease, record.attempts = now + ms, self.last_lease, record.attempts + 1
        return self.last_lease

    def end_behind(self, first: int) -> None:
        for offset, record in self.records.items():
            if offset >= first and record.lease:
                record.until, record.lease, record.attempts = 0, 0, record.attempts - 1

    def refusal(self, offset: int, lease: int) -> str:
        record = self.records.get(offset)
        if record is None:
            return "finished" if offset < self.frontier else "ended"
        if record.lease == lease and lease:
            return ""
        return "taken_over" if record.lease else "given_back"

    def settle(self, offset: int, op: QueueOp, now: int) -> None:
        record = self.records[offset]
        if op.kind == QueueOpKind.EXTEND:
            record.until = now + op.ms
        elif op.kind == QueueOpKind.NACK:
            delay = op.ms
            if delay == BACKOFF_MS:
                delay = self.backoff[min(record.attempts, len(self.backoff)) - 1] if self.backoff else 0
            record.until, record.lease = now + delay, 0
            if self.by_partition:
                self.end_behind(offset + 1)
        elif op.kind in (QueueOpKind.RELEASE, QueueOpKind.POSTPONE):
            until = now + op.ms if op.kind == QueueOpKind.POSTPONE else 0
            record.until, record.lease, record.attempts = until, 0, record.attempts - 1
            if self.by_partition:
                self.end_behind(offset + 1)
        else:
            self.dead += op.kind == QueueOpKind.DEAD_LETTER
            del self.records[offset]

    def trim(self, log_start: int, *, counted: bool = True) -> None:
        gone = [offset for offset in self.records if offset < log_start]
        if counted:
            self.removed += len(gone) + len(set(range(self.frontier, log_start)) - self.cancelled)
        for offset in gone:
            del self.records[offset]
        self.frontier = max(self.frontier, log_start)

    @property
    def floor(self) -> int:
        return min(self.records, default=self.frontier)


def assert_same(queue: Queue, uid: int, model: ModelQueue) -> None:
    """Check that the real state matches the model and is internally consistent."""
    ledger = queue.in_flight[uid]
    found = {
        offset: ModelRecord(until, lease, attempts, key)
        for rows in ledger.row_groups
        for offset, until, lease, attempts, key in zip(
            rows.offsets, rows.until, rows.leases, rows.attempts, rows.keys or [0] * len(rows.offsets), strict=True
        )
    }
    assert found == model.records
    assert list(found) == sorted(found)
    assert (ledger.frontier, ledger.size, ledger.floor) == (model.frontier, len(found), model.floor)
    assert ledger.leased == sum(record.lease > 0 for record in found.values())
    assert all(rows.offsets for rows in ledger.row_groups)
    assert (queue.removed, queue.dead, queue.is_paused) == (model.removed, model.dead, model.is_paused)
    assert ledger.cancelled == {offset for offset in model.cancelled if offset >= model.frontier}
    assert ledger.expedited == {offset for offset in model.expedited - model.cancelled if offset >= model.frontier}
    reasons = {offset: failure.encrypted for offset, failure in ledger.failures.items()}
    assert reasons == {offset: reason for offset, reason in model.failures.items() if offset in found}
