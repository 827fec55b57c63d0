"""JSON Schemas (2020-12) of responses, for the OpenAPI document.

Request body schemas are not here; they are generated from the classes that decode the bodies.

``fields(required, optional)`` builds an object's schema, and the private constants hold properties that several responses share.
The ``Receipt`` schemas are responses to produce requests, whereas a ``receipt`` field identifies a delivery from a queue.
"""

from __future__ import annotations

from typing import Final

from ayder.config.webhook_settings import SCHEME_NAMES
from ayder.http.openapi.json_schema import (
    ANY_OBJECT,
    OK,
    Schema,
    array,
    boolean,
    described,
    fields,
    integer,
    nullable,
    reference,
    text,
)
from ayder.model.errors import ErrorCode

# -- records, queues, queries and keys ----------------------------------------------------------------------------
_OFFSET: Final = integer("Position of a record in its partition", minimum=0)
_LOG_START: Final = integer("Oldest retained offset", minimum=0)
_HIGH_WATERMARK: Final = integer("Offset that the next record will get", minimum=0)
_BATCH_ID: Final = integer(
    "Log index of the write, or 0 if it is not in the log. It increases across restarts. The write is on disk once "
    "`last_synced_batch_id` reaches it",
    minimum=0,
)
_KEEP: Final = {"keep_unfinished": boolean("Present if the time limit spares records that a queue has not finished")}
_LIMITS: Final = {"ttl_ms": nullable(integer("0: no limit")), "max_bytes": nullable(integer("0: no limit"))}
_DURABLE: Final = {
    "partition": integer(minimum=0), "batch_id": _BATCH_ID, "sealed": boolean(), "durable": boolean("True if synced to disk"),
    "mode": text(choices=("sealed", "memory", "rocket")), "synced": nullable(boolean()),
    "duplicate": boolean("Whether the idempotency key was seen before"),
}  # fmt: skip
_EPOCH: Final = {"epoch": text("Rocket topics only: the epoch within which the offset is valid")}
_RECEIPT_EXTRAS: Final = {
    **_EPOCH, "warning": text("Present if retention will delete a delayed record before it is due"),
    "ack": described("Replication details, with `receipt=1` or `ack`", ANY_OBJECT),
    **{
        name: integer("With `timing=1`; microseconds")
        for name in ("queue_us", "recv_parse_us", "server_us", "produce_us", "sync_wait_us")
    },
}  # fmt: skip
_CAS: Final = integer("Version of the key. It increases with every change and is never reused", minimum=1)
_REVISION: Final = integer("Revision of the whole KV store, which increases by one with every change", minimum=0)
_RETRIED: Final = {"duplicate": boolean("Whether the idempotency key was seen before")}
_KV_DURABLE: Final = {
    "sealed": boolean(), "durable": boolean("True if synced to disk"), "mode": text(choices=("sealed", "memory")),
    "synced": nullable(boolean()), "batch_id": _BATCH_ID,
}  # fmt: skip
_EXPIRES: Final = integer("Expiry time, as log time in Unix milliseconds; absent if the key never expires")
_WATCHED: Final = {
    "changes": array(reference("KeyChange")),
    "next_since": _REVISION,
    "truncated": boolean("With `watch=1`: whether more changes are available now"),
}
_KEY_FIELDS: Final = {
    "key": text("The key, if it is valid UTF-8"),
    "key_b64": text("The key in base64, if it is not valid UTF-8"),
}
_NEXT_AFTER: Final = nullable(text("Pass this as `after` to get the next page; null on the last page"))
_TOPIC: Final = {
    "topic": text(), "storage": text(), "write_mode": nullable(text()), "retention": fields(_LIMITS, _KEEP),
}  # fmt: skip
_TOPIC_SCHEMA: Final = {
    "schema": described("The schema against which the topic's values are validated", fields({
        "name": text(), "version": nullable(integer("Null means the latest")), "encoding": text(choices=("json", "binary")),
        "framing": text(choices=("none", "confluent")),
    })),
}  # fmt: skip
_VERSION: Final = integer("Version number within this schema name", minimum=1)
_SCHEMA_ID: Final = integer("Registry-wide id of this version, as used in Confluent framing", minimum=1)
_COMPATIBILITY: Final = text(choices=("none", "backward", "forward", "full"))
_CREATED: Final = boolean("False if it already existed")
_CHANGED: Final = boolean("False if it was already in the requested state")
_LOCAL: Final = {"as_of_index": integer("With `consistency=local`")}
_MESSAGE_EXTRAS: Final = {
    "key": text("The key, in text mode"), "value": text("The value, in text mode, if it is valid UTF-8"),
    "value_b64": text("Base64"), "key_b64": text("Base64"),
    "headers": {"type": "object", "additionalProperties": {"type": "string"}},
}  # fmt: skip
_GROUP_LAG: Final = {
    "lag": integer("Records not yet processed", minimum=0),
    "lag_seconds": integer("Age of the oldest of them; for a queue, the queue's lag", minimum=0),
    "removed": integer("Records that were deleted before the group had committed them", minimum=0),
}
_GROUP_PARTITION: Final = {
    "topic": text(), "partition": integer(minimum=0),
    "committed_offset": nullable(integer("Offset of the last processed record; null if there is none", minimum=0)),
    "committed_at_ms": nullable(integer("Time of the commit; null if unknown")),
    "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK, "lag": integer("Records not yet processed", minimum=0),
}  # fmt: skip
_QUEUE_COUNTS: Final = {
    "ready": integer("Records not yet delivered to any worker", minimum=0),
    "in_flight": integer("Records currently leased to workers", minimum=0),
    "delayed": integer("Records that were read but are not leased, such as those waiting for their delivery time", minimum=0),
    "dead": integer("Total number of records dead-lettered", minimum=0),
    "removed": integer("Total number of unacknowledged records that retention removed", minimum=0),
    "oldest_ms": nullable(integer("Age of the oldest unacknowledged record; null if there is none", minimum=0)),
    "paused": boolean("Whether delivery is paused"),
    "lag_seconds": integer("Longest time that a due record has waited for a worker", minimum=0),
    "dead_letters": nullable(integer("Dead letters that can still be redriven; null while they are being counted", minimum=0)),
}  # fmt: skip
_JOB: Final = {"partition": integer(minimum=0), "offset": _OFFSET}
_JOB_STATES: Final = ("waiting", "delayed", "leased", "retrying", "dead")
_JOB_DETAILS: Final = {
    "attempt": integer("Deliveries so far", minimum=0), "ends_in_ms": integer("Remaining lease or delay time", minimum=0),
    "reason": nullable(text("Why the last attempt failed")), "timestamp_ms": integer(), "key": text(),
    "preview": text("The first 256 bytes of the value, as text"), "value_bytes": integer(minimum=0),
}  # fmt: skip
_HOLDER: Final = {
    "worker": nullable(text("The worker that holds a leased job; null if its name is not known")),
    "running_ms": integer("Time since that worker received it", minimum=0),
}
_DEAD_LETTER: Final = {"dead_letter": described("The position of a dead job in the dead-letter topic", fields(_JOB))}
_REJECTED_JOBS: Final = {"refused": described("Jobs that were not changed", array(fields({**_JOB, "reason": text()})))}
_REFUSALS: Final = array(fields({"reason": text()}, {"receipt": text(), **_JOB}))
_LONG_DELAY: Final = {"warning": text("Present if the delay is longer than the retention")}
_DEAD_LETTER_SCAN: Final = {
    "looked_at": integer("Number of dead letters examined", minimum=0),
    "more": boolean("Whether there may be more dead letters that this request did not examine"),
}
_DEAD_LETTER_REST: Final = {
    "next_cursor": text("Send it as `cursor` to continue"), "failed": integer("Selected dead letters that were not handled"),
    "schema_mismatches": integer("How many of the `failed` the topic's schema rejects"), **_REJECTED_JOBS,
}  # fmt: skip
_PROBLEM_KINDS: Final = ("full", "stuck", "misconfigured", "paused", "retaining")
_QUEUE_EXTRAS: Final = {
    "acked_attempts": integer("Attempts acknowledged since the leader started", minimum=0),
    "failed_attempts": integer("Attempts that have failed since the leader started", minimum=0),
    "problems": array(fields({"kind": text(choices=_PROBLEM_KINDS), "message": text()})),
    "states": described("With `states=1`: the number of jobs in each state", fields({
        **dict.fromkeys(("waiting", "delayed", "leased", "retrying"), integer(minimum=0)),
        "unchecked": integer("Waiting jobs that were not examined for a delay", minimum=0),
    })),
}  # fmt: skip
_QUEUE_SETTINGS: Final = {
    "topic": text(), "group": text(), "order": text(choices=("none", "key", "partition")),
    "max_attempts": nullable(integer("Null means unlimited", minimum=1)), "dead_letter": nullable(text("Dead-letter topic")),
    "backoff_ms": array(integer(minimum=0)),
}  # fmt: skip
_REJECTED: Final = {
    "refused": described("Receipts that are no longer valid", array(fields({
        "receipt": text(), "reason": text(choices=("finished", "taken_over", "given_back", "too_early", "ended")),
    }))),
}  # fmt: skip
_OFFSETS: Final = {"type": "object", "additionalProperties": _OFFSET}
_STOP_REASONS: Final = ["limit", "emit_rows", "max_rows", "max_bytes", "max_ms", "memory"]
_COMPLETENESS: Final = {
    "truncated": boolean("Whether a limit ended the query early; continue from the next offsets"),
    "stopped_by": {"type": ["string", "null"], "enum": [*_STOP_REASONS, None]},
}
_COMPLETENESS_EXTRAS: Final = {
    **_LOCAL, "explain": described("With `explain`", ANY_OBJECT),
    "warnings": described("Human-readable notes about data that was skipped or may have been misinterpreted", array(text())),
    "deleted": integer("Number of records that were deleted before the query or join had read them", minimum=1),
    "incomplete": text("Why the result lacks input, such as a limit or retention, and how to get the complete result"),
}  # fmt: skip
_STREAM_ROW: Final = fields({"key": text(), "value": ANY_OBJECT})
_STREAM_STATE: Final = text(choices=("running", "paused", "failed"))
_ERROR_DETAILS: Final = {
    "leader_url": nullable(text("Where to send the request instead; null if no leader is known")),
    "member_url": nullable(text("A current member, if this node was removed")),
    "redirect": fields({"status": integer(), "location": text()}), "retry_after": integer("Seconds to wait before a retry"),
    "expected": nullable(integer("The version or offset that a condition required")),
    "current": nullable(integer("The actual version or offset")), "operation": integer("Index in the transaction"),
    "committed": boolean("True if the write is stored, although not yet on every voter"),
    "refused": described("The rejected receipts or jobs; for a transaction, their number", {"anyOf": [_REFUSALS, integer()]}),
    "mistakes": array(fields({"path": text(), "message": text()})), "epoch": nullable(text("The topic's current epoch")),
    "expired": boolean("Whether the key has expired"), **_RETRIED, **_LOCAL,
    **dict.fromkeys(("allow", "codings", "nodes", "reasons", "streams", "topics"), array(text())),
    **dict.fromkeys((
        "compatibility", "error_id", "group", "order", "parameter", "path", "reason", "replicas", "schedule", "schema", "scope",
        "storage", "stream", "topic", "topic_id",
    ), text()),
    **dict.fromkeys((
        "batch_id", "high_watermark", "in_flight", "latest_version", "limit_bytes", "line", "log_start_offset", "map_bytes",
        "max_bytes", "max_groups", "max_in_flight", "max_keys", "max_operations", "max_receipts", "max_records", "max_schedules",
        "max_topics", "offset", "oldest_revision", "partition", "partitions", "rate_limit", "rate_remaining", "rate_reset",
        "record", "revision", "version",
    ), integer()),
}  # fmt: skip

_DATA_RESPONSES: Final[dict[str, Schema]] = {
    "Error": fields(
        {
            "ok": {"type": "boolean", "const": False},
            "error": text(choices=(*dict.fromkeys(code.wire for code in ErrorCode), "redirect_to_leader")),
            "message": text("Human-readable description of the error"),
            "outcome": text("not_applied: the operation had no effect; unknown: retry with the same idempotency key",
                            choices=("not_applied", "unknown")),
        },
        _ERROR_DETAILS,
    ),
    "Receipt": fields({**OK, "offset": _OFFSET, **_DURABLE}, _RECEIPT_EXTRAS),
    "BatchReceipt": fields(
        {**OK, "first_offset": _OFFSET, "count": integer(minimum=1), **_DURABLE},
        {**_RECEIPT_EXTRAS, "results": array(fields({
            "partition": integer(minimum=0), "first_offset": _OFFSET, "count": integer(minimum=1), "duplicate": boolean(),
        }))},
    ),
    "Message": fields({"offset": _OFFSET, "partition": integer(minimum=0), "timestamp_ms": integer()}, _MESSAGE_EXTRAS),
    "Page": fields(
        {
            "messages": array(reference("Message")), "count": integer(minimum=0), "next_offset": _OFFSET,
            "committed_offset": nullable(integer()), "truncated": boolean("Whether more records are available now"),
            "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK,
        },
        {"skipped_to": integer("The log start offset, if reading began there because earlier records had expired"),
         **_LOCAL, **_EPOCH},
    ),
    "TopicPage": fields(
        {
            "messages": array(reference("Message")), "count": integer(minimum=0),
            "next_cursor": text("Cursor for the next page. It never skips a record that was not sent"),
            "truncated": boolean("Whether more records are available now"),
        },
        {"skipped": described("Ranges that retention deleted before they were read", array(fields({
            "partition": integer(minimum=0), "from": _OFFSET, "log_start_offset": _LOG_START,
        }))),
         **_LOCAL, **_EPOCH},
    ),
    "TopicCreated": fields({**OK, "topic": text(), "partitions": integer(minimum=1), "created": _CREATED}),
    "TopicGrown": fields(
        {**OK, "topic": text(), "partitions": integer(minimum=1), "changed": _CHANGED},
        {"warning": text("How the change affects per-key ordering")},
    ),
    "Erasure": fields({
        **OK, "id": integer("Erasure id, for `GET /broker/erase/{id}`"), "since_ms": integer("Start time, in Unix milliseconds"),
        "topics": array(text()), "done": boolean("Whether every member has erased the data"),
        "members": {"type": "object", "additionalProperties": {"type": "boolean"}},
        "archive_hours": nullable({"type": "number", "description": "Maximum hours from `done` to `archive_done`"}),
        "archive_done": nullable({"type": "boolean", "description": "Whether the data is gone from the archive"}),
    }),
    "ValueType": fields({**OK, "topic": text(), "type": {"description": "The type of the values; null without a schema"}}),
    "DecodedValues": fields({**OK, "values": array(fields({}, {
        "json": text("The decoded value, as JSON text"), "error": text("Why the value cannot be decoded"),
    }))}),
    "EncodedValue": fields({**OK, "value_b64": text("The value to produce, in Base64")}),
    "TopicDeleted": fields({**OK, "topic": text(), "deleted": boolean()}),
    "TopicList": fields({
        **OK, "topics": array(fields({**_TOPIC, "partitions": integer(minimum=1)}, {
            **_TOPIC_SCHEMA, "records": integer(minimum=0), "bytes": integer(minimum=0),
            "retention_applied": fields({"ttl_ms": integer(minimum=0), "max_bytes": integer(minimum=0)}, _KEEP),
        })), "next_after": _NEXT_AFTER,
    }),
    "Topic": fields({
        **OK, **_TOPIC, "topic_id": text("Changes when the topic is deleted and recreated"),
        "partition_count": integer(minimum=1),
        "partitions": array(fields({
            "partition": integer(minimum=0), "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK,
            "bytes": integer("Size of the retained values and keys", minimum=0), "retention": fields(_LIMITS, _KEEP),
        })),
    }, {**_EPOCH, **_TOPIC_SCHEMA, "last_erasure": integer("The newest erasure in any topic, for a transaction's `check`"),
        "had_schema": boolean("The topic's schema was removed, and still decodes its earlier records")}),
    "TopicSchemaSet": fields({
        **OK, "topic": text(), "schema": nullable(_TOPIC_SCHEMA["schema"]), "changed": _CHANGED,
    }, {"warnings": array(text())}),
    "SchemaRegistered": fields({
        **OK, "name": text(), "version": _VERSION, "id": _SCHEMA_ID, "created": _CREATED,
    }, {"warnings": array(text())}),
    "SchemaList": fields(
        {
            **OK, "next_after": _NEXT_AFTER,
            "schemas": array(fields({
                "name": text(), "version": integer("Latest version", minimum=1), "id": _SCHEMA_ID,
                "versions": integer("Number of versions", minimum=1), "compatibility": _COMPATIBILITY,
            })),
        },
        _LOCAL,
    ),
    "Ticket": fields({**OK, "url": text("The stream's URL with the ticket"), "ticket": text(), "expires_at_ms": integer()}),
    "Schema": fields(
        {
            **OK, "name": text(), "version": _VERSION, "id": _SCHEMA_ID, "type": text(choices=("avro", "proto")),
            "schema": text("The schema text, as registered"), "message": nullable(text("Protobuf only: the message type")),
            "compatibility": _COMPATIBILITY, "schemaType": text("`type` for Confluent's clients", choices=("AVRO", "PROTOBUF")),
        },
        _LOCAL,
    ),
    "SchemaVersions": fields(
        {
            **OK, "name": text(), "compatibility": _COMPATIBILITY,
            "versions": array(fields({"version": _VERSION, "id": _SCHEMA_ID})),
        },
        _LOCAL,
    ),
    "SchemaChecked": fields({
        **OK, "name": text(), "compatible": boolean("Whether the schema could be registered"), "reasons": array(text()),
        "compatibility": _COMPATIBILITY, "latest_version": nullable(integer()),
        "version": nullable(integer("The existing version, if the schema is already registered")),
    }, {"warnings": array(text())}),
    "SchemaDeleted": fields({
        **OK, "name": text(), "deleted": boolean(), "versions": array(_VERSION),
    }, {"warnings": array(text())}),
    "RetentionSet": fields({
        **OK, "ttl_applied": boolean(), "size_applied": boolean(), "sealed_bytes_after": integer(minimum=0),
    }),
    "DeletedBefore": fields({
        **OK, "deleted_count": integer(minimum=0), "freed_bytes": integer("Size of the deleted values and keys", minimum=0),
        "log_start_offset": _LOG_START,
    }),
    "Transacted": fields(
        {**OK, **_KV_DURABLE,
         "results": array(fields({}, {
             "partition": integer(minimum=0), "offset": _OFFSET, "cas": _CAS, "expires_at_ms": _EXPIRES, "deleted": boolean(),
             "revision": _REVISION, "committed_offset": integer("The group's committed offset after the transaction", minimum=0),
             "acked": integer("Records acknowledged", minimum=0), "nacked": integer("Records nacked", minimum=0),
             "committed_cursor": text("For the commit of a cursor"),
         }))},
        {**_RETRIED, **_RECEIPT_EXTRAS},
    ),
    "Committed": fields(
        {**OK, "batch_id": _BATCH_ID},
        {"ignored": boolean("Whether the commit was ignored because it would have moved the offset backwards"),
         "adjusted": boolean("Whether the offset was the end of the partition, so that all earlier records count as processed"),
         "results": array(fields({**OK, "ignored": boolean()}, {"adjusted": boolean(), **_EPOCH})),
         "durable": boolean("False for rocket topics"), **_EPOCH},
    ),
    "GroupList": fields({
        **OK, "groups": array(fields(
            {"group": text(), "partitions": integer(minimum=0)}, _GROUP_LAG
        )), "next_after": _NEXT_AFTER,
    }),
    "GroupReset": fields({
        **OK, "group": text(), "topic": text(), "batch_id": integer(),
        "partitions": array(fields({"partition": integer(minimum=0), "next_offset": _OFFSET})),
    }),
    "GroupDeleted": fields(
        {**OK, "group": text(), "deleted": boolean(), "batch_id": integer()},
        {"queues": integer("Number of queues that were deleted with the group", minimum=0)},
    ),
    "Group": fields({
        **OK, "group": text(), **_GROUP_LAG, "topics": array(fields({"topic": text(), **_GROUP_LAG})),
        "partitions": array(fields(_GROUP_PARTITION)),
    }),
    "Received": fields({
        "messages": array(fields(
            {
                "offset": _OFFSET, "partition": integer(minimum=0), "timestamp_ms": integer(),
                "receipt": text("Receipt with which to ack or nack the record, or extend its lease"),
                "attempt": integer("Delivery attempt, starting at 1", minimum=1),
            },
            _MESSAGE_EXTRAS,
        )),
        "count": integer(minimum=0),
    }, {"acked": integer("With `ack`: number of records acknowledged", minimum=0), **_REJECTED,
        "paused": boolean("Present if the response is empty and the queue is paused"),
        "order": text("Present if the worker owns partitions, which it should release when it exits", choices=("partition",)),
        "incomplete": boolean("True if the response is empty although records may be due; send the request again")}),
    "RecordsReleased": fields({**OK, "released": integer(minimum=0), **_REJECTED}, _LONG_DELAY),
    "Acked": fields({**OK, "acked": integer(minimum=1), **_REJECTED, "batch_id": _BATCH_ID}),
    "Nacked": fields(
        {**OK, "nacked": integer(minimum=1), **_REJECTED},
        {"batch_id": _BATCH_ID, "dead": integer("Number of nacked records that were dead-lettered", minimum=0), **_LONG_DELAY},
    ),
    "Extended": fields({**OK, "extended": integer(minimum=1), **_REJECTED, "batch_id": _BATCH_ID}),
    "QueuePut": fields({**OK, **_QUEUE_SETTINGS}, {"warning": text("Present if the retry delays exceed the retention")}),
    "QueueList": fields({
        **OK, "queues": array(fields(_QUEUE_SETTINGS | _QUEUE_COUNTS, _QUEUE_EXTRAS)), "next_after": _NEXT_AFTER,
    }),
    "Queue": fields(
        {**OK, **_QUEUE_SETTINGS, **_QUEUE_COUNTS, "records": array(fields({
            "partition": integer(minimum=0), "offset": _OFFSET, "attempt": integer(minimum=0),
            "state": text(choices=("in_flight", "delayed")), "ends_in_ms": integer("Remaining lease or delay time", minimum=0),
        }, {"due": boolean("Present if a delayed record can be delivered now"),
            "reason": text("Why the last attempt failed, if the record awaits a retry"), **_HOLDER})),
         "recent_workers": array(fields({"worker": nullable(text()), "polled_ms_ago": integer(minimum=0)}, {
            "leased": integer("Jobs that it holds", minimum=0), "running_ms": nullable(integer("Age of its oldest lease")),
         })),
         "due": integer("Delayed records that can be delivered now, such as released ones", minimum=0)},
        {"workers": described("With partition ordering, the worker of each partition", array(nullable(text()))), **_QUEUE_EXTRAS,
         "history": array(fields(dict.fromkeys(("start_ms", "duration_ms", "acked", "failed"), integer()))),
         "webhook": reference("WebhookDelivery")},
    ),
    "Redriven": fields({**OK, "redriven": integer(minimum=0), **_DEAD_LETTER_SCAN}, _DEAD_LETTER_REST),
    "Discarded": fields({**OK, "discarded": integer(minimum=0), **_DEAD_LETTER_SCAN}, _DEAD_LETTER_REST),
    "QueuePaused": fields({**OK, "paused": boolean(), "in_flight": integer("Records that are still leased", minimum=0)}),
    "Cancelled": fields({**OK, "cancelled": integer(minimum=1), **_REJECTED_JOBS}),
    "MadeDue": fields({**OK, "due": integer(minimum=1), **_REJECTED_JOBS}),
    "DeadLettered": fields({**OK, "dead": integer(minimum=1), "refused": _REFUSALS}),
    "JobList": fields({**OK, "next_cursor": nullable(text("Null on the last page")), "jobs": array(fields({
        **_JOB, "state": text(choices=_JOB_STATES), **_JOB_DETAILS,
    }, _DEAD_LETTER | _HOLDER))}),
    "Job": fields({**OK, **_JOB, "state": text(choices=(*_JOB_STATES, "finished"))}, {
        **_JOB_DETAILS, **_DEAD_LETTER, **_HOLDER, "record": reference("Message"),
        "record_topic": text("The topic of `record`, which for a dead job is the dead-letter topic"),
        "last_failure": fields({"attempt": integer(minimum=0), "reason": text()}),
    }),
    "QueueDeleted": fields(
        {**OK, "topic": text(), "group": text(), "deleted": boolean("Whether the queue existed")},
        {"warning": text("Present if a worker was using the queue")},
    ),
    "Purged": fields({**OK, "purged": integer("Records", minimum=0)}),
    "QueryResponse": {"anyOf": [reference(name) for name in ("QueryResult", "JoinResult", "TranslatedQuery")]},
    "TranslatedQuery": fields({**OK, "request": ANY_OBJECT, "limit": nullable(integer()), "warnings": array(text())}),
    "QueryResult": fields(
        {
            **OK, "rows": array(ANY_OBJECT), "aggregates": array(ANY_OBJECT),
            "source": fields(
                {"topic": text(), "group": nullable(text()), "consumed": integer("Records read", minimum=0)},
                {
                    "partition": integer(minimum=0), "next_offset": _OFFSET, "partitions": {}, "next_offsets": _OFFSETS,
                    "skipped_to": {},
                },
            ),
            "stats": fields({
                **{name: integer(minimum=0) for name in ("scanned", "matched", "undecodable", "late", "without_time", "groups")},
                "watermark_ms": nullable(integer("Event-time watermark, if the query sets an allowed lateness")),
                "without_number": {"type": "object", "additionalProperties": integer(minimum=0)},
            }),
            **_COMPLETENESS,
        },
        _COMPLETENESS_EXTRAS,
    ),
    "JoinResult": fields(
        {
            **OK,
            "rows": array(fields({
                "key": text("Human-readable form of the join key"), "key_parts": array({}), "left_ts_ms": nullable(integer()),
                "right_ts_ms": nullable(integer()), "left": {}, "right": {},
            })),
            "next_offsets": fields({"left": {}, "right": {}}),
            "next_skip_rows": integer("Pass this as `emit.skip_rows`, together with `next_offsets`, to continue", minimum=0),
            "stats": fields({
                **{
                    name: integer(minimum=0) for side in ("left", "right")
                    for name in (
                        f"{side}_scanned", f"{side}_consumed", f"{side}_undecodable", f"{side}_without_key",
                        f"{side}_without_time", f"{side}_late", f"outer_{side}",
                    )
                },
                "rows": integer(minimum=0), "watermark_ms": integer(), "dedupe_once": boolean(),
            }),
            **_COMPLETENESS,
        },
        {**_COMPLETENESS_EXTRAS, "end_offsets": fields({"left": {}, "right": {}})},
    ),
    "StreamPut": fields(OK, {
        "stream": text(), "created": boolean("False if the stream already existed with this definition"), "dry_run": boolean(),
        "rows": array(_STREAM_ROW), "table": array(_STREAM_ROW), "truncated": boolean("Whether the preview is partial"),
        "records_in": integer(minimum=0), "undecodable": integer(minimum=0), "late": integer(minimum=0),
        "watermark_ms": nullable(integer()), "warnings": array(text()),
    }),
    "StreamList": fields({
        **OK, "streams": array(fields({"stream": text(), "state": _STREAM_STATE, "lag": integer(minimum=0)}, {
            "problem": text("Why the stream failed, or which records it dropped if it did so in the last 10 minutes"),
        })),
    }),
    "Stream": fields({
        **OK, "stream": text(), "state": _STREAM_STATE, "reason": nullable(text("Why the stream failed")),
        "waits_for": nullable(text("What is currently blocking the stream; known only on the leader")),
        "steps": integer("Number of steps committed to the log", minimum=0),
        "stepped_at_ms": integer("Time of the last step; 0 if there has been none", minimum=0),
        "inputs": array(fields({
            "topic": text(), "partition": integer(minimum=0), "next_offset": _OFFSET, "lag": integer(minimum=0),
        })),
        "lag": integer("Input records not yet processed", minimum=0), "watermark_ms": nullable(integer()),
        **{
            name: integer("Total since the stream was created", minimum=0)
            for name in ("records_in", "rows_out", "undecodable", "late", "without_time", "without_key")
        },
        "dropping": boolean("Whether the stream dropped records in the last 10 minutes"),
        "rules": integer("Version of the rules for interpreting records", minimum=1), "definition": ANY_OBJECT,
    }, {
        "without_number": integer("Values that numeric measures have skipped since the stream was created", minimum=1),
        "warnings": described("Notes on the records read since the stream last started; leader only", array(text())),
    }),
    "StreamChanged": fields({**OK, "stream": text()}, {
        "state": _STREAM_STATE, "changed": _CHANGED, "deleted": boolean(),
        "warnings": array(text("Why the resumed stream will fail again")),
    }),
    "KeyPut": fields({**OK, "cas": _CAS, **_KV_DURABLE}, {"expires_at_ms": _EXPIRES, **_RETRIED, **_RECEIPT_EXTRAS}),
    "KeyDeleted": fields({**OK, "deleted": boolean("False if the key did not exist"), **_KV_DURABLE},
                          {"revision": _REVISION, **_RETRIED, **_RECEIPT_EXTRAS}),
    "KeyValue": fields(
        {},
        {"cas": _CAS, "value": text("Base64"), **_LOCAL,
         "ttl_ms": integer("With /meta: remaining time to live; 0 if the key never expires", minimum=0),
         **OK, "count": integer(minimum=0), "revision": _REVISION, **_WATCHED},
    ),
    "NamespaceList": fields({**OK, "namespaces": array(text()), "next_after": _NEXT_AFTER}),
    "KeyList": fields(
        {**OK, "count": integer(minimum=0), "revision": _REVISION},
        {
            "items": array(fields(
                {"cas": _CAS}, {**_KEY_FIELDS, "expires_at_ms": _EXPIRES, "value": text("Base64, with `values=1`")},
            )),
            "next_after": _NEXT_AFTER,
            "next_after_b64": text("Replaces `next_after` if that key is not UTF-8; pass it as `after_b64`"),
            "log_time_ms": integer("Current log time, which determines expiry, in Unix milliseconds"),
            **_LOCAL,
            **_WATCHED,
        },
    ),
    "KeyChange": fields(
        {"revision": _REVISION, "type": text(choices=("put", "delete", "expire"))},
        {**_KEY_FIELDS, "cas": _CAS, "value": text("For a put: the value in base64"), "expires_at_ms": _EXPIRES},
    ),
}  # fmt: skip

# -- health, storage and cluster ----------------------------------------------------------------------------------
_FREED: Final = {"freed_bytes": integer("Disk space freed, in bytes", minimum=0)}
_RESOURCE_LIMIT: Final = fields({
    "limit": nullable(integer("Null means unlimited")), "wanted": integer("Peak amount that the current settings may require"),
})  # fmt: skip
_ADMIN_RESPONSES: Final[dict[str, Schema]] = {
    "Health": fields({"ok": {"type": "integer", "const": 1}}),
    "Readiness": fields({
        "ready": boolean(), "reasons": array(text()), "warnings": array(text("A problem that needs an operator's attention")),
        "role": text(choices=("leader", "follower", "candidate")), "leader": nullable(text()), "term": integer(),
        "commit_index": integer(), "applied_index": integer(),
    }),
    "TrafficHistory": fields({**OK, "now_ms": integer(), "interval_ms": integer(), "figures": {
        "type": "object", "description": "Values of each metric by name, oldest first. All lists have the same length",
        "additionalProperties": array({"type": ["number", "null"]}),
    }}),
    "SealedStatus": fields({
        **OK, "last_synced_batch_id": integer("Highest `batch_id` that is on disk", minimum=0), "commit_index": integer(),
        "applied_index": integer(), "first_index": integer(), "segments": integer(), "sealed_segments": integer(),
        "sealed_bytes": integer("Size of all segments"), "packed_bytes": integer("Size of the packed segments"),
        "payload_bytes": integer("Size of the retained keys and values"),
    }),
    "Checkup": fields({
        **OK, "node_id": text(), "release": text(),
        "clock_synchronised": nullable(boolean("Whether the kernel reports a synchronised clock; null if unknown")),
        "open_files": _RESOURCE_LIMIT, "memory_bytes": _RESOURCE_LIMIT, "address_space_bytes": _RESOURCE_LIMIT,
        "cpu": fields({
            "count": integer(minimum=1), "workers": integer("The number of frontend processes", minimum=0),
            "busiest_share": {"type": "number", "description": "The event loop's highest share of a CPU in the last hour"},
        }),
        "disk": nullable(fields({
            "free_bytes": integer(minimum=0), "total_bytes": integer(minimum=0), "reserve_bytes": integer(minimum=0),
            "segment_bytes": integer(minimum=0),
        })),
        "certificates": array(fields(
            {"for": text(choices=("clients", "nodes")), "file": text(),
             "ends_s": nullable(integer("Expiry time in Unix seconds; null if the file is unreadable"))}, {"error": text()},
        )),
        "dev_token": text("Who may use the token `dev`", choices=("nobody", "this machine", "everybody")),
        "anonymous_scopes": array(text()), "prefix_warnings": array(text("Endpoints exposed by `auth.skip_prefixes`")),
        "clients": text("How clients reach the node", choices=("https", "loopback", "http")),
        "members": array(fields({
            "node_id": text(), "connected": boolean(), "refusal": nullable(text()), "older_release": boolean(),
            "clock_ahead_ms": nullable(integer("How far the member's wall clock is ahead of this node's")),
        })),
        "feature_level": fields({
            "current": integer(), "newest": integer("The highest level that this node's release supports"),
            "raised_in_ms": nullable(integer("Time until the level rises by itself; null if no delay is running", minimum=0)),
        }),
    }),
    "Collected": fields({**OK, "sealed_bytes_after": integer(minimum=0), **_FREED, "targets_met": boolean()}),
    "Compacted": fields({**OK, "result": text(), "async": boolean(), **_FREED}),
    "ClockConfirmed": fields({**OK, "counted_ms": integer("Time by which log time has advanced", minimum=0)}),
    "FeatureLevelRaised": fields({**OK, "feature_level": integer(), "previous_level": integer()}),
    "SnapshotTaken": fields({**OK, "index": integer(), "bytes": integer(), "ms": integer(), "kv_index": integer()}),
    "Released": fields({**OK, "released": integer(), **_FREED}),
    "Membership": fields({**OK, "membership": fields({
        "epoch": integer(), "joint_active": boolean(), "voters_old_mask": integer(), "voters_new_mask": integer(),
        "learners_mask": integer(), "node_count": integer(), "applied_index": integer(),
        "state_hash": text("Hash of the applied state. It is equal on all nodes at the same `applied_index`"),
        "nodes": array(fields({
            "index": integer(), "node_id": text(), "advertise_addr": nullable(text()), "http_addr": text(), "http_url": text(),
            "priority": integer(), "is_voter": boolean(), "is_learner": boolean(), "is_leader": boolean(),
        })),
    })}),
    "Nodes": fields({**OK, "leader": text(), "nodes": array(fields({
        "node_id": text(), "http_url": text(), "role": text(choices=("leader", "voter", "learner", "none")),
        "state": text(choices=("ready", "behind", "repairing", "unreachable")),
        "lag_entries": nullable(integer("Number of log entries that are not yet on the node's disk", minimum=0)),
        "reason": nullable(text("Why the node rejects the leader")),
    }))}),
    "MembershipChanged": fields(
        OK,
        {
            "node_id": text(), "node_ids": array(text()), "role": text(choices=("learner", "voter")),
            "index": integer("Index of the node in `nodes`"), "removed": boolean(),
        },
    ),
    "Transferred": fields({**OK, "node_id": text("The new leader"), "term": integer()}),
}  # fmt: skip

# -- schedules ----------------------------------------------------------------------------------------------------
_SCHEDULE: Final = {
    "schedule": text("Name of the schedule"),
    "topic": text(),
    "headers": {"type": "object", "additionalProperties": text()},
    "partition": nullable(integer(minimum=0)),
    "every_ms": nullable(integer()),
    "cron": nullable(text()),
    "time_zone": nullable(text()),
    "catch_up_ms": integer(minimum=0),
    "paused": boolean(),
    "next_at_ms": nullable(integer("Time of the next occurrence; in the past while the schedule is late, and null while paused")),
    "last_at_ms": nullable(integer("Time of the latest occurrence that was produced")),
    "occurrences": integer("Occurrences that were produced", minimum=0),
    "missed": integer("Occurrences that were skipped", minimum=0),
    "problem": nullable(text("Why the schedule cannot fire")),
}
_RECORD: Final = {
    "value": text(),
    "value_b64": text("Replaces `value` if that is not UTF-8"),
    "key": text(),
    "key_b64": text("Replaces `key` if that is not UTF-8"),
}

_SCHEDULE_RESPONSES: Final = {
    "Schedule": fields({**OK, **_SCHEDULE}, _RECORD),
    "SchedulePut": fields(
        {**OK, "created": boolean(), "changed": boolean("False if the definition was already stored"), **_SCHEDULE}, _RECORD
    ),
    "ScheduleList": fields(
        {**OK, "schedules": array(fields(_SCHEDULE, _RECORD)), "next_after": nullable(text("Send it as `after` to continue"))}
    ),
    "ScheduleRun": fields({**OK, "schedule": text(), "topic": text(), **_JOB, "scheduled_at_ms": integer()}),
    "ScheduleDeleted": fields({**OK, "schedule": text(), "deleted": boolean()}),
}

# -- webhooks -----------------------------------------------------------------------------------------------------
_DELIVERY: Final = {
    "state": text(
        "State of the delivery. `standby` means that this node is not the leader",
        choices=("active", "retrying", "down", "gone", "error", "no_topic", "paused", "standby"),
    ),
    "delivered": integer("Requests that got a 2xx response since this node started", minimum=0),
    "failed": integer("Other requests since this node started", minimum=0),
    "last_status": nullable(integer("Status code of the latest request, if it got a response")),
    "last_error": nullable(text("Why the latest request failed, or why the queue cannot be read")),
}
_INBOUND: Final = {
    "name": text("Name of the hook in its URL"),
    "topic": text(),
    "scheme": text(choices=SCHEME_NAMES),
    "stored": integer("Events stored since this node started", minimum=0),
    "duplicates": integer("Events whose delivery id was already known", minimum=0),
    "rejected": {"type": "object", "additionalProperties": integer(minimum=0), "description": "Error responses by reason"},
    "error": nullable(text("Why the hook cannot store events")),
}
_OUTBOUND: Final = {
    "topic": text(),
    "group": text(),
    "receiver": text("Scheme, host and port of the URL"),
    "pending": integer("Records that have not been delivered or dead-lettered", minimum=0),
    "dead": integer("Records that were dead-lettered", minimum=0),
    **_DELIVERY,
}

WEBHOOK_RESPONSES: Final = {
    "WebhookDelivery": fields(_DELIVERY),
    "Webhooks": fields(
        {
            **OK,
            "node_id": text("The node whose counts these are"),
            "in": array(fields(_INBOUND, {"hint": text("Advice, if events are stored as forms")})),
            "out": array(fields(_OUTBOUND)),
        }
    ),
}

RESPONSES: Final = {**_DATA_RESPONSES, **_ADMIN_RESPONSES, **_SCHEDULE_RESPONSES, **WEBHOOK_RESPONSES}
"""Response schemas, by component name."""
