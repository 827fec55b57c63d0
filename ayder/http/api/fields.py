"""Field types, and groups of fields, that the responses of several areas share."""

from __future__ import annotations

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta

from ayder.http.api.annotations import Named, OneOf

Count = Annotated[int, Meta(ge=0)]
Positive = Annotated[int, Meta(ge=1)]
Partition = Annotated[int, Meta(ge=0)]
Offset = Annotated[int, Meta(ge=0), "Position of a record in its partition"]
LogStartOffset = Annotated[Offset, "Oldest retained offset"]
HighWatermark = Annotated[Offset, "Offset that the next record will get"]
BatchId = Annotated[
    Count,
    "Log index of the write, or 0 if it is not in the log. It increases across restarts. The write is on disk once "
    "`last_synced_batch_id` reaches it",
]
NextAfter = Annotated[str | None, "Pass this as `after` to get the next page; null on the last page"]
Created = Annotated[bool, "False if it already existed"]
Changed = Annotated[bool, "False if it was already in the requested state"]
Duplicate = Annotated[bool, "Whether the idempotency key was seen before"]


class Ok(TypedDict):
    """The field with which a successful response begins."""

    ok: Literal[True]


class Administered(Ok):
    """The fields with which the response to an administrative request begins."""

    duplicate: NotRequired[
        Annotated[Literal[True], "Present if this repeats the response to an earlier use of the idempotency key"]
    ]


class LocalRead(TypedDict):
    as_of_index: NotRequired[Annotated[int, "With `consistency=local`"]]


class RocketEpoch(TypedDict):
    epoch: NotRequired[Annotated[str, "Rocket topics only: the epoch within which the offset is valid"]]


class RecordContent(TypedDict, total=False):
    key: Annotated[str, "The key, in text mode"]
    value: Annotated[str, "The value, in text mode, if it is valid UTF-8"]
    value_b64: Annotated[str, "Base64"]
    key_b64: Annotated[str, "Base64"]
    headers: dict[str, str]


class MessageFields(RecordContent):
    offset: Offset
    partition: Partition
    timestamp_ms: int


Message = Annotated[MessageFields, Named("Message")]


class WriteDetails(RocketEpoch, total=False):
    """The fields that ``write_acks.py`` adds to the response to a write."""

    warning: Annotated[str, "Present if the write succeeded, but probably not as it was meant"]
    ack: Annotated[dict[str, Any], "Replication details, with `receipt=1` or `ack`"]
    queue_us: Annotated[int, "With `timing=1`; microseconds"]
    recv_parse_us: Annotated[int, "With `timing=1`; microseconds"]
    server_us: Annotated[int, "With `timing=1`; microseconds"]
    produce_us: Annotated[int, "With `timing=1`; microseconds"]
    sync_wait_us: Annotated[int, "With `timing=1`; microseconds"]


class Durability(TypedDict):
    batch_id: BatchId
    sealed: bool
    durable: Annotated[bool, "True if synced to disk"]
    synced: bool | None


class Produced(Durability, WriteDetails):
    partition: Partition
    mode: Annotated[str, OneOf(("sealed", "memory", "rocket"))]
    duplicate: Duplicate


class Receipt(Ok, Produced):
    """The response to a request that stores one record. It is unrelated to the ``receipt`` of a delivery from a queue."""

    offset: Offset


class LoggedWrite(Durability, WriteDetails):
    """The fields of the response to a KV write or a transaction."""

    mode: Annotated[str, OneOf(("sealed", "memory"))]
    duplicate: NotRequired[Duplicate]


Cas = Annotated[Positive, "Version of the key. It increases with every change and is never reused"]
Revision = Annotated[Count, "Revision of the whole KV store, which increases by one with every change"]
ExpiresAt = Annotated[int, "Expiry time, as log time in Unix milliseconds; absent if the key never expires"]
