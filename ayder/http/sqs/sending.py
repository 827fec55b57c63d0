"""``SendMessage`` and ``SendMessageBatch``: each message becomes one record, with its group id as the key.

The topic's memory of recent idempotency keys provides deduplication. In a FIFO queue each message has its own key, made from its
deduplication id. In a standard queue the request has one, made from the invocation id that SDKs repeat when they retry.

A run's ``retry_identity``, by which the broker recognises a retry, is a digest of the body followed by the idempotency key.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import blake2b, sha256
from typing import Final

import msgspec

from ayder.broker.queues.dead_lettering.dead_letters import append_times
from ayder.broker.queues.dispatch_state.delays import DELIVER_AFTER_MS
from ayder.broker.state.topics import Topic
from ayder.broker.writing.topic_rules import TopicWrite
from ayder.http.context import require_ready
from ayder.http.errors import error_response
from ayder.http.execution.awaiting import response_of
from ayder.http.handlers.produce.submission import choose_partition, partition_count
from ayder.http.messages import Deferred, HandlerResult, Response, Work
from ayder.http.parsing.records import checked_headers
from ayder.http.sqs import requests
from ayder.http.sqs.catalog import MAX_MESSAGE_BYTES, Call, SqsQueue, created_by_sqs
from ayder.http.sqs.errors import SqsError, invalid_parameter, invalid_value, missing_parameter
from ayder.http.sqs.message_attributes import (
    DEDUPLICATION_ID,
    TRACE_HEADER,
    attribute_bytes,
    attribute_headers,
    attributes_md5,
    has_invalid_characters,
    md5_hex,
    trace_header,
)
from ayder.http.sqs.message_ids import MessageIds, start_timed_ids
from ayder.http.sqs.queue_attributes import MAX_DELAY_S
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import Record
from ayder.model.runs import DIGEST_BYTES, encode_headers, encode_records, encode_values

_ID: Final = re.compile(r"[!-~]{1,128}")
_TRACE_ID: Final = re.compile(rb"[ -~]{1,1024}")
_WRONG_QUEUE_TYPE: Final = "The request include parameter that is not valid for this queue type."
_ANY_BODY: Final = bytes(DIGEST_BYTES)
"""Replaces the body's digest, because SQS treats a repeated deduplication id as a duplicate even if the body differs."""


class _Outgoing(msgspec.Struct, gc=False, eq=False):
    """A validated message."""

    value: bytes
    result: dict[str, str]
    """The message's part of the response. Its id is added once the record has an offset."""
    key: bytes = b""
    headers: bytes = b""
    deduplication_key: bytes = b""


def send_message(call: Call, body: requests.SendMessage) -> HandlerResult:
    queue = call.queue(body.queue_url, "produce")
    _require_fifo_parameters(queue, [body])
    message = _outgoing(call, queue, body)
    return _send(call, queue, [message], message.result)


def send_message_batch(call: Call, body: requests.SendMessageBatch) -> HandlerResult:
    """Store the valid entries in one log entry, and report the invalid ones individually."""
    queue = call.queue(body.queue_url, "produce")
    requests.check_batch("SendMessageBatch", body.entries)
    if len(call.request.body) > MAX_MESSAGE_BYTES and (size := sum(map(_size, body.entries))) > MAX_MESSAGE_BYTES:
        text = f"Batch requests cannot be longer than {MAX_MESSAGE_BYTES} bytes. You have sent {size} bytes."
        raise SqsError("BatchRequestTooLong", text)
    _require_fifo_parameters(queue, body.entries)
    messages = []
    failed = []
    for entry in body.entries:
        try:
            message = _outgoing(call, queue, entry)
        except SqsError as error:
            failed.append(error.batch_entry(entry.id))
        else:
            message.result["Id"] = entry.id
            messages.append(message)
    result = {"Successful": [message.result for message in messages], "Failed": failed}
    return _send(call, queue, messages, result) if messages else call.respond(result)


# -- validation ---------------------------------------------------------------------------------------------------
def _size(message: requests.Message) -> int:
    return len(message.message_body.encode()) + attribute_bytes(message.message_attributes or {})


def _require_fifo_parameters(queue: SqsQueue, messages: Sequence[requests.Message]) -> None:
    """Raise ``SqsError`` if a message for a FIFO queue lacks an id. As in Amazon SQS, this fails a whole batch."""
    if not queue.is_fifo:
        return
    for message in messages:
        if message.message_group_id is None:
            error_name = "InvalidParameterValue" if isinstance(message, requests.SendEntry) else "MissingParameter"
            raise SqsError(error_name, "The request must contain the parameter MessageGroupId.")
        if message.message_deduplication_id is None and not queue.metadata.content_deduplication:
            raise invalid_value(
                "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly",
            )


def _outgoing(call: Call, queue: SqsQueue, message: requests.Message) -> _Outgoing:
    """Validate a message and convert it to a record. Raises ``SqsError``."""
    value = message.message_body.encode()
    attributes = message.message_attributes
    metadata = queue.metadata
    if not value:
        raise missing_parameter("MessageBody")
    if (_size(message) if attributes else len(value)) > metadata.max_message_bytes:
        reason = f"Message must be shorter than {metadata.max_message_bytes} bytes."
        problem = "cannot be validated" if isinstance(message, requests.SendEntry) else "are invalid"
        raise invalid_value(f"One or more parameters {problem}. Reason: {reason}")
    if has_invalid_characters(value):
        raise SqsError("InvalidMessageContents", "The message body contains a control character or a Unicode noncharacter.")
    outgoing = _Outgoing(value, {"MD5OfMessageBody": md5_hex(value)})
    headers = []
    if attributes:
        headers += attribute_headers(attributes)
        outgoing.result["MD5OfMessageAttributes"] = attributes_md5(attributes)
    if message.message_system_attributes:
        headers.append(trace_header(message.message_system_attributes))
        outgoing.result["MD5OfMessageSystemAttributes"] = attributes_md5(message.message_system_attributes)
    elif (trace_id := call.request.headers.get(b"x-amzn-trace-id")) and _TRACE_ID.fullmatch(trace_id):
        headers.append((TRACE_HEADER, trace_id))
    delay_s = metadata.delay_s if message.delay_seconds is None else _delay_s(queue, message.delay_seconds)
    if delay_s:
        headers.append((DELIVER_AFTER_MS, b"%d" % (delay_s * 1000)))
    if message.message_group_id is not None:
        outgoing.key = _identifier("MessageGroupId", message.message_group_id)
    given = message.message_deduplication_id
    if queue.is_fifo:
        deduplication_id = _identifier("MessageDeduplicationId", sha256(value).hexdigest() if given is None else given)
        headers.append((DEDUPLICATION_ID, deduplication_id))
        scope = outgoing.key if metadata.deduplication_scope == "messageGroup" else b""
        purges = (b"%d" % metadata.purges,) if metadata.purges else ()  # so that an id can be used again after PurgeQueue
        outgoing.deduplication_key = _idempotency_key(scope, deduplication_id, *purges)
    elif given is not None:
        raise invalid_parameter("MessageDeduplicationId", given, _WRONG_QUEUE_TYPE)
    if headers:
        outgoing.headers = encode_headers(checked_headers(headers, call.context.config.topics.max_headers_per_record))
    return outgoing


def _delay_s(queue: SqsQueue, requested_s: int) -> int:
    if not queue.is_fifo:
        return requests.check_range("DelaySeconds", requested_s, 0, MAX_DELAY_S)
    if requested_s:
        raise invalid_parameter("DelaySeconds", requested_s, _WRONG_QUEUE_TYPE)
    return queue.metadata.delay_s


def _identifier(parameter: str, text: str) -> bytes:
    if not _ID.fullmatch(text):
        reason = f"{parameter} can only include alphanumeric and punctuation characters. 1 to 128 in length."
        raise invalid_parameter(parameter, text, reason)
    return text.encode()


def _idempotency_key(*parts: bytes) -> bytes:
    """Hash ids into an idempotency key. In plain text, a message group id would survive the erasure of its records."""
    return b"sqs:" + blake2b(b" ".join(parts), digest_size=16).hexdigest().encode()


# -- appending ----------------------------------------------------------------------------------------------------
def _send(call: Call, queue: SqsQueue, messages: list[_Outgoing], result: object) -> HandlerResult:
    rules = call.context.topic_rules
    size_bound = sum(len(message.key) + len(message.value) for message in messages)
    if rules.admits_at_once(queue.topic, size_bound, is_idempotent=True):  # SDKs send an invocation id with every request
        return _append(call, queue, messages, result)

    def find_retries(_topic: Topic) -> list[int]:
        stored = []
        for partition, key, group in _grouped(call, queue, messages):
            if key and queue.topic.partitions[partition].window.find(key, call.context.broker.now_ms()) is not None:
                stored += group
        return [index for index, message in enumerate(messages) if message in stored]

    def placement(index: int) -> tuple[int | None, bytes]:
        return 0 if created_by_sqs(queue.topic) else None, messages[index].key

    async def check_and_append() -> Response:
        await rules.admit(TopicWrite(queue.topic, [message.value for message in messages], placement, find_retries))
        require_ready(call.context)
        return await response_of(_append(call, queue, messages, result))

    return Work(check_and_append)


def _append(call: Call, queue: SqsQueue, messages: list[_Outgoing], result: object) -> Deferred:
    broker = call.context.broker
    topic = queue.topic
    start_timed_ids(call.context)
    pending = _PendingSend(call, queue, result, [])
    deadline_ns = broker.clock_ns() + call.context.config.http.default_produce_timeout_ms * 1_000_000
    runs = []
    waiters = []
    for partition, idempotency_key, group in _grouped(call, queue, messages):
        retry_identity = _ANY_BODY + idempotency_key if idempotency_key else b""
        if retry_identity and len(messages) == 1:  # it can share a run with the messages of other requests
            (message,) = group
            pending.remaining = 1
            uid = topic.partitions[partition].uid
            waiter = _RunWaiter(pending, partition, group, deadline_ns)
            broker.produce_idempotent_value(uid, message.value, waiter, message.key, message.headers, retry_identity)
            return pending
        if any(message.key or message.headers for message in group):
            records = [Record(message.value, message.key, message.headers) for message in group]
            run = encode_records(topic.topic_id, partition, records, retry_identity=retry_identity)
        else:
            run = encode_values(topic.topic_id, partition, [message.value for message in group], retry_identity=retry_identity)
        runs.append((topic.partitions[partition].uid, run))
        waiters.append(_RunWaiter(pending, partition, group, deadline_ns))
    pending.remaining = len(runs)
    broker.produce_batch(runs, waiters)
    if retry_identity:
        broker.before_idempotent_write()
    return pending


def _grouped(call: Call, queue: SqsQueue, messages: list[_Outgoing]) -> list[tuple[int, bytes, list[_Outgoing]]]:
    """Divide messages into runs, which are stored as a unit in one partition. Each is (partition, idempotency key, messages).

    A topic that SQS created is written only in partition 0, even if partitions were added, because deduplication is per
    partition.
    """
    if queue.is_fifo:
        return [(0, message.deduplication_key, [message]) for message in messages]
    invocation = call.request.headers.get(b"amz-sdk-invocation-id")
    key = _idempotency_key(invocation, call.body_hash, b"%d" % len(messages)) if invocation else b""
    if created_by_sqs(queue.topic):
        return [(0, key, messages)]
    broker = call.context.broker
    count = None
    if key and queue.topic.growths:  # a retry must be divided as its first attempt was, or its messages would get other ids
        first_partition = choose_partition(broker, queue.topic, None, messages[0].key, key)
        count = partition_count(broker, queue.topic, first_partition, b"", key)
    by_partition: dict[int, list[_Outgoing]] = {}
    for message in messages:
        by_partition.setdefault(choose_partition(broker, queue.topic, None, message.key, key, count), []).append(message)
    return [(partition, key, group) for partition, group in by_partition.items()]


class _PendingSend(Deferred):
    """The response to a send, which waits until every batch of its messages is committed."""

    call: Call
    queue: SqsQueue
    result: object
    duplicates: list[tuple[_RunWaiter, int]]
    """Runs that were stored before, with their offsets. A message id includes the append time, which must be read back."""
    remaining: int = 0

    def run_appended(self, deadline_ns: int) -> None:
        self.remaining -= 1
        if self.remaining:
            return
        broker = self.call.context.broker
        write_mode = self.queue.topic.write_mode or broker.config.cluster.write_mode
        if write_mode == "sync-all" and broker.driver.consensus.everywhere_index < broker.applied_index:
            broker.proposals.ack_all.add(broker.applied_index, deadline_ns, self._replicated, self.failed)
        else:
            self._replicated(True)

    def _replicated(self, everywhere: bool) -> None:
        if not everywhere:
            self.failed(AyderError(ErrorCode.COMMIT_TIMEOUT, "the messages are committed, but not every node has confirmed them"))
        elif self.duplicates:
            self.continue_with(self._identify_duplicates)
        else:
            self.resolve(self.call.respond(self.result))

    async def _identify_duplicates(self) -> Response:
        for run, offset in self.duplicates:
            try:
                page = await self.call.context.fetcher.fetch(self.queue.topic.partitions[run.partition], offset, 1, 1)
            except AyderError as error:
                return error_response(error)
            is_retained = page.count > 0 and page.start_offset == offset
            run.identify(offset, append_times(page.slices[0])[0] if is_retained else 0)
        return self.call.respond(self.result)

    def failed(self, error: AyderError) -> None:
        if self.response is None:
            self.resolve(error_response(error))


class _RunWaiter(msgspec.Struct):
    """Waits for one batch of messages to be committed, and gives them their ids. Implements ``AppendWaiter``."""

    pending: _PendingSend
    partition: int
    messages: list[_Outgoing]
    deadline_ns: int
    done: bool = False
    early: bool = False
    """Whether to be notified (``written``) before the commit. Always false."""

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        if duplicate:
            self.pending.duplicates.append((self, base_offset))
        else:
            state = self.pending.call.context.broker.state
            self.identify(base_offset, state.timestamps.timestamp_of(state.log_time_ms))
        self.pending.run_appended(self.deadline_ns)

    def identify(self, base_offset: int, appended_ms: int) -> None:
        queue = self.pending.queue
        ids = MessageIds(self.pending.call.context, queue.topic)
        for offset, message in enumerate(self.messages, base_offset):
            message.result["MessageId"] = ids.of(self.partition, offset, appended_ms)
            if queue.is_fifo:
                message.result["SequenceNumber"] = f"{offset:020d}"

    def written(self, base_offset: int, count: int, log_index: int) -> None:
        """Never called, because a send is acknowledged only after it is committed, not when it is on the leader's disk."""

    def failed(self, error: AyderError) -> None:
        self.pending.failed(error)
