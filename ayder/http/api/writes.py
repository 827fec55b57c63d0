"""The responses to batches and transactions. The response to a single record is ``fields.Receipt``."""

from __future__ import annotations

from typing import Annotated, NotRequired, TypedDict

from ayder.http.api.fields import (
    Cas,
    Count,
    ExpiresAt,
    LoggedWrite,
    Offset,
    Ok,
    Partition,
    Positive,
    Produced,
    Revision,
)


class PartitionReceipt(TypedDict):
    partition: Partition
    first_offset: Offset
    count: Positive
    duplicate: bool


class BatchReceipt(Ok, Produced):
    first_offset: Offset
    count: Count
    results: NotRequired[list[PartitionReceipt]]
    partitions: NotRequired[Annotated[list[Partition], "With `Ayder-List-Partitions: 1`, the partition of each record"]]


class OperationResult(TypedDict, total=False):
    partition: Partition
    offset: Offset
    cas: Cas
    expires_at_ms: ExpiresAt
    deleted: bool
    revision: Revision
    committed_offset: Annotated[Count, "The group's committed offset after the transaction"]
    acked: Annotated[Count, "Records acknowledged"]
    nacked: Annotated[Count, "Records nacked"]
    committed_cursor: Annotated[str, "For the commit of a cursor"]


class Transacted(Ok, LoggedWrite):
    results: list[OperationResult]
