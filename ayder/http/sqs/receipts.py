"""The operations that take receipt handles: deleting messages (an ack) and changing their visibility (a lease extension).

A receipt handle is the queue's id followed by the native receipt. Queue ids are never reused, so a handle from another queue,
or from a deleted queue of the same name, cannot affect a message.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from ayder.broker.queues.op_batcher import Outcome
from ayder.http.errors import error_response
from ayder.http.messages import Answer, Deferred, Response
from ayder.http.sqs import requests
from ayder.http.sqs.catalog import Call, SqsQueue
from ayder.http.sqs.errors import SqsError, missing_parameter
from ayder.http.sqs.queue_attributes import MAX_VISIBILITY_S
from ayder.http.sqs.responses import response
from ayder.model.errors import AyderError
from ayder.model.queue_ops import QueueOp, QueueOpKind, read_receipts

__all__ = ["change_visibility", "change_visibility_batch", "delete_message", "delete_message_batch", "handle_prefix"]

_PREFIX_LENGTH: Final = 12
_HANDLE: Final = re.compile(r"[0-9a-f]{44}")


def handle_prefix(queue: SqsQueue) -> str:
    """Return the text that precedes the receipt in all of a queue's receipt handles."""
    return f"{queue.queue.queue_id:012x}"


def _receipt(prefix: str, handle: str, *, in_batch: bool = False) -> str:
    """Return the native receipt in a handle. Raises ``SqsError``."""
    if handle.startswith(prefix) and _HANDLE.fullmatch(handle):
        return handle[_PREFIX_LENGTH:]
    reason = f'"{handle}" is not a valid receipt handle' if in_batch else "is invalid"
    raise SqsError("ReceiptHandleIsInvalid", f"The input receipt handle {reason}.")


class _PendingOps(Deferred):
    """The response to queue operations, built once they are applied. Implements ``OpWaiter``."""

    build: Callable[[Sequence[Outcome]], Response]

    def applied(self, outcomes: Sequence[Outcome], _log_index: int) -> None:
        self.resolve(self.build(outcomes))

    def failed(self, error: AyderError) -> None:
        self.resolve(error_response(error))


def _submit(call: Call, queue: SqsQueue, ops: list[QueueOp], build: Callable[[Sequence[Outcome]], Response]) -> Answer:
    if not ops:
        return build(())
    pending = _PendingOps(build)
    call.context.queues.settle(queue.queue, queue.topic, ops, pending)
    return pending


# -- deleting -----------------------------------------------------------------------------------------------------
def _delete(call: Call, queue: SqsQueue, receipts: list[str], result: object) -> Answer:
    """Acknowledge records. As in Amazon SQS, an outdated receipt does nothing and is not an error."""
    ops = [QueueOp(QueueOpKind.ACK, *one, 0) for one in read_receipts(receipts)] if receipts else []
    return _submit(call, queue, ops, lambda _outcomes: response(result))


def delete_message(call: Call, body: requests.DeleteMessage) -> Answer:
    queue = call.queue(body.queue_url, "consume")
    return _delete(call, queue, [_receipt(handle_prefix(queue), body.receipt_handle)], {})


def delete_message_batch(call: Call, body: requests.DeleteMessageBatch) -> Answer:
    queue = call.queue(body.queue_url, "consume")
    requests.check_batch("DeleteMessageBatch", body.entries)
    prefix, receipts, successful, failed = handle_prefix(queue), [], [], []
    for entry in body.entries:
        try:
            receipts.append(_receipt(prefix, entry.receipt_handle, in_batch=True))
            successful.append({"Id": entry.id})
        except SqsError as error:
            failed.append(error.batch_entry(entry.id))
    return _delete(call, queue, receipts, {"Successful": successful, "Failed": failed})


# -- changing visibility ------------------------------------------------------------------------------------------
def _extension(receipt: str, timeout_s: int | None) -> QueueOp:
    """Return the operation that sets a lease's time. 0 becomes 1 ms, not a nack, after which the receipt could not delete."""
    if timeout_s is None:
        raise missing_parameter("VisibilityTimeout")
    lease_ms = requests.check_range("VisibilityTimeout", timeout_s, 0, MAX_VISIBILITY_S) * 1000 or 1
    return QueueOp(QueueOpKind.EXTEND, *read_receipts([receipt])[0], lease_ms)


def _not_in_flight() -> SqsError:
    return SqsError("MessageNotInflight", "The message was deleted or received again, so this receipt handle has expired.")


def change_visibility(call: Call, body: requests.ChangeVisibility) -> Answer:
    queue = call.queue(body.queue_url, "consume")
    op = _extension(_receipt(handle_prefix(queue), body.receipt_handle), body.visibility_timeout)
    return _submit(call, queue, [op], lambda refused: error_response(_not_in_flight()) if refused[0] else response({}))


def change_visibility_batch(call: Call, body: requests.ChangeVisibilityBatch) -> Answer:
    queue = call.queue(body.queue_url, "consume")
    requests.check_batch("ChangeMessageVisibilityBatch", body.entries)
    ops, invalid = dict[str, QueueOp](), []
    for entry in body.entries:
        try:
            receipt = _receipt(handle_prefix(queue), entry.receipt_handle, in_batch=True)
            ops[entry.id] = _extension(receipt, entry.visibility_timeout)
        except SqsError as error:
            invalid.append(error.batch_entry(entry.id))

    def build(outcomes: Sequence[Outcome]) -> Response:
        refused = [entry_id for entry_id, outcome in zip(ops, outcomes, strict=True) if outcome]
        successful = [{"Id": entry_id} for entry_id in ops if entry_id not in refused]
        return response({"Successful": successful, "Failed": [*invalid, *map(_not_in_flight().batch_entry, refused)]})

    return _submit(call, queue, list(ops.values()), build)
