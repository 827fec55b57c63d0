"""Writes the tables of ``docs/reference/limits.md``. ``make docs`` runs this module.

Every figure comes from a setting's default or from the constant that enforces it. The page's headings and prose are written by
hand: ``TABLES`` maps each heading to the rows of the table below it.
"""

from __future__ import annotations

import csv
import re
from typing import NamedTuple

from ayder.broker.cleaning import catching_up
from ayder.broker.queues.dispatch_state import delays
from ayder.broker.queues.restrictions import throttle
from ayder.broker.queues.restrictions.limits import MAX_WAITING
from ayder.broker.reading import bounded_search, key_index, record_filter
from ayder.broker.sharing import assignments
from ayder.broker.state import erasure, in_flight
from ayder.broker.writing import idempotency
from ayder.broker.writing.entry_size import EntryLimits
from ayder.client.operations import send_buffer
from ayder.client.sql import value_types
from ayder.client.transport import async_transport
from ayder.config import webhook_settings
from ayder.config.settings import DEFAULT_PRODUCE_RECORDS, Config, settings
from ayder.formats import csv_rows, json_depth
from ayder.http.connection import http2_frames
from ayder.http.fan_out.limiter import MAX_FILTERS_PER_TOPIC
from ayder.http.handlers import erase, schema_values
from ayder.http.handlers.consume import commit, several_topics
from ayder.http.handlers.queues.jobs import MAX_JOBS
from ayder.http.handlers.queues.routes import MAX_DURATION_MS, MAX_REASON_LENGTH, MAX_RECORDS
from ayder.http.handlers.schedules import MIN_INTERVAL_MS
from ayder.http.handlers.streams.continuous import MAX_STREAMS
from ayder.http.middleware import leader_wait
from ayder.http.parsing import set_cursors
from ayder.kv.api import MAX_TTL_MS
from ayder.kv.commands import MAX_STORED_KEY_BYTES
from ayder.model import matching
from ayder.model.commands import MAX_ATTEMPTS, MAX_PRIORITIES, MIN_PRIORITIES
from ayder.node.monitoring.metrics import MAX_LABELS
from ayder.raft.membership import MAX_MEMBERS
from ayder.runtime import memory
from ayder.schedules.registry import MAX_DEFINITION_BYTES, MAX_SCHEDULES
from ayder.schemas import decoding, errors
from ayder.schemas.avro import from_json, logical_types, payload_limit, resolution, validation
from ayder.schemas.protobuf import codec as protobuf
from ayder.schemas.protobuf import protoc
from ayder.schemas.protobuf import values as protobuf_values
from ayder.streams import machine, scheduler, spec
from ayder.streams.aggregation.aggregates import MAX_LISTED
from ayder.streams.continuous import group_state, steps
from ayder.streams.fields import elements, expressions
from ayder.streams.queries import query_machine
from tests.system.docs.pages import DOCS

PAGE = DOCS / "reference" / "limits.md"

_DAY_MS = 86_400_000
_SIZE_UNITS = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10}
_TIME_UNITS = {"years": 366 * _DAY_MS, "days": _DAY_MS, "hours": 3_600_000, "minutes": 60_000}
_DEFAULTS = {f"{section}.{attribute.name}": attribute.default for section, attribute in settings()}


class Row(NamedTuple):
    limit: str
    value: str
    setting: str = ""


def size(size_bytes: int) -> str:
    """Return a size in the largest unit that shows it exactly. A limit of zero is turned off."""
    if size_bytes == 0:
        return "No limit"
    for unit, unit_bytes in _SIZE_UNITS.items():
        if size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes:,} {unit}"
    return f"{size_bytes:,} bytes"


def duration(ms: int) -> str:
    """Return a duration exactly, in the largest unit of which it has at least two."""
    for unit, unit_ms in _TIME_UNITS.items():
        if ms % unit_ms == 0 and ms > unit_ms:
            return f"{ms // unit_ms:,} {unit}"
    return f"{ms // 1000:,} s" if ms % 1000 == 0 else f"{ms:,} ms"


def count(limit: str, number: int) -> Row:
    return Row(limit, f"{number:,}")


def setting(limit: str, name: str) -> Row:
    """Return a row with a setting's default, in the unit that the setting's name ends with."""
    default = _DEFAULTS[name]
    if name.endswith("_bytes"):
        return Row(limit, size(default), name)
    if name.endswith("_ms"):
        return Row(limit, duration(default), name)
    return Row(limit, f"{default:,}", name)


_ENTRY = EntryLimits.of(Config())
_OPERATIONS = _DEFAULTS["topics.max_batch_records"]

TABLES = {
    "Requests and connections": [
        setting(
            "Body of a produce request, a transaction, a commit, an erasure or a queue worker's request",
            "http.max_produce_body_bytes",
        ),
        setting("Other bodies, except KV values and schemas", "http.max_control_body_bytes"),
        setting("Request line", "http.max_request_line_bytes"),
        setting("Request head (request line and headers)", "http.max_head_bytes"),
        setting("Request headers", "http.max_headers"),
        setting("Time to send the head", "http.head_timeout_ms"),
        setting("Time to send the body", "http.body_timeout_ms"),
        setting("Lowest upload rate, in bytes per second", "http.body_min_bytes_per_second"),
        setting("Time without reading any of a response", "http.write_stall_timeout_ms"),
        setting("Idle time between requests", "http.idle_timeout_ms"),
        setting("Connections", "http.max_connections"),
        setting("Connections from one remote address", "http.max_connections_per_address"),
        setting("Connections from this machine", "http.max_connections_loopback"),
        setting("Pipelined requests on one connection", "http.max_pipelined_requests"),
        count("Requests in progress on one [HTTP/2](http/README.md#http2) connection", http2_frames.MAX_STREAMS),
        count(
            f"HTTP/2 frames without a request, on one connection in {http2_frames.OVERHEAD_PERIOD_SECONDS} s",
            http2_frames.MAX_OVERHEAD_FRAMES,
        ),
        setting("Memory for all request bodies", "http.max_bodies_in_flight_bytes"),
        setting("Memory for responses that wait for slow clients", "http.max_answers_in_flight_bytes"),
        count("Levels of nesting in a JSON body or payload", json_depth.MAX_JSON_DEPTH),
    ],
    "Waiting clients": [
        setting("Open event streams, including KV watches", "http.max_stream_subscribers"),
        setting("Waiting long polls, including KV watches and queue receives, in addition", "http.max_stream_subscribers"),
        setting("Duration of a long poll", "http.max_long_poll_ms"),
    ],
    "Topics and records": [
        setting("Topics", "topics.max_topics"),
        setting("Partitions of a topic", "topics.max_partitions"),
        setting("Consumer groups", "topics.max_groups"),
        setting("Consumers that share partitions, for each token", "topics.max_members_per_token"),
        setting("Record key", "topics.max_key_bytes"),
        setting("Headers of a record", "topics.max_headers_per_record"),
        count("Records in a batch, unless `topics.max_batch_records` is set", DEFAULT_PRODUCE_RECORDS),
        setting("Operations in a transaction", "topics.max_batch_records"),
        count("Receipts in a transaction: twice `topics.max_batch_records`", 2 * _OPERATIONS),
        setting("Ranges of consecutive records among those receipts", "topics.max_batch_records"),
        count("Offsets in a commit request, or `topics.max_batch_records` if that is more", commit._MAX_EXPANDED),
        count("Names and patterns in a read of several topics", several_topics.MAX_PATTERNS),
        count("Topics that a group [reads with them](http/reading.md#many-topics)", assignments.MAX_GROUP_TOPICS),
        count("Partitions of those topics", assignments.MAX_GROUP_PARTITIONS),
        count("Topics that they match in a read without a group, or with `from`", set_cursors.MAX_SET_TOPICS),
        count("Partitions of those topics", set_cursors.MAX_SET_PARTITIONS),
        count("Columns of a CSV file", csv_rows._MAX_COLUMNS),
        count("Characters in a CSV cell", csv.field_size_limit()),
        setting("Memory for all [rocket topics](../guides/rocket-topics.md)", "topics.rocket_memory_bytes"),
    ],
    "Idempotency keys": [
        setting("Size of a key", "topics.max_idempotency_key_bytes"),
        Row("Minimum time that every key is remembered", duration(idempotency.MINIMUM_S * 1000)),
        setting("Newest keys of a partition or KV namespace that are remembered longer", "topics.idempotency_window_entries"),
        setting("Time that those keys are remembered", "topics.idempotency_window_ms"),
        setting("Memory for the other keys", "topics.idempotency_memory_bytes"),
        setting("Memory for all keys", "topics.idempotency_budget_bytes"),
        setting("Space for all keys in the KV store", "kv.idempotency_budget_bytes"),
    ],
    "Maximum size of a write": [
        Row("On a standalone node, by default", size(_ENTRY.standalone)),
        Row("In a cluster, by default", size(_ENTRY.replicated)),
    ],
    "Queues": [
        setting("Leased records of a queue", "topics.max_in_flight"),
        count("Delayed records of a queue", MAX_WAITING),
        count("Records in a receive, or receipts in a request", MAX_RECORDS),
        count("Jobs in a request to cancel, run or dead-letter them", MAX_JOBS),
        count("Jobs of a partition that are cancelled or run before the queue reaches them", in_flight.MAX_MARKS),
        count("Highest `max_attempts`", MAX_ATTEMPTS),
        Row("A lease, a backoff, or the delay of a nack or release", duration(MAX_DURATION_MS)),
        Row("Delay of a produced record", duration(delays.MAX_DELAY_MS)),
        count("Characters in a `reason`", MAX_REASON_LENGTH),
    ],
    "Priorities, queue limits, filters and tables": [
        Row("[Priorities](http/topics.md#priorities) of a topic", f"{MIN_PRIORITIES} to {MAX_PRIORITIES}"),
        count("A queue's [`concurrency`](http/queues.md#rate-and-concurrency-limits)", throttle.MAX_CONCURRENCY),
        count("A queue's `rate`", throttle.MAX_RATE),
        count("A queue's `burst`", throttle.MAX_BURST),
        Row("A queue's `period_ms`", duration(throttle.MAX_PERIOD_MS)),
        Row("A [hold](http/queues.md#hold-a-queue)", duration(throttle.MAX_HOLD_MS)),
        Row("A [filter's](http/reading.md#filters) `key_prefix`", size(matching.MAX_KEY_PREFIX_BYTES)),
        Row("A filter's `header`", size(matching.MAX_HEADER_BYTES)),
        count("Values in a filter's `header`", matching.MAX_HEADER_VALUES),
        count("Records scanned for one filtered page", record_filter._MAX_SCANNED_RECORDS),
        Row("Data scanned for one filtered page", size(record_filter._MAX_SCANNED_BYTES)),
        Row("Memory of a node's [key index](http/reading.md#the-key-index)", size(key_index.MAX_BYTES)),
        count("Different prefix and header filters among a topic's event streams", MAX_FILTERS_PER_TOPIC),
        Row("Key of a row in a [table](stream-rules.md#continuous-queries)", size(steps.MAX_TABLE_KEY_BYTES)),
    ],
    "KV store": [
        setting("Value", "kv.max_value_bytes"),
        Row("A key and its namespace together", size(MAX_STORED_KEY_BYTES)),
        Row("Time to live", duration(MAX_TTL_MS)),
        setting("The whole store", "kv.map_bytes"),
        setting("Changes kept for watches", "kv.history_revisions"),
        setting("Size of those changes", "kv.history_bytes"),
        setting("Changes not yet written to the store's file", "kv.max_overlay_bytes"),
    ],
    "Schedules, webhooks and erasure": [
        count("[Schedules](http/schedules.md)", MAX_SCHEDULES),
        Row("A schedule, with its value, key and headers", size(MAX_DEFINITION_BYTES)),
        Row("Shortest interval of a schedule", duration(MIN_INTERVAL_MS)),
        count("[Webhooks](http/webhooks.md) in each direction", webhook_settings._MAX_HOOKS),
        count("Secrets of a webhook", webhook_settings._MAX_SECRETS),
        count("`key_fields` of a webhook", webhook_settings._MAX_KEY_FIELDS),
        count("Records that an erasure or a redrive searches", bounded_search.MAX_RECORDS),
        count("Record keys, and also KV keys, in an [erasure](http/topics.md#erasure)", erase._MAX_KEYS),
        count("Erasures whose status is kept", erasure.MAX_ERASURES),
    ],
    "Queries": [
        Row("Response", size(spec.MAX_RESPONSE_BYTES)),
        Row("Response of an aggregate over a whole topic, which gets 413 beyond it", size(query_machine._MAX_RENDERED_BYTES)),
        Row("Working memory of a request", size(machine.MEMORY_BYTES)),
        Row(
            f"The same, for an aggregate over a whole topic or a join of over {spec.MAX_RECORDS:,} records",
            size(machine.SCAN_MEMORY_BYTES),
        ),
        count("Running requests on a node", scheduler.MAX_RUNNING),
        count(f"Running requests that read over {spec.MAX_RECORDS:,} records, in addition", scheduler.MAX_LONG_SCANS),
        count("Waiting requests of each of these two kinds; further ones get 503 `overloaded`", scheduler.MAX_WAITING),
        count("Conditions in a filter", spec.MAX_CONDITIONS),
        count("Levels of nested conditions", spec.MAX_CONDITION_DEPTH),
        count("Hopping windows that contain one record", spec.MAX_WINDOWS_OF_A_RECORD),
        count("Elements of a record that `each` unnests", elements.MAX_ELEMENTS),
        count("Characters of a record that `contains` scans", expressions._MAX_SEARCHED_CHARACTERS),
        count("Array items that `contains` scans for a time", expressions._MAX_SEARCHED_TIMES),
    ],
    "Continuous queries": [
        count("Continuous queries", MAX_STREAMS),
        setting("Open groups of a query", "streams.max_groups"),
        count("Values in a group's `list`; older ones are dropped", MAX_LISTED),
        Row(
            "Memory that must be free for a query to grow",
            f"{memory.MARGIN_PERCENT}% of the node's limit, but at most {size(memory.MAX_MARGIN_BYTES)}",
        ),
        setting("Memory for a query's state", "streams.max_memory_bytes"),
        Row("One group, apart from its `distinct` and percentile values", size(group_state._MAX_GROUP_BYTES)),
        Row("Key that a query builds for an output record", size(steps.MAX_RECORD_KEY_BYTES)),
    ],
    "Schemas and payloads": [
        Row("Text of a schema", size(errors.MAX_SCHEMA_BYTES)),
        count("Types, fields and Avro symbols in a schema", errors.MAX_NODES),
        count("Levels of nested definitions in an Avro schema, or a registered Protobuf schema", errors.MAX_DEPTH),
        Row("A value that is decoded, encoded or validated with a schema", size(decoding.MAX_VALUE_BYTES)),
        Row("Size above which an Avro or Protobuf payload is *large*", size(errors.LARGE_PAYLOAD_BYTES)),
        count("Values in a [`/decode` or `/encode-batch` request](http/schemas.md#convert-values)", schema_values._MAX_VALUES),
        Row("Text in its response", size(schema_values._MAX_DECODED_BYTES)),
    ],
    "JSON": [
        Row(
            f"Strings, and also parts, in a payload over {size(errors.ALWAYS_READ_BYTES)}",
            f"{errors._MAX_JSON_PARTS:,}, or one per {errors._SPARSE_PART_BYTES} bytes if that is more, "
            f"up to {errors._MAX_SPARSE_JSON_PARTS:,}",
        ),
    ],
    "Avro": [
        count("Levels of nesting through references", validation._MAX_HEIGHT),
        Row("A `fixed`", size(validation._MAX_FIXED_BYTES)),
        count("Characters of namespaces in a schema", validation._MAX_NAME_CHARACTERS),
        count("Zero-byte values in a record, including its nested records", errors.MAX_NODES),
        count(
            f"Values in a payload, where an array, map or record counts as {payload_limit._CONTAINER_VALUES}",
            payload_limit._MAX_VALUES,
        ),
        count("Items in a JSON payload, counting each union branch that is tried", from_json._MAX_WORK),
        count("Record fields that decoding a JSON payload may look at, plus one per byte", from_json._SPARE_FIELDS),
        Row("Default values in a payload", size(resolution._MAX_DEFAULT_BYTES)),
        Row("A `decimal`", size(logical_types._MAX_DECIMAL_BYTES)),
    ],
    "Protobuf": [
        Row("Time to compile a schema", duration(int(protoc._TIMEOUT_S * 1000))),
        Row("Memory to compile a schema", size(protoc._MEMORY_KIB * 1024)),
        Row("A binary payload", f"{size(2 * protobuf._MAX_PARSED_BYTES // protobuf._FIELD_BYTES)} / *n*"),
        count("Levels of nested messages in a payload", protobuf._MAX_JSON_MESSAGES - 1),
        count(
            f"Messages, map entries and other items, where {protobuf_values._SCALARS_PER_VALUE} scalars in a list count as one",
            protobuf_values._MAX_VALUES,
        ),
        count("Default values in a payload", protobuf_values._MAX_DEFAULTS),
        count(
            f"The same, at any size, if a field name has over {protobuf_values._LONG_NAME_CHARACTERS} characters",
            protobuf_values._MAX_VALUES,
        ),
        Row("A `Struct` or `Any`", size(protobuf_values._MAX_VALUES * protobuf_values._JSON_BYTES_PER_VALUE)),
        Row(
            f"Values in a JSON payload over {size(protobuf._SMALL_JSON_BYTES)}",
            f"{protobuf._MAX_JSON_VALUES:,}, or one per {protobuf._JSON_VALUE_BYTES} bytes if that is more, "
            f"up to {protobuf._MAX_JSON_FIELDS:,} / *n*",
        ),
    ],
    "Nodes and clusters": [
        count("Members of a cluster", MAX_MEMBERS),
        count("Requests that wait for an [election](http/cluster.md#failover)", leader_wait.MAX_REQUESTS),
        setting("Writes that wait for the disk", "raft.max_queued_bytes"),
        setting("Writes that are batched into one log entry", "raft.max_block_bytes"),
        setting("A message between nodes", "cluster.max_frame_bytes"),
        Row(
            "Log kept for a member that is [catching up](disk-rules.md#catching-up)",
            f"{size(Config().storage.follower_lag_bytes)}, plus {catching_up.SNAPSHOT_FACTOR} times its snapshot's size",
            "storage.follower_lag_bytes",
        ),
        setting("Log kept for an unreachable [archive](../operations/archive.md)", "archive.max_lag_bytes"),
        count("Topics, and also pairs of group and topic, with their own [metrics](metrics.md)", MAX_LABELS),
    ],
    "Python client": [
        count("Records that a producer buffers before `send` blocks", send_buffer.WAITING_RECORDS),
        Row("Size of those records", size(send_buffer.WAITING_BYTES)),
        count("Concurrent requests of an `AsyncClient` per event loop, except long polls", async_transport.MAX_ACTIVE_REQUESTS),
        count("Further ones that are reserved for renewals, acknowledgements and commits", async_transport.MAX_URGENT_REQUESTS),
        count("Further ones that are reserved for renewals alone", async_transport.MAX_RENEWALS),
        count("Different top-level fields of a topic in SQL", value_types.MAX_COLUMNS),
    ],
}


def markdown(rows: list[Row]) -> str:
    """Return a table, which has a column for settings only if it needs one."""
    if any(row.setting for row in rows):
        lines = ["| Limit | Value | Setting |", "|---|---|---|"]
        lines += [f"| {row.limit} | {row.value} | {f'`{row.setting}`' if row.setting else ''} |" for row in rows]
    else:
        lines = ["| Limit | Value |", "|---|---|"]
        lines += [f"| {row.limit} | {row.value} |" for row in rows]
    return "".join(f"{line}\n" for line in lines)


def with_current_tables(text: str) -> str:
    """Return the page with the first table below each heading in ``TABLES`` replaced."""
    for heading, rows in TABLES.items():
        found = re.search(rf"^#+ {re.escape(heading)}\n(?:(?![#|]).*\n)*((?:\|.*\n)+)", text, re.MULTILINE)
        assert found, f"the page has no table below {heading!r}"
        text = text[: found.start(1)] + markdown(rows) + text[found.end(1) :]
    return text


if __name__ == "__main__":
    PAGE.write_text(with_current_tables(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
