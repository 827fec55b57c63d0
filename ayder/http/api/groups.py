"""The responses about consumer groups and their commits."""

from __future__ import annotations

from typing import Annotated, NotRequired, TypedDict

from ayder.http.api.fields import BatchId, Count, HighWatermark, LogStartOffset, NextAfter, Offset, Ok, Partition, RocketEpoch

_Unprocessed = Annotated[Count, "Records not yet processed"]
_LagSeconds = Annotated[Count, "Age of the oldest of them; for a queue, the queue's lag"]
_Removed = Annotated[Count, "Records that were deleted before the group had committed them"]


class Lag(TypedDict):
    lag: _Unprocessed
    lag_seconds: _LagSeconds
    removed: _Removed


class GroupSummary(TypedDict):
    """A group in a list. It has a lag only if the list is restricted to one topic."""

    group: str
    partitions: Count
    lag: NotRequired[_Unprocessed]
    lag_seconds: NotRequired[_LagSeconds]
    removed: NotRequired[_Removed]


class GroupList(Ok):
    groups: list[GroupSummary]
    next_after: NextAfter


class TopicLag(Lag):
    topic: str


class PartitionStatus(TypedDict):
    topic: str
    partition: Partition
    committed_offset: Annotated[Offset | None, "Offset of the last processed record; null if there is none"]
    committed_at_ms: Annotated[int | None, "Time of the commit; null if unknown"]
    log_start_offset: LogStartOffset
    high_watermark: HighWatermark
    lag: _Unprocessed


class Group(Ok, Lag):
    group: str
    topics: list[TopicLag]
    partitions: list[PartitionStatus]


class ResetPosition(TypedDict):
    partition: Partition
    next_offset: Offset


class GroupReset(Ok):
    group: str
    topic: str
    partitions: list[ResetPosition]
    batch_id: int


class GroupDeleted(Ok):
    group: str
    deleted: bool
    queues: NotRequired[Annotated[Count, "Number of queues that were deleted with the group"]]
    batch_id: int


class CommitResult(Ok, RocketEpoch):
    ignored: bool
    adjusted: NotRequired[bool]


class Committed(Ok, RocketEpoch):
    batch_id: BatchId
    ignored: NotRequired[Annotated[bool, "Whether the commit was ignored because it would have moved the offset backwards"]]
    adjusted: NotRequired[
        Annotated[bool, "Whether the offset was the end of the partition, so that all earlier records count as processed"]
    ]
    results: NotRequired[list[CommitResult]]
    durable: NotRequired[Annotated[bool, "False for rocket topics"]]
