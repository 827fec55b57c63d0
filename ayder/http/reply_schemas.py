"""JSON Schemas of replies, for the OpenAPI document.

Owns: replies and query parameters as JSON Schema 2020-12. Must not know: routes, handlers. Request bodies are not here: their
schemas come from the classes that decode them.
"""

from __future__ import annotations

from typing import Any, Final

from ayder.model.errors import ErrorCode

__all__ = ["REPLIES", "Schema", "header", "integer", "query", "reference", "text"]

Schema = dict[str, Any]
INT64_MAX: Final = (1 << 63) - 1


def integer(description: str = "", *, least: int | None = None, most: int | None = None) -> Schema:
    """A 64-bit integer."""
    limits = {"minimum": least, "maximum": most}
    return _with(description, {"type": "integer", "format": "int64", **{k: v for k, v in limits.items() if v is not None}})


def text(description: str = "", *, choices: tuple[str, ...] = ()) -> Schema:
    """A string, or one of ``choices``."""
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
    """A schema among the components."""
    return {"$ref": f"#/components/schemas/{name}"}


def query(name: str, schema: Schema) -> Schema:
    """An optional query parameter; its description is the schema's."""
    return _parameter("query", name, schema)


def header(name: str, schema: Schema) -> Schema:
    """An optional request header."""
    return _parameter("header", name, schema)


def _parameter(place: str, name: str, schema: Schema) -> Schema:
    described = {"description": schema["description"]} if "description" in schema else {}
    plain = {key: value for key, value in schema.items() if key != "description"}
    return {"name": name, "in": place, "required": False, **described, "schema": plain}


_OK: Final = {"ok": {"type": "boolean", "const": True}}
_OFFSET: Final = integer("Position of a record in its partition", least=0)
_LOG_START: Final = integer("The first offset still kept", least=0)
_HIGH_WATERMARK: Final = integer("The offset the next record will get", least=0)
_BATCH_ID: Final = integer(
    "Log index; increases, survives restarts; 'last_synced_batch_id' reaches it when it is on disk; 0: not in the log", least=0
)
_LIMITS: Final = {"ttl_ms": _nullable(integer("0: no limit")), "max_bytes": _nullable(integer("0: no limit"))}
_DURABLE: Final = {
    "partition": integer(least=0), "batch_id": _BATCH_ID, "sealed": _boolean(), "durable": _boolean("It is synced to disk"),
    "mode": text(choices=("sealed", "memory", "rocket")), "synced": _nullable(_boolean()),
    "duplicate": _boolean("The idempotency key was seen before"),
}  # fmt: skip
_EPOCH: Final = {"epoch": text("Rocket topics: how long the offset means something")}
_RECEIPT_EXTRAS: Final = {
    **_EPOCH,
    "ack": _with("With `receipt=1` or `ack`", {"type": "object"}),
    **{
        name: integer("With `timing=1`; microseconds")
        for name in ("queue_us", "recv_parse_us", "server_us", "produce_us", "sync_wait_us")
    },
}
_CAS: Final = integer("Version of the key: higher at every change, never used again", least=1)
_REVISION: Final = integer("Of the whole store: one higher at every change", least=0)
_RETRIED: Final = {"duplicate": _boolean("With an idempotency key: it was seen before")}
_KV_DURABLE: Final = {
    "sealed": _boolean(), "durable": _boolean("It is synced to disk"), "mode": text(choices=("sealed", "memory")),
    "synced": _nullable(_boolean()), "batch_id": _BATCH_ID,
}  # fmt: skip
_EXPIRES: Final = integer("Log time in Unix milliseconds at which it is gone; not there: never")
_KEY_FIELDS: Final = {"key": text("When it is UTF-8"), "key_b64": text("Base64, when not")}
_NEXT_AFTER: Final = _nullable(text("Pass it as `after` for the next page; null on the last"))
_TOPIC: Final = {
    "topic": text(), "storage": text(), "write_mode": _nullable(text()), "retention": _fields(_LIMITS),
}  # fmt: skip
_TOPIC_SCHEMA: Final = {
    "schema": _with("Where its values are checked", _fields({
        "name": text(), "version": _nullable(integer("null: the latest")), "encoding": text(choices=("json", "binary")),
        "framing": text(choices=("none", "confluent")),
    })),
}  # fmt: skip
_VERSION: Final = integer("Of the name", least=1)
_SCHEMA_ID: Final = integer("Of this version, in all the registry; what Confluent framing carries", least=1)
_COMPATIBILITY: Final = text(choices=("none", "backward", "forward", "full"))
_LOCAL: Final = {"as_of_index": integer("With `consistency=local`")}
_MESSAGE_EXTRAS: Final = {
    "key": text("Text mode"), "value": text("Text mode, when the value is UTF-8"),
    "value_b64": text("Base64"), "key_b64": text("Base64"),
    "headers": {"type": "object", "additionalProperties": {"type": "string"}},
}  # fmt: skip
_GROUP_PARTITION: Final = {
    "topic": text(), "partition": integer(least=0),
    "committed_offset": _nullable(integer("The last record processed; null: it begins at the start", least=0)),
    "committed_at_ms": _nullable(integer("When; null where that is not known")),
    "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK, "lag": integer("Records not yet processed", least=0),
}  # fmt: skip
_RECORDS_LEFT: Final = {
    "ready": integer("Records that no worker was given yet", least=0), "in_flight": integer("With a worker", least=0),
    "delayed": integer("Read, and waiting for a time or for others of their key", least=0),
    "dead": integer("Records that became dead letters, ever", least=0),
    "removed": integer("Unfinished records that retention removed, ever", least=0),
    "oldest_ms": _nullable(integer("Age of the oldest unfinished record; null: there is none", least=0)),
}  # fmt: skip
_QUEUE_SETTINGS: Final = {
    "topic": text(), "group": text(), "order": text(choices=("none", "key", "partition")),
    "max_attempts": _nullable(integer("null: for ever", least=1)), "dead_letter": _nullable(text("A topic")),
    "backoff_ms": _list(integer(least=0)),
}  # fmt: skip
_REFUSED: Final = {
    "refused": _with("Receipts that no longer hold", _list(_fields({
        "receipt": text(), "reason": text(choices=("finished", "taken_over", "given_back", "too_early", "ended")),
    }))),
}  # fmt: skip
_OFFSETS: Final = {"type": "object", "additionalProperties": _OFFSET}
_STOPS: Final = ["limit", "emit_rows", "max_rows", "max_bytes", "max_ms", "memory"]
_BOUNDS: Final = {
    "truncated": _boolean("A bound ended it; go on at the next offsets"),
    "stopped_by": {"type": ["string", "null"], "enum": [*_STOPS, None]},
}
_BOUNDS_EXTRAS: Final = {
    "as_of_index": integer("With `consistency=local`"), "explain": _with("With `explain`", {"type": "object"}),
    "warnings": _with("What was left out or may be misread, if anything, for people", _list(text())),
}  # fmt: skip
_STREAM_ROW: Final = _fields({"key": text(), "value": {"type": "object"}})
_STREAM_STATE: Final = text(choices=("running", "paused", "failed"))
_FREED: Final = {"freed_bytes": integer("Bytes given back to the disk", least=0)}

_NEEDED: Final = _fields({
    "limit": _nullable(integer("Null: there is none")), "wanted": integer("What the settings may take, all at once"),
})  # fmt: skip
REPLIES: Final[dict[str, Schema]] = {
    "Error": _fields(
        {
            "ok": {"type": "boolean", "const": False},
            "error": text(choices=tuple(dict.fromkeys(code.wire for code in ErrorCode))),
            "message": text("For people"),
            "outcome": text("not_applied: it did not happen and never will; unknown: retry with the same idempotency key",
                            choices=("not_applied", "unknown")),
        }
    ),
    "Receipt": _fields({**_OK, "offset": _OFFSET, **_DURABLE}, _RECEIPT_EXTRAS),
    "BatchReceipt": _fields(
        {**_OK, "first_offset": _OFFSET, "count": integer(least=1), **_DURABLE},
        {**_RECEIPT_EXTRAS, "results": _list(_fields({
            "partition": integer(least=0), "first_offset": _OFFSET, "count": integer(least=1), "duplicate": _boolean(),
        }))},
    ),
    "Message": _fields({"offset": _OFFSET, "partition": integer(least=0), "timestamp_ms": integer()}, _MESSAGE_EXTRAS),
    "Page": _fields(
        {
            "messages": _list(reference("Message")), "count": integer(least=0), "next_offset": _OFFSET,
            "committed_offset": _nullable(integer()), "truncated": _boolean("More is there now"),
            "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK,
        },
        {"skipped_to": integer("Reading began at the log start, past expired records"),
         "as_of_index": integer("With `consistency=local`"), **_EPOCH},
    ),
    "TopicPage": _fields(
        {
            "messages": _list(reference("Message")), "count": integer(least=0),
            "next_cursor": text("Where to go on; never passes a record that was not sent"),
            "truncated": _boolean("More is there now"),
        },
        {"skipped": _with("Retention deleted these before they were read", _list(_fields({
            "partition": integer(least=0), "from": _OFFSET, "log_start_offset": _LOG_START,
        }))),
         "as_of_index": integer("With `consistency=local`"), **_EPOCH},
    ),
    "TopicCreated": _fields({**_OK, "topic": text(), "partitions": integer(least=1), "created": _boolean("False: it existed")}),
    "TopicGrown": _fields(
        {**_OK, "topic": text(), "partitions": integer(least=1), "changed": _boolean("False: it had as many")},
        {"warning": text("What becomes of the order of keys")},
    ),
    "Erasure": _fields({
        **_OK, "id": integer("Ask for it with `GET /broker/erase/{id}`"), "since_ms": integer("When it began, since 1970"),
        "topics": _list(text()), "done": _boolean("No member has anything left"),
        "members": {"type": "object", "additionalProperties": {"type": "boolean"}},
        "archive_hours": _nullable({"type": "number", "description": "So long after that the archive has nothing left either"}),
        "archive_done": _nullable({"type": "boolean", "description": "The archive has nothing left"}),
    }),
    "TopicDeleted": _fields({**_OK, "topic": text(), "deleted": _boolean()}),
    "TopicList": _fields({
        **_OK, "topics": _list(_fields({**_TOPIC, "partitions": integer(least=1)}, {
            **_TOPIC_SCHEMA, "records": integer(least=0), "bytes": integer(least=0),
            "retention_applied": _fields({"ttl_ms": integer(least=0), "max_bytes": integer(least=0)}),
        })), "next_after": _NEXT_AFTER,
    }),
    "Topic": _fields({
        **_OK, **_TOPIC, "topic_id": text("Another one once the topic was deleted and made anew"),
        "partition_count": integer(least=1),
        "partitions": _list(_fields({
            "partition": integer(least=0), "log_start_offset": _LOG_START, "high_watermark": _HIGH_WATERMARK,
            "bytes": integer("Values and keys kept", least=0), "retention": _fields(_LIMITS),
        })),
    }, {**_EPOCH, **_TOPIC_SCHEMA}),
    "TopicSchemaSet": _fields({
        **_OK, "topic": text(), "schema": _nullable(_TOPIC_SCHEMA["schema"]), "changed": _boolean("False: it was so"),
    }),
    "SchemaRegistered": _fields({
        **_OK, "name": text(), "version": _VERSION, "id": _SCHEMA_ID, "created": _boolean("False: it was there"),
    }),
    "SchemaList": _fields(
        {
            **_OK, "next_after": _NEXT_AFTER,
            "schemas": _list(_fields({
                "name": text(), "version": integer("The latest", least=1), "id": _SCHEMA_ID,
                "versions": integer("How many", least=1), "compatibility": _COMPATIBILITY,
            })),
        },
        _LOCAL,
    ),
    "Schema": _fields(
        {
            **_OK, "name": text(), "version": _VERSION, "id": _SCHEMA_ID, "type": text(choices=("avro", "proto")),
            "schema": text("As it was registered"), "message": _nullable(text("Protobuf: which message")),
            "compatibility": _COMPATIBILITY,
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
        **_OK, "name": text(), "compatible": _boolean("Whether it could be registered"), "reasons": _list(text()),
        "compatibility": _COMPATIBILITY, "latest_version": _nullable(integer()),
        "version": _nullable(integer("That it has already")),
    }),
    "SchemaDeleted": _fields({**_OK, "name": text(), "deleted": _boolean(), "versions": _list(_VERSION)}),
    "RetentionSet": _fields({
        **_OK, "ttl_applied": _boolean(), "size_applied": _boolean(), "sealed_bytes_after": integer(least=0),
    }),
    "DeletedBefore": _fields({
        **_OK, "deleted_count": integer(least=0), "freed_bytes": integer("Values and keys", least=0),
        "log_start_offset": _LOG_START,
    }),
    "Transacted": _fields(
        {**_OK, **_KV_DURABLE,
         "results": _list(_fields({}, {
             "partition": integer(least=0), "offset": _OFFSET, "cas": _CAS, "expires_at_ms": _EXPIRES, "deleted": _boolean(),
             "revision": _REVISION, "committed_offset": integer("As the group has committed it now", least=0),
             "acked": integer("Records that are done with", least=0), "nacked": integer("Records that went back", least=0),
         }))},
        {**_RETRIED, **_RECEIPT_EXTRAS},
    ),
    "Committed": _fields(
        {**_OK, "batch_id": _BATCH_ID},
        {"ignored": _boolean("It was backward and changed nothing"),
         "adjusted": _boolean("The offset was the end: all before it counts as processed"),
         "results": _list(_fields({**_OK, "ignored": _boolean()}, {"adjusted": _boolean(), **_EPOCH})),
         "durable": _boolean("Rocket topics: false"), **_EPOCH},
    ),
    "GroupList": _fields({
        **_OK, "groups": _list(_fields(
            {"group": text(), "partitions": integer(least=1)}, {"lag": integer("In the topic asked for", least=0)}
        )), "next_after": _NEXT_AFTER,
    }),
    "GroupReset": _fields({
        **_OK, "group": text(), "topic": text(), "batch_id": integer(),
        "partitions": _list(_fields({"partition": integer(least=0), "next_offset": _OFFSET})),
    }),
    "GroupDeleted": _fields({**_OK, "group": text(), "deleted": _boolean(), "batch_id": integer()}),
    "Group": _fields({**_OK, "group": text(), "lag": integer(least=0), "partitions": _list(_fields(_GROUP_PARTITION))}),
    "Received": _fields({
        "messages": _list(_fields(
            {
                "offset": _OFFSET, "partition": integer(least=0), "timestamp_ms": integer(),
                "receipt": text("Acknowledge with this"), "attempt": integer("1: it was never given out before", least=1),
            },
            _MESSAGE_EXTRAS,
        )),
        "count": integer(least=0),
    }, {"acked": integer("With `ack`: how many", least=0), **_REFUSED}),
    "Acked": _fields({**_OK, "acked": integer(least=1), **_REFUSED, "batch_id": _BATCH_ID}),
    "Nacked": _fields(
        {**_OK, "nacked": integer(least=1), **_REFUSED},
        {"batch_id": _BATCH_ID, "dead": integer("How many of them became dead letters", least=0)},
    ),
    "Extended": _fields({**_OK, "extended": integer(least=1), **_REFUSED, "batch_id": _BATCH_ID}),
    "QueuePut": _fields({**_OK, **_QUEUE_SETTINGS}),
    "Queue": _fields(
        {**_OK, **_QUEUE_SETTINGS, **_RECORDS_LEFT, "records": _list(_fields({
            "partition": integer(least=0), "offset": _OFFSET, "attempt": integer(least=0),
            "state": text(choices=("in_flight", "delayed")), "ends_in_ms": integer("Of the lease or the delay", least=0),
        }))},
        {"workers": _with("Order by partition: who has each", _list(_nullable(text())))},
    ),
    "Redriven": _fields({
        **_OK, "redriven": integer(least=0), "looked_at": integer("Dead letters", least=0),
        "more": _boolean("There may be others that this call did not look at"),
    }),
    "Purged": _fields({**_OK, "purged": integer("Records", least=0)}),
    "QueryResult": _fields(
        {
            **_OK, "rows": _list({"type": "object"}), "aggregates": _list({"type": "object"}),
            "source": _fields(
                {"topic": text(), "group": _nullable(text()), "consumed": integer("Records read", least=0)},
                {
                    "partition": integer(least=0), "next_offset": _OFFSET, "partitions": {}, "next_offsets": _OFFSETS,
                    "skipped_to": {},
                },
            ),
            "stats": _fields({
                **{name: integer(least=0) for name in ("scanned", "matched", "undecodable", "late", "without_time", "groups")},
                "watermark_ms": _nullable(integer("Where lateness was asked for")),
                "without_number": {"type": "object", "additionalProperties": integer(least=0)},
            }),
            **_BOUNDS,
        },
        _BOUNDS_EXTRAS,
    ),
    "JoinResult": _fields(
        {
            **_OK,
            "rows": _list(_fields({
                "key": text("For people"), "key_parts": _list({}), "left_ts_ms": _nullable(integer()),
                "right_ts_ms": _nullable(integer()), "left": {}, "right": {},
            })),
            "next_offsets": _fields({"left": {}, "right": {}}),
            "next_skip_rows": integer("Pass it as `emit.skip_rows` with `next_offsets`", least=0),
            "stats": _fields({
                **{
                    name: integer(least=0) for side in ("left", "right")
                    for name in (
                        f"{side}_scanned", f"{side}_consumed", f"{side}_undecodable", f"{side}_without_key",
                        f"{side}_without_time", f"{side}_late", f"outer_{side}",
                    )
                },
                "rows": integer(least=0), "watermark_ms": integer(), "dedupe_once": _boolean(),
            }),
            **_BOUNDS,
        },
        _BOUNDS_EXTRAS,
    ),
    "StreamPut": _fields(_OK, {
        "stream": text(), "created": _boolean("False: it existed as it is"), "dry_run": _boolean(),
        "rows": _list(_STREAM_ROW), "table": _list(_STREAM_ROW), "truncated": _boolean("There is more than was read or is shown"),
        "records_in": integer(least=0), "undecodable": integer(least=0), "late": integer(least=0),
        "watermark_ms": _nullable(integer()), "warnings": _list(text()),
    }),
    "StreamList": _fields({
        **_OK, "streams": _list(_fields({"stream": text(), "state": _STREAM_STATE, "lag": integer(least=0)})),
    }),
    "Stream": _fields({
        **_OK, "stream": text(), "state": _STREAM_STATE, "reason": _nullable(text("Why it failed")),
        "waits_for": _nullable(text("What keeps it from going on just now; known to the leader")),
        "steps": integer("Through the log so far", least=0), "stepped_at_ms": integer("Time of the last; 0: none", least=0),
        "inputs": _list(_fields({
            "topic": text(), "partition": integer(least=0), "next_offset": _OFFSET, "lag": integer(least=0),
        })),
        "lag": integer("Records not yet taken in", least=0), "watermark_ms": _nullable(integer()),
        **{
            name: integer("Since it was created", least=0)
            for name in ("records_in", "rows_out", "undecodable", "late", "without_time", "without_key")
        },
        "rules": integer("Version of the rules by which it reads records", least=1), "definition": {"type": "object"},
    }),
    "StreamChanged": _fields({**_OK, "stream": text()}, {
        "state": _STREAM_STATE, "changed": _boolean("False: it was so already"), "deleted": _boolean(),
    }),
    "KeyPut": _fields({**_OK, "cas": _CAS, **_KV_DURABLE}, {"expires_at_ms": _EXPIRES, **_RETRIED, **_RECEIPT_EXTRAS}),
    "KeyDeleted": _fields({**_OK, "deleted": _boolean("False: there was nothing"), **_KV_DURABLE},
                          {"revision": _REVISION, **_RETRIED, **_RECEIPT_EXTRAS}),
    "KeyValue": _fields(
        {"cas": _CAS},
        {"value": text("Base64"), "ttl_ms": integer("With /meta: time left; 0: it does not expire", least=0),
         "as_of_index": integer("With `consistency=local`")},
    ),
    "NamespaceList": _fields({**_OK, "namespaces": _list(text()), "next_after": _NEXT_AFTER}),
    "KeyList": _fields(
        {**_OK, "count": integer(least=0), "revision": _REVISION},
        {
            "items": _list(_fields(
                {"cas": _CAS}, {**_KEY_FIELDS, "expires_at_ms": _EXPIRES, "value": text("Base64, with `values=1`")},
            )),
            "next_after": _NEXT_AFTER, "next_after_b64": text("Instead, when that key is not UTF-8: pass it as `after_b64`"),
            "log_time_ms": integer("What expiry is judged by, Unix milliseconds"),
            "as_of_index": integer("With `consistency=local`"),
            "changes": _list(reference("KeyChange")), "next_since": _REVISION,
            "truncated": _boolean("With `watch=1`: more is there now"),
        },
    ),
    "KeyChange": _fields(
        {"revision": _REVISION, "type": text(choices=("put", "delete", "expire"))},
        {**_KEY_FIELDS, "cas": _CAS, "value": text("Base64; of a put"), "expires_at_ms": _EXPIRES},
    ),
    "Health": _fields({"ok": {"type": "integer", "const": 1}}),
    "Readiness": _fields({
        "ready": _boolean(), "reasons": _list(text()), "warnings": _list(text("What an operator should look at")),
        "role": text(choices=("leader", "follower", "candidate")), "leader": _nullable(text()), "term": integer(),
        "commit_index": integer(), "applied_index": integer(),
    }),
    "TrafficHistory": _fields({**_OK, "now_ms": integer(), "interval_ms": integer(), "figures": {
        "type": "object", "description": "By name of a figure its values, oldest first, all of one length",
        "additionalProperties": _list({"type": ["number", "null"]}),
    }}),
    "SealedStatus": _fields({
        **_OK, "last_synced_batch_id": integer("Receipts up to this are on disk", least=0), "commit_index": integer(),
        "applied_index": integer(), "first_index": integer(), "segments": integer(), "sealed_segments": integer(),
        "sealed_bytes": integer(),
    }),
    "Checkup": _fields({
        **_OK, "node_id": text(), "release": text(),
        "clock_synchronised": _nullable(_boolean("What the kernel was told; null: it does not say")),
        "open_files": _NEEDED, "memory_bytes": _NEEDED, "address_space_bytes": _NEEDED,
        "disk": _nullable(_fields({
            "free_bytes": integer(least=0), "total_bytes": integer(least=0), "reserve_bytes": integer(least=0),
            "segment_bytes": integer(least=0),
        })),
        "certificates": _list(_fields(
            {"for": text(choices=("clients", "nodes")), "file": text(),
             "ends_s": _nullable(integer("Seconds since 1970; null: it cannot be read"))}, {"error": text()},
        )),
        "dev_token": text("Who may use the token `dev`", choices=("nobody", "this machine", "everybody")),
        "anonymous_scopes": _list(text()), "prefix_warnings": _list(text("What one of `auth.skip_prefixes` exposes")),
        "clients": text("How clients reach the node", choices=("https", "loopback", "http")),
        "members": _list(_fields({
            "node_id": text(), "connected": _boolean(), "refusal": _nullable(text()), "older_release": _boolean(),
            "clock_ahead_ms": _nullable(integer("Of its wall clock, to that of this node")),
        })),
    }),
    "Collected": _fields({**_OK, "sealed_bytes_after": integer(least=0), **_FREED, "targets_met": _boolean()}),
    "Compacted": _fields({**_OK, "result": text(), "async": _boolean(), **_FREED}),
    "ClockConfirmed": _fields({**_OK, "counted_ms": integer("Time by which everything is older now", least=0)}),
    "SnapshotTaken": _fields({**_OK, "index": integer(), "bytes": integer(), "ms": integer(), "kv_index": integer()}),
    "Released": _fields({**_OK, "released": integer(), **_FREED}),
    "Membership": _fields({**_OK, "membership": _fields({
        "epoch": integer(), "joint_active": _boolean(), "voters_old_mask": integer(), "voters_new_mask": integer(),
        "learners_mask": integer(), "node_count": integer(), "applied_index": integer(),
        "state_hash": text("Of what was applied: equal on all nodes at one `applied_index`"),
        "nodes": _list(_fields({
            "index": integer(), "node_id": text(), "advertise_addr": _nullable(text()), "http_addr": text(), "http_url": text(),
            "priority": integer(), "is_voter": _boolean(), "is_learner": _boolean(), "is_leader": _boolean(),
        })),
    })}),
    "Nodes": _fields({**_OK, "leader": text(), "nodes": _list(_fields({
        "node_id": text(), "http_url": text(), "role": text(choices=("leader", "voter", "learner", "none")),
        "state": text(choices=("ready", "behind", "repairing", "unreachable")),
        "lag_entries": _nullable(integer("Log entries that are not on its disk yet", least=0)),
        "reason": _nullable(text("Why it refuses the leader")),
    }))}),
    "MembershipChanged": _fields(
        _OK,
        {
            "node_id": text(), "node_ids": _list(text()), "role": text(choices=("learner", "voter")),
            "index": integer("Of the node, in `nodes`"), "removed": _boolean(),
        },
    ),
    "Transferred": _fields({**_OK, "node_id": text("The new leader"), "term": integer()}),
}  # fmt: skip
"""Schemas of replies, by the name they have among the components."""
