"""The type of error responses, and the groups of error codes that several endpoints share.

A route lists only the errors that are particular to it. The OpenAPI document adds those that follow from its method, scope and
body. ``NO_QUORUM`` marks a route that needs the leader.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, NotRequired, TypedDict

from ayder.http.api.annotations import OneOf
from ayder.http.api.erasures import UnknownOutput
from ayder.http.api.fields import Duplicate, LocalRead, Offset, Partition
from ayder.model.errors import ErrorCode

WRITE_ERRORS: Final = (ErrorCode.NO_QUORUM, ErrorCode.STORAGE_FULL, ErrorCode.SHUTTING_DOWN, ErrorCode.COMMIT_TIMEOUT)
READ_ERRORS: Final = (
    ErrorCode.TOPIC_NOT_FOUND,
    ErrorCode.PARTITION_NOT_FOUND,
    ErrorCode.NOT_ACCEPTABLE,
    ErrorCode.OFFSET_OUT_OF_RANGE,
    ErrorCode.OFFSET_BEYOND_END,
    ErrorCode.NO_QUORUM,
    ErrorCode.STORAGE_DAMAGED,
    ErrorCode.EPOCH_CHANGED,
)
SCHEMA_READ_ERRORS: Final = (ErrorCode.SCHEMA_NOT_FOUND, ErrorCode.NO_QUORUM, ErrorCode.KEYS_DAMAGED, ErrorCode.STORAGE_DAMAGED)

_CODES: Final = (*dict.fromkeys(code.wire for code in ErrorCode), "redirect_to_leader")


class Refusal(TypedDict):
    """A receipt or a job that a request did not change."""

    reason: str
    receipt: NotRequired[str]
    partition: NotRequired[Partition]
    offset: NotRequired[Offset]


class Redirect(TypedDict):
    status: int
    location: str


class Mistake(TypedDict):
    path: str
    message: str


class _Details(LocalRead, total=False):
    """The keyword arguments of ``AyderError``. A test fails if the source has one that is missing here."""

    leader_url: Annotated[str | None, "Where to send the request instead; null if no leader is known"]
    member_url: Annotated[str | None, "A current member, if this node was removed"]
    redirect: Redirect
    retry_after: Annotated[int, "Seconds to wait before a retry"]
    expected: Annotated[int | None, "The version or offset that a condition required"]
    current: Annotated[int | None, "The actual version or offset"]
    operation: Annotated[int, "Index in the transaction"]
    committed: Annotated[bool, "True if the write is stored, although not yet on every voter"]
    refused: Annotated[list[Refusal] | int, "The rejected receipts or jobs; for a transaction, their number"]
    member: Annotated[str, "The group member that has lost its lease or partition"]
    filter: Annotated[dict[str, str], "The queue's filter, which the request would have replaced"]
    combined_filter: Annotated[dict[str, str], "A filter that selects the records of that one and of the request's"]
    mistakes: list[Mistake]
    outputs: list[UnknownOutput]
    epoch: Annotated[str | None, "The topic's current epoch"]
    expired: Annotated[bool, "Whether the key has expired"]
    duplicate: Duplicate
    resource: Annotated[Literal["disk"], "With `storage_full`: the request must wait for disk space"]

    allow: list[str]
    codings: list[str]
    nodes: list[str]
    reasons: list[str]
    streams: list[str]
    topics: list[str]

    compatibility: str
    error_id: str
    group: str
    order: str
    parameter: str
    path: str
    reason: str
    replicas: str
    schedule: str
    schema: str
    scope: str
    storage: str
    stream: str
    topic: str
    topic_id: str

    batch_id: int
    dead_letters: int | None
    high_watermark: int
    in_flight: int
    latest_version: int
    limit_bytes: int
    line: int
    log_start_offset: int
    map_bytes: int
    max_bytes: int
    max_groups: int
    max_in_flight: int
    max_keys: int
    max_operations: int
    max_receipts: int
    max_records: int
    max_schedules: int
    max_topics: int
    offset: int
    oldest_revision: int
    partition: int
    partitions: int
    rate_limit: int
    rate_remaining: int
    rate_reset: int
    record: int
    revision: int
    version: int


class Error(_Details):
    ok: Literal[False]
    error: Annotated[str, OneOf(_CODES)]
    message: Annotated[str, "Human-readable description of the error"]
    outcome: Annotated[
        Literal["not_applied", "unknown"],
        "not_applied: the operation had no effect; unknown: retry with the same idempotency key",
    ]
