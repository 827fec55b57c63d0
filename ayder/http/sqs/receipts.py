"""The operations that take receipt handles: deleting messages (an ack) and changing their visibility (a lease extension).

An SQS receipt handle is the queue's id followed by ayder's own receipt (``model/queue_ops.py``). Queue ids are never reused, so a
handle from another queue, or from a deleted queue of the same name, cannot affect a message.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from ayder.broker.queues.dead_lettering.dead_letter_index import Position
from ayder.broker.queues.leasing.op_batcher import Outcome
from ayder.broker.queues.operations.late_acks import LateAck
from ayder.broker.state.in_flight import FINISHED, NOT_LEASED, TAKEN_OVER, RecordState
from ayder.http.errors import PendingResponse, error_response
from ayder.http.lease_exemption import receipt_validity
from ayder.http.messages import HandlerResult, Response, Work
from ayder.http.sqs import requests
from ayder.http.sqs.catalog import Call, SqsQueue
from ayder.http.sqs.errors import SqsError, invalid_parameter, missing_parameter
from ayder.http.sqs.queue_attributes import MAX_VISIBILITY_S
from ayder.model.errors import AyderError
from ayder.model.queue_ops import QueueOp, QueueOpKind, ReceiptRange, read_receipts
from ayder.model.records import partition_uid

_PREFIX_LENGTH: Final = 12
_HANDLE: Final = re.compile(r"[0-9a-f]{44}")

_Build = Callable[[Sequence[Outcome], Collection[Position]], Response]
"""Builds a response from the outcomes of its operations and the positions of the messages that were dead-lettered."""


def handle_prefix(queue: SqsQueue) -> str:
    """Return the text that precedes the receipt in all of a queue's receipt handles."""
    return f"{queue.queue.queue_id:012x}"


def _is_handle_of(queue: SqsQueue, handle: str) -> bool:
    return handle.startswith(handle_prefix(queue)) and _HANDLE.fullmatch(handle) is not None


def _apply_rate_limit(call: Call, queue: SqsQueue, handles: Iterable[str]) -> None:
    """Count a request unless its handles are valid. Raises ``AyderError`` (rate_limited)."""
    if not call.request.is_count_postponed:
        return
    validity = [
        _is_handle_of(queue, handle) and receipt_validity(queue.queue, [handle[_PREFIX_LENGTH:]])[0] for handle in handles
    ]
    call.context.rate_limiter.count_postponed(call.request, time.time(), validity)


class _Change(NamedTuple):
    """The operation that one receipt handle asks for."""

    handle: str
    op: QueueOp

    @property
    def position(self) -> Position:
        return Position(self.op.partition, self.op.first)


def _change(queue: SqsQueue, handle: str, kind: QueueOpKind, lease_ms: int = 0) -> _Change:
    """Parse a receipt handle. Raises ``SqsError``."""
    if not _is_handle_of(queue, handle):
        raise SqsError("ReceiptHandleIsInvalid", f'The input receipt handle "{handle}" is not a valid receipt handle.')
    return _Change(handle, QueueOp(kind, *read_receipts([handle[_PREFIX_LENGTH:]])[0], lease_ms))


def _expired(handle: str) -> SqsError:
    return invalid_parameter("ReceiptHandle", handle, "The receipt handle has expired.")


def _state_of(queue: SqsQueue, change: _Change) -> RecordState | None:
    """Return the current state of a handle's message, or ``None`` if it is no longer in the queue."""
    records = queue.queue.in_flight.get(partition_uid(queue.topic.topic_id, change.op.partition))
    return None if records is None else records.state_of(change.op.first)


def _error_of(queue: SqsQueue, change: _Change, outcome: Outcome, dead: Collection[Position]) -> SqsError | None:
    """Return the error to report for an applied operation, if any. ``dead`` has the messages that were dead-lettered."""
    if not outcome or isinstance(outcome, int):  # nothing was rejected
        return None
    ((_, reason),) = outcome
    # In a FIFO queue, a rejected handle has expired, unless the reason is that its message was already deleted.
    if queue.is_fifo and (reason != FINISHED or change.position in dead):
        return _expired(change.handle)
    if change.op.kind == QueueOpKind.ACK:  # as at Amazon, a repeated delete succeeds, and so does a late one in a standard queue
        return None
    if reason == NOT_LEASED:
        return SqsError("MessageNotInflight", "The message's visibility timeout has ended, so it can no longer be changed.")
    if reason == TAKEN_OVER:
        return SqsError("MessageNotInflight", "The message was received again, so this receipt handle has expired.")
    text = "Message does not exist or is not available for visibility timeout change."
    return invalid_parameter("ReceiptHandle", change.handle, text)


class _PendingOps(PendingResponse):
    """The response to queue operations, built once they are applied. Implements ``OpWaiter``."""

    call: Call
    queue: SqsQueue
    ops: list[QueueOp]
    build: _Build

    def applied(self, outcomes: Sequence[Outcome], _log_index: int) -> None:
        may_be_dead_lettered = self.queue.is_fifo and self.queue.queue.dead > 0 and any(outcomes)
        if may_be_dead_lettered:
            self.continue_with(partial(self._build_with_dead_letters, outcomes))
        else:
            self.resolve(self.build(outcomes, ()))

    async def _build_with_dead_letters(self, outcomes: Sequence[Outcome]) -> Response:
        """Build the response after finding out which of the rejected messages were dead-lettered.

        The queue reports both deleted and dead-lettered messages as finished. But a repeated delete must succeed, whereas
        deleting a dead-lettered message must fail, so the dead-letter topic is searched.
        """
        index = self.call.context.queues.dead_letters
        topic = self.queue.topic
        queue = self.queue.queue
        rejected = {Position(op.partition, op.first) for op, outcome in zip(self.ops, outcomes, strict=True) if outcome}
        located = {}
        if dead_topic := index.topic_of(queue):
            with suppress(AyderError):  # the operations were applied, so an unreadable dead letter must not fail them
                located = await index.locate(queue, topic, dead_topic, rejected, include_acknowledged=True)
        return self.build(outcomes, set(located.values()))


def _submit(call: Call, queue: SqsQueue, ops: list[QueueOp], build: _Build) -> HandlerResult:
    if not ops:
        return build((), ())
    if ops[0].kind == QueueOpKind.ACK and not queue.is_fifo:
        ranges = [(op.partition, op.first, op.count, op.lease) for op in ops]
        if call.context.queues.expired_leases.has_any(ranges):
            return Work(partial(_delete_late, call, queue, ranges, build))
    pending = _PendingOps(call, queue, ops, build)
    call.context.queues.settle(queue.queue, queue.topic, ops, pending)
    return pending


async def _delete_late(call: Call, queue: SqsQueue, ranges: list[ReceiptRange], build: _Build) -> Response:
    context = call.context
    outcomes, _ = await LateAck(context.broker, context.fetcher, context.queues, queue.queue, queue.topic).run(ranges)
    return build(outcomes, ())


def _submit_single(call: Call, queue: SqsQueue, change: _Change) -> HandlerResult:
    def build(outcomes: Sequence[Outcome], dead: Collection[Position]) -> Response:
        error = _error_of(queue, change, outcomes[0], dead)
        return call.respond({}) if error is None else error_response(error)

    return _submit(call, queue, [change.op], build)


def _submit_batch(call: Call, queue: SqsQueue, entries: Mapping[str, Callable[[], _Change]]) -> HandlerResult:
    """Submit the valid entries of a batch, which are given by their ids, and report the result of each entry."""
    changes = {}
    failed = []
    for entry_id, validate in entries.items():
        try:
            changes[entry_id] = validate()
        except SqsError as error:
            failed.append(error.batch_entry(entry_id))

    def build(outcomes: Sequence[Outcome], dead: Collection[Position]) -> Response:
        successful = []
        for (entry_id, change), outcome in zip(changes.items(), outcomes, strict=True):
            if outcome and (error := _error_of(queue, change, outcome, dead)):
                failed.append(error.batch_entry(entry_id))
            else:
                successful.append({"Id": entry_id})
        return call.respond({"Successful": successful, "Failed": failed})

    return _submit(call, queue, [change.op for change in changes.values()], build)


# -- deleting -----------------------------------------------------------------------------------------------------
def _deletion(call: Call, queue: SqsQueue, handle: str) -> _Change:
    """Return the operation that deletes a message. In a FIFO queue, a receipt handle expires with the visibility timeout."""
    change = _change(queue, handle, QueueOpKind.ACK)
    if queue.is_fifo:
        state = _state_of(queue, change)
        if state is not None and state.until_ms <= call.context.broker.now_ms():
            raise _expired(handle)
    return change


def delete_message(call: Call, body: requests.DeleteMessage) -> HandlerResult:
    queue = call.queue(body.queue_url, "consume")
    _apply_rate_limit(call, queue, [body.receipt_handle])
    return _submit_single(call, queue, _deletion(call, queue, body.receipt_handle))


def delete_message_batch(call: Call, body: requests.DeleteMessageBatch) -> HandlerResult:
    queue = call.queue(body.queue_url, "consume")
    requests.check_batch("DeleteMessageBatch", body.entries)
    prefix = handle_prefix(queue)
    handles = [entry.receipt_handle for entry in body.entries]
    _apply_rate_limit(call, queue, handles)
    if queue.is_fifo or not all(handle.startswith(prefix) and _HANDLE.fullmatch(handle) for handle in handles):
        entries = {entry.id: partial(_deletion, call, queue, entry.receipt_handle) for entry in body.entries}
        return _submit_batch(call, queue, entries)
    # In a standard queue, a delete with a well-formed handle always succeeds, so consecutive messages can share one operation.
    ranges = read_receipts([handle[_PREFIX_LENGTH:] for handle in handles])
    result = {"Successful": [{"Id": entry.id} for entry in body.entries], "Failed": []}
    return _submit(call, queue, [QueueOp(QueueOpKind.ACK, *held, 0) for held in ranges], lambda *_: call.respond(result))


# -- changing visibility ------------------------------------------------------------------------------------------
def _extension(call: Call, queue: SqsQueue, handle: str, timeout_s: int | None) -> _Change:
    """Return the operation that changes a message's visibility timeout, by extending its lease.

    A timeout of 0 becomes a lease of 1 ms. A nack would invalidate the receipt handle, which must still work for a delete.
    """
    if timeout_s is None:
        raise missing_parameter("VisibilityTimeout")
    lease_ms = requests.check_range("VisibilityTimeout", timeout_s, 0, MAX_VISIBILITY_S) * 1000 or 1
    change = _change(queue, handle, QueueOpKind.EXTEND, lease_ms)
    if call.context.config.sqs.strict_compatibility and not queue.is_fifo:
        state = _state_of(queue, change)
        if state is not None and state.lease > change.op.lease:  # at Amazon, an earlier handle controls the current delivery
            return _Change(handle, QueueOp(QueueOpKind.EXTEND, change.op.partition, change.op.first, 1, state.lease, lease_ms))
    return change


def change_visibility(call: Call, body: requests.ChangeVisibility) -> HandlerResult:
    queue = call.queue(body.queue_url, "consume")
    _apply_rate_limit(call, queue, [body.receipt_handle])
    return _submit_single(call, queue, _extension(call, queue, body.receipt_handle, body.visibility_timeout))


def change_visibility_batch(call: Call, body: requests.ChangeVisibilityBatch) -> HandlerResult:
    queue = call.queue(body.queue_url, "consume")
    requests.check_batch("ChangeMessageVisibilityBatch", body.entries)
    _apply_rate_limit(call, queue, (entry.receipt_handle for entry in body.entries))
    entries = {
        entry.id: partial(_extension, call, queue, entry.receipt_handle, entry.visibility_timeout) for entry in body.entries
    }
    return _submit_batch(call, queue, entries)
