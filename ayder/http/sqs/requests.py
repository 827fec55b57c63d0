"""The request bodies of the SQS operations, and the checks that several operations share.

Field names are those of the SQS API reference. As at Amazon, unknown fields are ignored; some clients rely on that.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from ayder.http.sqs.errors import SqsError, invalid_parameter

MAX_BATCH_ENTRIES: Final = 10
SEND_BATCH: Final = "SendMessageBatch"
NOT_UNICODE: Final = "\0"
"""Replaces a string of a ``SEND_BATCH`` request that is not valid Unicode. SQS forbids it, so that entry alone fails."""
_ENTRY_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,80}")
_RANGE_REASONS: Final = {
    "MaxNumberOfMessages": "Must be between 1 and 10, if provided.",
    "WaitTimeSeconds": "Must be >= 0 and <= 20, if provided.",
}
"""The parameters for which Amazon words the error differently."""


class _Body(msgspec.Struct, rename="pascal", gc=False):
    pass


class OnQueue(_Body):
    queue_url: str


# -- queues -------------------------------------------------------------------------------------------------------
class CreateQueue(_Body):
    queue_name: str
    attributes: dict[str, str | int] = {}
    tags: dict[str, str] = msgspec.field(default_factory=dict, name="tags")


class GetQueueUrl(_Body):
    queue_name: str
    account: str | None = msgspec.field(default=None, name="QueueOwnerAWSAccountId")
    """A cluster has one set of queues, which every account id refers to."""


class ListQueues(_Body):
    queue_name_prefix: str = ""
    max_results: int | None = None
    next_token: str | None = None


class ListDeadLetterSources(OnQueue):
    max_results: int | None = None
    next_token: str | None = None


class GetQueueAttributes(OnQueue):
    attribute_names: list[str] = []


class SetQueueAttributes(OnQueue):
    attributes: dict[str, str | int]


class TagQueue(OnQueue):
    tags: dict[str, str]


class UntagQueue(OnQueue):
    tag_keys: list[str]


class StartMoveTask(_Body):
    source_arn: str
    destination_arn: str = ""
    max_number_of_messages_per_second: int | None = None


class ListMoveTasks(_Body):
    source_arn: str
    max_results: int = 1


class CancelMoveTask(_Body):
    task_handle: str


# -- messages -----------------------------------------------------------------------------------------------------
class AttributeValue(_Body, omit_defaults=True):
    """The type and value of a message attribute, in requests and responses."""

    data_type: str
    string_value: str | None = None
    binary_value: bytes | None = None
    string_list_values: tuple[str, ...] = ()
    binary_list_values: tuple[bytes, ...] = ()


class Message(_Body):
    message_body: str
    delay_seconds: int | None = None
    message_attributes: dict[str, AttributeValue] | None = None
    message_system_attributes: dict[str, AttributeValue] | None = None
    message_deduplication_id: str | None = None
    message_group_id: str | None = None


class SendMessage(Message, kw_only=True):
    queue_url: str


class SendEntry(Message, kw_only=True):
    id: str


class SendMessageBatch(OnQueue):
    entries: list[SendEntry] = []


class ReceiveMessage(OnQueue):
    attribute_names: tuple[str, ...] = ()
    message_system_attribute_names: tuple[str, ...] = ()
    message_attribute_names: tuple[str, ...] = ()
    max_number_of_messages: int = 1
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    receive_request_attempt_id: str | None = None
    """Has no effect: the messages of a lost response are redelivered after their visibility timeout."""


class DeleteMessage(OnQueue):
    receipt_handle: str


class DeleteEntry(_Body):
    id: str
    receipt_handle: str


class DeleteMessageBatch(OnQueue):
    entries: list[DeleteEntry] = []


class ChangeVisibility(OnQueue):
    receipt_handle: str
    visibility_timeout: int


class ChangeVisibilityEntry(DeleteEntry):
    visibility_timeout: int | None = None


class ChangeVisibilityBatch(OnQueue):
    entries: list[ChangeVisibilityEntry] = []


def check_batch(operation: str, entries: Sequence[SendEntry | DeleteEntry]) -> None:
    """Raise ``SqsError`` unless a batch has one to ten entries with valid, distinct ids."""
    if not entries:
        raise SqsError("EmptyBatchRequest", f"There should be at least one {operation}RequestEntry in the request.")
    if len(entries) > MAX_BATCH_ENTRIES:
        message = f"Maximum number of entries per request are {MAX_BATCH_ENTRIES}. You have sent {len(entries)}."
        raise SqsError("TooManyEntriesInBatchRequest", message)
    ids = [entry.id for entry in entries]
    if not all(map(_ENTRY_ID.fullmatch, ids)):
        raise SqsError(
            "InvalidBatchEntryId",
            "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most 80 letters "
            "long.",
        )
    if len(set(ids)) < len(ids):
        repeated = next(entry_id for at, entry_id in enumerate(ids) if entry_id in ids[:at])
        raise SqsError("BatchEntryIdsNotDistinct", f"Id {repeated} repeated.")


def check_range(name: str, value: int, minimum: int, maximum: int) -> int:
    """Return ``value``, or raise ``SqsError`` if it is outside the inclusive range."""
    if not minimum <= value <= maximum:
        raise invalid_parameter(name, value, _RANGE_REASONS.get(name, f"{name} must be >= {minimum} and <= {maximum}."))
    return value
