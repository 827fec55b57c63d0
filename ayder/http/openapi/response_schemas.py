"""JSON Schemas (2020-12) of responses and parameters, for the OpenAPI document.

Request body schemas are not here; they are generated from the classes that decode the bodies.
"""

from __future__ import annotations

from typing import Any, Final

from ayder.model.errors import ErrorCode

__all__ = ["RESPONSES", "Schema", "header", "integer", "query", "reference", "text"]

Schema = dict[str, Any]
INT64_MAX: Final = (1 << 63) - 1


def integer(description: str = "", *, minimum: int | None = None, maximum: int | None = None) -> Schema:
    """Return the schema of a 64-bit integer."""
    limits = {"minimum": minimum, "maximum": maximum}
    return _with(description, {"type": "integer", "format": "int64", **{k: v for k, v in limits.items() if v is not None}})


def text(description: str = "", *, choices: tuple[str, ...] = ()) -> Schema:
    """Return the schema of a string, optionally restricted to ``choices``."""
    return _with(description, {"type": "string", "enum": list(choices)} if choices else {"type": "string"})


def _with(description: str, schema: Schema) -> Schema:
    return {**schema, "description": description} if description else schema


def _boolean(description: str = "") -> Schema:
    return _with(description, {"type": "boolean"})


def _nullable(schema: Schema) -> Schema:
    return {**schema, "type": [schema["type"], "null"]}


def _list(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def _fields(required: dict[str, Schema], optional: dict[str, Schema] | None = None) -> Schema:
    return {"type": "object", "properties": {**required, **(optional or {})}, "required": list(required)}


def reference(name: str) -> Schema:
    """Return a reference to a schema in the document's components."""
    return {"$ref": f"#/components/schemas/{name}"}


def query(name: str, schema: Schema) -> Schema:
    """Return an optional query parameter, which takes its description from ``schema``."""
    return _parameter("query", name, schema)


def header(name: str, schema: Schema) -> Schema:
    """Return an optional request header, which takes its description from ``schema``."""
    return _parameter("header", name, schema)


def _parameter(place: str, name: str, schema: Schema) -> Schema:
    described = {"description": schema["description"]} if "description" in schema else {}
    plain = {key: value for key, value in schema.items() if key != "description"}
    return {"name": name, "in": place, "required": False, **described, "schema": plain}


_OK: Final = {"ok": {"type": "boolean", "const": True}}
_OFFSET: Final = integer("Position of a record in its partition", minimum=0)
_LOG_START: Final = integer("Oldest retained offset", minimum=0)
_HIGH_WATERMARK: Final = integer("Offset that the next record will get", minimum=0)
_BATCH_ID: Final = integer(
    "Log index of the write, or 0 if it is not in the log. It increases across restarts. The write is on disk once "
    "`last_synced_batch_id` reaches it",
    minimum=0,
)
_LIMITS: Final = {"ttl_ms": _nullable(integer("0: no limit")), "max_bytes": _nullable(integer("0: no limit"))}
_DURABLE: Final = {
    "partition": integer(minimum=0), "batch_id": _BATCH_ID, "sealed": _boolean(), "durable": _boolean("True if synced to disk"),
    "mode": text(choices=("sealed", "memory", "rocket")), "synced": _nullable(_boolean()),
    "duplicate": _boolean("Whether the idempotency key was seen before"),
}  # fmt: skip
_EPOCH: Final = {"epoch": text("Rocket topics only: the epoch within which the offset is valid")}
_RECEIPT_EXTRAS: Final = {
    **_EPOCH,
    "ack": _with("Replication details, with `receipt=1` or `ack`", {"type": "object"}),
    **{
        name: integer("With `timing=1`; microseconds")
        for name in ("queue_us", "recv_parse_us", "server_us", "produce_us", "sync_wait_us")
    },
}
_CAS: Final = integer("Version of the key. It increases with every change and is never reused", minimum=1)
_REVISION: Final = integer("Revision of the whole KV store, which increases by one with every change", minimum=0)
_RETRIED: Final = {"duplicate": _boolean("Whether the idempotency key was seen before")}
_KV_DURABLE: Final = {
    "sealed": _boolean(), "durable": _boolean("True if synced to disk"), "mode": text(choices=("sealed", "memory")),
    "synced": _nullable(_boolean()), "batch_id": _BATCH_ID,
}  # fmt: skip
_EXPIRES: Final = integer("Expiry time, as log time in Unix milliseconds; absent if the key never expires")
_KEY_FIELDS: Final = {
    "key": text("The key, if it is valid UTF-8"),
    "key_b64": text("The key in base64, if it is not valid UTF-8"),
}
_NEXT_AFTER: Final = _nullable(text("Pass this as `after` to get the next page; null on the last page"))
_TOPIC: Final = {
    "topic": text(), "storage": text(), "write_mode": _nullable(text()), "retention": _fields(_LIMITS),
}  # fmt: skip
_TOPIC_SCHEMA: Final = {
    "schema": _with("The schema against which the topic's values are validated", _fields({
        "name": text(), "version": _nullable(integer("Null means the latest")), "encoding": text(choices=("json", "binary")),
        "framing": text(choices=("none", "confluent")),
    })),
}  # fmt: skip
_VERSION: Final = integer("Version number within this schema name", minimum=1)
_SCHEMA_ID: Final = integer("Registry-wide id of this version, as used in Confluent framing", minimum=1)
_COMPATIBILITY: Final = text(choices=("none", "backward", "forward", "full"))
_CREATED: Final = _boolean("False if it already existed")
_CHANGED: Final = _boolean("False if it was already in the requested state")
_LOCAL: Final = {"as_of_index": integer("With `consistency=local`")}
_MESSAGE_EXTRAS: Final = {
    "key": text("The key, in text mode"), "value": text("The value, in text mode, if it is valid UTF-8"),
    "value_b64": text("Base64"), "key_b64": text("Base64"),
    "headers": {"type": "object", "additionalProperties": {"type": "string"}},
}  # fmt: skip
_GROUP_PARTITION: Final = {
    "topic": text(), "partition": integer(minimum=0),
    "committed_offset": _nullable(integer("Offset of the last processed record; null if there is none", minimum=0)),
    "committed_at_ms": _nullable(integer("Time of the commit; null if unknown")),
    "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK, "lag": integer("Records not yet processed", minimum=0),
}  # fmt: skip
_RECORDS_LEFT: Final = {
    "ready": integer("Records not yet delivered to any worker", minimum=0),
    "in_flight": integer("Records currently leased to workers", minimum=0),
    "delayed": integer("Records waiting for their delivery time, or for earlier records with the same key", minimum=0),
    "dead": integer("Total number of records dead-lettered", minimum=0),
    "removed": integer("Total number of unacknowledged records that retention removed", minimum=0),
    "oldest_ms": _nullable(integer("Age of the oldest unacknowledged record; null if there is none", minimum=0)),
}  # fmt: skip
_QUEUE_SETTINGS: Final = {
    "topic": text(), "group": text(), "order": text(choices=("none", "key", "partition")),
    "max_attempts": _nullable(integer("Null means unlimited", minimum=1)), "dead_letter": _nullable(text("Dead-letter topic")),
    "backoff_ms": _list(integer(minimum=0)),
}  # fmt: skip
_REFUSED: Final = {
    "refused": _with("Receipts that are no longer valid", _list(_fields({
        "receipt": text(), "reason": text(choices=("finished", "taken_over", "given_back", "too_early", "ended")),
    }))),
}  # fmt: skip
_OFFSETS: Final = {"type": "object", "additionalProperties": _OFFSET}
_STOPS: Final = ["limit", "emit_rows", "max_rows", "max_bytes", "max_ms", "memory"]
_BOUNDS: Final = {
    "truncated": _boolean("Whether a limit ended the query early; continue from the next offsets"),
    "stopped_by": {"type": ["string", "null"], "enum": [*_STOPS, None]},
}
_BOUNDS_EXTRAS: Final = {
    "as_of_index": integer("With `consistency=local`"), "explain": _with("With `explain`", {"type": "object"}),
    "warnings": _with("Human-readable notes about data that was skipped or may have been misinterpreted", _list(text())),
}  # fmt: skip
_STREAM_ROW: Final = _fields({"key": text(), "value": {"type": "object"}})
_STREAM_STATE: Final = text(choices=("running", "paused", "failed"))
_FREED: Final = {"freed_bytes": integer("Disk space freed, in bytes", minimum=0)}

_NEEDED: Final = _fields({
    "limit": _nullable(integer("Null means unlimited")), "wanted": integer("Peak amount that the current settings may require"),
})  # fmt: skip
RESPONSES: Final[dict[str, Schema]] = {
    "Error": _fields(
        {
            "ok": {"type": "boolean", "const": False},
            "error": text(choices=tuple(dict.fromkeys(code.wire for code in ErrorCode))),
            "message": text("Human-readable description of the error"),
            "outcome": text("not_applied: the operation had no effect; unknown: retry with the same idempotency key",
                            choices=("not_applied", "unknown")),
        }
    ),
    "Receipt": _fields({**_OK, "offset": _OFFSET, **_DURABLE}, _RECEIPT_EXTRAS),
    "BatchReceipt": _fields(
        {**_OK, "first_offset": _OFFSET, "count": integer(minimum=1), **_DURABLE},
        {**_RECEIPT_EXTRAS, "results": _list(_fields({
            "partition": integer(minimum=0), "first_offset": _OFFSET, "count": integer(minimum=1), "duplicate": _boolean(),
        }))},
    ),
    "Message": _fields({"offset": _OFFSET, "partition": integer(minimum=0), "timestamp_ms": integer()}, _MESSAGE_EXTRAS),
    "Page": _fields(
        {
            "messages": _list(reference("Message")), "count": integer(minimum=0), "next_offset": _OFFSET,
            "committed_offset": _nullable(integer()), "truncated": _boolean("Whether more records are available now"),
            "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK,
        },
        {"skipped_to": integer("The log start offset, if reading began there because earlier records had expired"),
         "as_of_index": integer("With `consistency=local`"), **_EPOCH},
    ),
    "TopicPage": _fields(
        {
            "messages": _list(reference("Message")), "count": integer(minimum=0),
            "next_cursor": text("Cursor for the next page. It never skips a record that was not sent"),
            "truncated": _boolean("Whether more records are available now"),
        },
        {"skipped": _with("Ranges that retention deleted before they were read", _list(_fields({
            "partition": integer(minimum=0), "from": _OFFSET, "log_start_offset": _LOG_START,
        }))),
         "as_of_index": integer("With `consistency=local`"), **_EPOCH},
    ),
    "TopicCreated": _fields({**_OK, "topic": text(), "partitions": integer(minimum=1), "created": _CREATED}),
    "TopicGrown": _fields(
        {**_OK, "topic": text(), "partitions": integer(minimum=1), "changed": _CHANGED},
        {"warning": text("How the change affects per-key ordering")},
    ),
    "Erasure": _fields({
        **_OK, "id": integer("Erasure id, for `GET /broker/erase/{id}`"), "since_ms": integer("Start time, in Unix milliseconds"),
        "topics": _list(text()), "done": _boolean("Whether every member has erased the data"),
        "members": {"type": "object", "additionalProperties": {"type": "boolean"}},
        "archive_hours": _nullable({"type": "number", "description": "Maximum hours from `done` to `archive_done`"}),
        "archive_done": _nullable({"type": "boolean", "description": "Whether the data is gone from the archive"}),
    }),
    "TopicDeleted": _fields({**_OK, "topic": text(), "deleted": _boolean()}),
    "TopicList": _fields({
        **_OK, "topics": _list(_fields({**_TOPIC, "partitions": integer(minimum=1)}, {
            **_TOPIC_SCHEMA, "records": integer(minimum=0), "bytes": integer(minimum=0),
            "retention_applied": _fields({"ttl_ms": integer(minimum=0), "max_bytes": integer(minimum=0)}),
        })), "next_after": _NEXT_AFTER,
    }),
    "Topic": _fields({
        **_OK, **_TOPIC, "topic_id": text("Changes when the topic is deleted and recreated"),
        "partition_count": integer(minimum=1),
        "partitions": _list(_fields({
            "partition": integer(minimum=0), "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK,
            "bytes": integer("Size of the retained values and keys", minimum=0), "retention": _fields(_LIMITS),
        })),
    }, {**_EPOCH, **_TOPIC_SCHEMA}),
    "TopicSchemaSet": _fields({
        **_OK, "topic": text(), "schema": _nullable(_TOPIC_SCHEMA["schema"]), "changed": _CHANGED,
    }),
    "SchemaRegistered": _fields({
        **_OK, "name": text(), "version": _VERSION, "id": _SCHEMA_ID, "created": _CREATED,
    }),
    "SchemaList": _fields(
        {
            **_OK, "next_after": _NEXT_AFTER,
            "schemas": _list(_fields({
                "name": text(), "version": integer("Latest version", minimum=1), "id": _SCHEMA_ID,
                "versions": integer("Number of versions", minimum=1), "compatibility": _COMPATIBILITY,
            })),
        },
        _LOCAL,
    ),
    "Ticket": _fields({**_OK, "url": text("The stream's URL with the ticket"), "ticket": text(), "expires_at_ms": integer()}),
    "Schema": _fields(
        {
            **_OK, "name": text(), "version": _VERSION, "id": _SCHEMA_ID, "type": text(choices=("avro", "proto")),
            "schema": text("The schema text, as registered"), "message": _nullable(text("Protobuf only: the message type")),
            "compatibility": _COMPATIBILITY, "schemaType": text("`type` for Confluent's clients", choices=("AVRO", "PROTOBUF")),
        },
        _LOCAL,
    ),
    "SchemaVersions": _fields(
        {
            **_OK, "name": text(), "compatibility": _COMPATIBILITY,
            "versions": _list(_fields({"version": _VERSION, "id": _SCHEMA_ID})),
        },
        _LOCAL,
    ),
    "SchemaChecked": _fields({
        **_OK, "name": text(), "compatible": _boolean("Whether the schema could be registered"), "reasons": _list(text()),
        "compatibility": _COMPATIBILITY, "latest_version": _nullable(integer()),
        "version": _nullable(integer("The existing version, if the schema is already registered")),
    }),
    "SchemaDeleted": _fields({**_OK, "name": text(), "deleted": _boolean(), "versions": _list(_VERSION)}),
    "RetentionSet": _fields({
        **_OK, "ttl_applied": _boolean(), "size_applied": _boolean(), "sealed_bytes_after": integer(minimum=0),
    }),
    "DeletedBefore": _fields({
        **_OK, "deleted_count": integer(minimum=0), "freed_bytes": integer("Size of the deleted values and keys", minimum=0),
        "log_start_offset": _LOG_START,
    }),
    "Transacted": _fields(
        {**_OK, **_KV_DURABLE,
         "results": _list(_fields({}, {
             "partition": integer(minimum=0), "offset": _OFFSET, "cas": _CAS, "expires_at_ms": _EXPIRES, "deleted": _boolean(),
             "revision": _REVISION, "committed_offset": integer("The group's committed offset after the transaction", minimum=0),
             "acked": integer("Records acknowledged", minimum=0), "nacked": integer("Records nacked", minimum=0),
         }))},
        {**_RETRIED, **_RECEIPT_EXTRAS},
    ),
    "Committed": _fields(
        {**_OK, "batch_id": _BATCH_ID},
        {"ignored": _boolean("Whether the commit was ignored because it would have moved the offset backwards"),
         "adjusted": _boolean("Whether the offset was the end of the partition, so that all earlier records count as processed"),
         "results": _list(_fields({**_OK, "ignored": _boolean()}, {"adjusted": _boolean(), **_EPOCH})),
         "durable": _boolean("False for rocket topics"), **_EPOCH},
    ),
    "GroupList": _fields({
        **_OK, "groups": _list(_fields(
            {"group": text(), "partitions": integer(minimum=1)}, {"lag": integer("Lag in the requested topic", minimum=0)}
        )), "next_after": _NEXT_AFTER,
    }),
    "GroupReset": _fields({
        **_OK, "group": text(), "topic": text(), "batch_id": integer(),
        "partitions": _list(_fields({"partition": integer(minimum=0), "next_offset": _OFFSET})),
    }),
    "GroupDeleted": _fields({**_OK, "group": text(), "deleted": _boolean(), "batch_id": integer()}),
    "Group": _fields({**_OK, "group": text(), "lag": integer(minimum=0), "partitions": _list(_fields(_GROUP_PARTITION))}),
    "Received": _fields({
        "messages": _list(_fields(
            {
                "offset": _OFFSET, "partition": integer(minimum=0), "timestamp_ms": integer(),
                "receipt": text("Receipt with which to ack or nack the record, or extend its lease"),
                "attempt": integer("Delivery attempt, starting at 1", minimum=1),
            },
            _MESSAGE_EXTRAS,
        )),
        "count": integer(minimum=0),
    }, {"acked": integer("With `ack`: number of records acknowledged", minimum=0), **_REFUSED}),
    "Acked": _fields({**_OK, "acked": integer(minimum=1), **_REFUSED, "batch_id": _BATCH_ID}),
    "Nacked": _fields(
        {**_OK, "nacked": integer(minimum=1), **_REFUSED},
        {"batch_id": _BATCH_ID, "dead": integer("Number of nacked records that were dead-lettered", minimum=0)},
    ),
    "Extended": _fields({**_OK, "extended": integer(minimum=1), **_REFUSED, "batch_id": _BATCH_ID}),
    "QueuePut": _fields({**_OK, **_QUEUE_SETTINGS}),
    "Queue": _fields(
        {**_OK, **_QUEUE_SETTINGS, **_RECORDS_LEFT, "records": _list(_fields({
            "partition": integer(minimum=0), "offset": _OFFSET, "attempt": integer(minimum=0),
            "state": text(choices=("in_flight", "delayed")), "ends_in_ms": integer("Remaining lease or delay time", minimum=0),
        }))},
        {"workers": _with("For queues ordered by partition: the worker assigned to each partition", _list(_nullable(text())))},
    ),
    "Redriven": _fields({
        **_OK, "redriven": integer(minimum=0), "looked_at": integer("Number of dead letters examined", minimum=0),
        "more": _boolean("Whether there may be more dead letters that this request did not examine"),
    }),
    "Purged": _fields({**_OK, "purged": integer("Records", minimum=0)}),
    "QueryResult": _fields(
        {
            **_OK, "rows": _list({"type": "object"}), "aggregates": _list({"type": "object"}),
            "source": _fields(
                {"topic": text(), "group": _nullable(text()), "consumed": integer("Records read", minimum=0)},
                {
                    "partition": integer(minimum=0), "next_offset": _OFFSET, "partitions": {}, "next_offsets": _OFFSETS,
                    "skipped_to": {},
                },
            ),
            "stats": _fields({
                **{name: integer(minimum=0) for name in ("scanned", "matched", "undecodable", "late", "without_time", "groups")},
                "watermark_ms": _nullable(integer("Event-time watermark, if the query sets an allowed lateness")),
                "without_number": {"type": "object", "additionalProperties": integer(minimum=0)},
            }),
            **_BOUNDS,
        },
        _BOUNDS_EXTRAS,
    ),
    "JoinResult": _fields(
        {
            **_OK,
            "rows": _list(_fields({
                "key": text("Human-readable form of the join key"), "key_parts": _list({}), "left_ts_ms": _nullable(integer()),
                "right_ts_ms": _nullable(integer()), "left": {}, "right": {},
            })),
            "next_offsets": _fields({"left": {}, "right": {}}),
            "next_skip_rows": integer("Pass this as `emit.skip_rows`, together with `next_offsets`, to continue", minimum=0),
            "stats": _fields({
                **{
                    name: integer(minimum=0) for side in ("left", "right")
                    for name in (
                        f"{side}_scanned", f"{side}_consumed", f"{side}_undecodable", f"{side}_without_key",
                        f"{side}_without_time", f"{side}_late", f"outer_{side}",
                    )
                },
                "rows": integer(minimum=0), "watermark_ms": integer(), "dedupe_once": _boolean(),
            }),
            **_BOUNDS,
        },
        _BOUNDS_EXTRAS,
    ),
    "StreamPut": _fields(_OK, {
        "stream": text(), "created": _boolean("False if the stream already existed with this definition"), "dry_run": _boolean(),
        "rows": _list(_STREAM_ROW), "table": _list(_STREAM_ROW), "truncated": _boolean("Whether the preview is partial"),
        "records_in": integer(minimum=0), "undecodable": integer(minimum=0), "late": integer(minimum=0),
        "watermark_ms": _nullable(integer()), "warnings": _list(text()),
    }),
    "StreamList": _fields({
        **_OK, "streams": _list(_fields({"stream": text(), "state": _STREAM_STATE, "lag": integer(minimum=0)})),
    }),
    "Stream": _fields({
        **_OK, "stream": text(), "state": _STREAM_STATE, "reason": _nullable(text("Why the stream failed")),
        "waits_for": _nullable(text("What is currently blocking the stream; known only on the leader")),
        "steps": integer("Number of steps committed to the log", minimum=0),
        "stepped_at_ms": integer("Time of the last step; 0 if there has been none", minimum=0),
        "inputs": _list(_fields({
            "topic": text(), "partition": integer(minimum=0), "next_offset": _OFFSET, "lag": integer(minimum=0),
        })),
        "lag": integer("Input records not yet processed", minimum=0), "watermark_ms": _nullable(integer()),
        **{
            name: integer("Total since the stream was created", minimum=0)
            for name in ("records_in", "rows_out", "undecodable", "late", "without_time", "without_key")
        },
        "rules": integer("Version of the rules for interpreting records", minimum=1), "definition": {"type": "object"},
    }),
    "StreamChanged": _fields({**_OK, "stream": text()}, {
        "state": _STREAM_STATE, "changed": _CHANGED, "deleted": _boolean(),
    }),
    "KeyPut": _fields({**_OK, "cas": _CAS, **_KV_DURABLE}, {"expires_at_ms": _EXPIRES, **_RETRIED, **_RECEIPT_EXTRAS}),
    "KeyDeleted": _fields({**_OK, "deleted": _boolean("False if the key did not exist"), **_KV_DURABLE},
                          {"revision": _REVISION, **_RETRIED, **_RECEIPT_EXTRAS}),
    "KeyValue": _fields(
        {"cas": _CAS},
        {"value": text("Base64"), "ttl_ms": integer("With /meta: remaining time to live; 0 if the key never expires", minimum=0),
         "as_of_index": integer("With `consistency=local`")},
    ),
    "NamespaceList": _fields({**_OK, "namespaces": _list(text()), "next_after": _NEXT_AFTER}),
    "KeyList": _fields(
        {**_OK, "count": integer(minimum=0), "revision": _REVISION},
        {
            "items": _list(_fields(
                {"cas": _CAS}, {**_KEY_FIELDS, "expires_at_ms": _EXPIRES, "value": text("Base64, with `values=1`")},
            )),
            "next_after": _NEXT_AFTER,
            "next_after_b64": text("Replaces `next_after` if that key is not UTF-8; pass it as `after_b64`"),
            "log_time_ms": integer("Current log time, which determines expiry, in Unix milliseconds"),
            "as_of_index": integer("With `consistency=local`"),
            "changes": _list(reference("KeyChange")), "next_since": _REVISION,
            "truncated": _boolean("With `watch=1`: whether more changes are available now"),
        },
    ),
    "KeyChange": _fields(
        {"revision": _REVISION, "type": text(choices=("put", "delete", "expire"))},
        {**_KEY_FIELDS, "cas": _CAS, "value": text("For a put: the value in base64"), "expires_at_ms": _EXPIRES},
    ),
    "Health": _fields({"ok": {"type": "integer", "const": 1}}),
    "Readiness": _fields({
        "ready": _boolean(), "reasons": _list(text()), "warnings": _list(text("A problem that needs an operator's attention")),
        "role": text(choices=("leader", "follower", "candidate")), "leader": _nullable(text()), "term": integer(),
        "commit_index": integer(), "applied_index": integer(),
    }),
    "TrafficHistory": _fields({**_OK, "now_ms": integer(), "interval_ms": integer(), "figures": {
        "type": "object", "description": "Values of each metric by name, oldest first. All lists have the same length",
        "additionalProperties": _list({"type": ["number", "null"]}),
    }}),
    "SealedStatus": _fields({
        **_OK, "last_synced_batch_id": integer("Highest `batch_id` that is on disk", minimum=0), "commit_index": integer(),
        "applied_index": integer(), "first_index": integer(), "segments": integer(), "sealed_segments": integer(),
        "sealed_bytes": integer(),
    }),
    "Checkup": _fields({
        **_OK, "node_id": text(), "release": text(),
        "clock_synchronised": _nullable(_boolean("Whether the kernel reports a synchronised clock; null if unknown")),
        "open_files": _NEEDED, "memory_bytes": _NEEDED, "address_space_bytes": _NEEDED,
        "disk": _nullable(_fields({
            "free_bytes": integer(minimum=0), "total_bytes": integer(minimum=0), "reserve_bytes": integer(minimum=0),
            "segment_bytes": integer(minimum=0),
        })),
        "certificates": _list(_fields(
            {"for": text(choices=("clients", "nodes")), "file": text(),
             "ends_s": _nullable(integer("Expiry time in Unix seconds; null if the file is unreadable"))}, {"error": text()},
        )),
        "dev_token": text("Who may use the token `dev`", choices=("nobody", "this machine", "everybody")),
        "anonymous_scopes": _list(text()), "prefix_warnings": _list(text("Endpoints exposed by `auth.skip_prefixes`")),
        "clients": text("How clients reach the node", choices=("https", "loopback", "http")),
        "members": _list(_fields({
            "node_id": text(), "connected": _boolean(), "refusal": _nullable(text()), "older_release": _boolean(),
            "clock_ahead_ms": _nullable(integer("How far the member's wall clock is ahead of this node's")),
        })),
    }),
    "Collected": _fields({**_OK, "sealed_bytes_after": integer(minimum=0), **_FREED, "targets_met": _boolean()}),
    "Compacted": _fields({**_OK, "result": text(), "async": _boolean(), **_FREED}),
    "ClockConfirmed": _fields({**_OK, "counted_ms": integer("Time by which log time has advanced", minimum=0)}),
    "SnapshotTaken": _fields({**_OK, "index": integer(), "bytes": integer(), "ms": integer(), "kv_index": integer()}),
    "Released": _fields({**_OK, "released": integer(), **_FREED}),
    "Membership": _fields({**_OK, "membership": _fields({
        "epoch": integer(), "joint_active": _boolean(), "voters_old_mask": integer(), "voters_new_mask": integer(),
        "learners_mask": integer(), "node_count": integer(), "applied_index": integer(),
        "state_hash": text("Hash of the applied state. It is equal on all nodes at the same `applied_index`"),
        "nodes": _list(_fields({
            "index": integer(), "node_id": text(), "advertise_addr": _nullable(text()), "http_addr": text(), "http_url": text(),
            "priority": integer(), "is_voter": _boolean(), "is_learner": _boolean(), "is_leader": _boolean(),
        })),
    })}),
    "Nodes": _fields({**_OK, "leader": text(), "nodes": _list(_fields({
        "node_id": text(), "http_url": text(), "role": text(choices=("leader", "voter", "learner", "none")),
        "state": text(choices=("ready", "behind", "repairing", "unreachable")),
        "lag_entries": _nullable(integer("Number of log entries that are not yet on the node's disk", minimum=0)),
        "reason": _nullable(text("Why the node rejects the leader")),
    }))}),
    "MembershipChanged": _fields(
        _OK,
        {
            "node_id": text(), "node_ids": _list(text()), "role": text(choices=("learner", "voter")),
            "index": integer("Index of the node in `nodes`"), "removed": _boolean(),
        },
    ),
    "Transferred": _fields({**_OK, "node_id": text("The new leader"), "term": integer()}),
}  # fmt: skip
"""Response schemas, by component name."""
