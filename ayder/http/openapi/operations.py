"""The details of the endpoints whose routes do not declare them yet."""
# ruff: noqa: E501

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final

import attrs

from ayder.broker.queues.job_list import STATES as JOB_STATES
from ayder.formats.csv_numbers import DECIMALS
from ayder.http.handlers import erase, schedules, schema_values, tickets, topics, transaction_plan
from ayder.http.handlers import schemas as registry
from ayder.http.handlers.admin import cluster, membership, operations
from ayder.http.handlers.consume import commit, groups
from ayder.http.handlers.queues import jobs, settings
from ayder.http.handlers.queues import routes as queues
from ayder.http.openapi.json_schema import Schema, flag, header, integer, query, text
from ayder.http.openapi.response_schemas import RESPONSES
from ayder.http.parsing.parameter_types import Parameter
from ayder.http.router import Route
from ayder.model.errors import ErrorCode
from ayder.streams.continuous.spec import StreamJoin, StreamQuery
from ayder.streams.spec import JoinRequest, QueryRequest, TextRequest

_E = ErrorCode
_WRITE_ERRORS: Final = (_E.NO_QUORUM, _E.STORAGE_FULL, _E.SHUTTING_DOWN, _E.COMMIT_TIMEOUT)


@attrs.frozen(kw_only=True)
class OperationSpec:
    response: str = ""
    """The name of the response schema; empty if the response is not JSON."""
    other_types: tuple[str, ...] = ()
    """Response content types other than JSON."""
    body: Callable[[], object] | None = None
    """The type that decodes the request body, or a tuple of alternatives."""
    raw_bodies: tuple[str, ...] = ()
    """Content types of a body that is not decoded as JSON."""
    body_required: bool = True
    parameters: tuple[Schema, ...] = ()
    errors: tuple[ErrorCode, ...] = ()
    not_modified: bool = False
    """Whether a request with ``If-None-Match`` can return 304."""


@attrs.frozen(kw_only=True)
class TableParameter(Parameter):
    schema: Schema


_LENIENT: Final = {
    "encoding": ("b64", "base64"),
    "format": ("csv", "records", "ndjson", "jsonl", "json"),
    "timing": ("1", "0", "true", "false"),
}


def completed(route: Route) -> Route:
    """Return the route with the details from ``OPERATIONS``, unless it declares its own."""
    if route.response is not None or route.response_media_types:
        return route
    entry = OPERATIONS[route.method, route.template]
    has_watch = any(schema["name"] == "watch" for schema in entry.parameters)
    parameters = tuple(
        TableParameter(
            name=schema["name"],
            warn_unless=_LENIENT.get(schema["name"], ()),
            needs="watch" if has_watch and schema["name"] in ("since", "start_event", "wait_ms") else "",
            schema=schema,
        )
        for schema in entry.parameters
    )
    details = dict(  # noqa: C408
        parameters=parameters,
        request=entry.body() if entry.body else None,
        request_media_types=entry.raw_bodies,
        optional_body=not entry.body_required,
        response=entry.response or None,
        response_media_types=entry.other_types,
        not_modified=entry.not_modified,
        errors=entry.errors,
    )
    for name, value in details.items():  # in place, because routes are compared by identity
        object.__setattr__(route, name, value)
    return route


def table_components(routes: Iterable[Route]) -> dict[str, Schema]:
    names = [route.response for route in routes if isinstance(route.response, str)]
    for name in names:  # the list grows during the iteration
        names += re.findall(r"#/components/schemas/(\w+)", str(RESPONSES[name]))
    return {name: RESPONSES[name] for name in names}


_CONSISTENCY: Final = query("consistency", text("", choices=("linearizable", "local")))
_EPOCH: Final = query("epoch", text("Rocket topics only: fail unless the topic is in this epoch"))
_TOPIC_ID: Final = query("topic_id", text("Fail unless the topic has this ID, which changes when it is recreated"))
_ACK_QUERY: Final = (
    query("timeout_ms", integer("Maximum time to wait for durability before responding with 504", minimum=0)),
    query("ack", text("", choices=("leader", "majority", "all"))),
    flag("timing", "1: include a timing breakdown in the response"),
    flag("receipt", "1: include replication details in the response"),
)
_PRODUCE_QUERY: Final = (
    query("partition", integer("Target partition. By default it is chosen by key, or round-robin without a key", minimum=0)),
    query("idempotency_key", text("Retries with the same key and body are applied only once")),
    *_ACK_QUERY,
    _EPOCH,
    header("Idempotency-Key", text("Same as the `idempotency_key` query parameter")),
)
_TRACE: Final = (
    header("traceparent", text("W3C trace context, stored as a record header. An invalid value is ignored")),
    header("tracestate", text("W3C trace state, stored as a record header together with traceparent")),
)
_QUEUE_ERRORS: Final = (*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.GROUP_NOT_FOUND, _E.NOT_SUPPORTED)
_RECEIPT_ERRORS: Final = (*_QUEUE_ERRORS, _E.LEASE_LOST)
_SCHEDULE_ERRORS: Final = (*_WRITE_ERRORS, _E.INVALID_JSON, _E.SCHEDULE_NOT_FOUND, _E.NOT_SUPPORTED, _E.KV_FULL)
_JOB_ERRORS: Final = (*_QUEUE_ERRORS, _E.WRONG_JOB_STATE)
_PAUSE_OR_RESUME: Final = OperationSpec(response="QueuePaused", errors=(*_QUEUE_ERRORS, _E.INVALID_JSON))
_PRODUCE_ERRORS: Final = (
    *_WRITE_ERRORS,
    _E.TOPIC_NOT_FOUND,
    _E.PARTITION_NOT_FOUND,
    _E.IDEMPOTENCY_KEY_REUSED,
    _E.EPOCH_CHANGED,
    _E.MEMORY_FULL,
    _E.NOT_SUPPORTED,
    _E.SCHEMA_MISMATCH,
    _E.SCHEMA_NOT_FOUND,
)
_START_EVENT: Final = flag("start_event", "Event streams only. 1: send a relative start position as a `start` event")
_FILTERS: Final = (
    query("key_prefix", text("Only the records whose key starts with this. Cannot be combined with key")),
    query("header", text("Only the records with this header: NAME:VALUE, with up to 16 values, each of which may end in *")),
)
_READ_QUERY: Final = (
    query("offset", integer("First offset to read; -1 means the log start", minimum=-1)),
    query(
        "from", text("Start position in each partition: earliest, latest, tail:N or time:RFC3339. Cannot be combined with offset")
    ),
    query("limit", integer("Maximum number of records", minimum=1, maximum=10_000)),
    query("max_bytes", integer("Maximum total size of the records; the first record may exceed it", minimum=1)),
    query("wait_ms", integer("Maximum time to wait for the first record", minimum=0)),
    query("encoding", text("b64 or base64: return values and keys in base64")),
    _CONSISTENCY,
    _EPOCH,
    _TOPIC_ID,
    query("key", text("Return only the records with this key")),
    *_FILTERS,
    _START_EVENT,
    header("Last-Event-ID", text("Event streams only: resume after this event")),
)
_READ: Final = OperationSpec(
    response="Page",
    other_types=("application/x-ndjson", "application/octet-stream", "text/event-stream"),
    parameters=_READ_QUERY,
    errors=(
        _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.NOT_ACCEPTABLE, _E.OFFSET_OUT_OF_RANGE, _E.OFFSET_BEYOND_END, _E.NO_QUORUM,
        _E.STORAGE_DAMAGED, _E.EPOCH_CHANGED,
    ),
)  # fmt: skip
_READ_TOPIC: Final = attrs.evolve(
    _READ,
    response="TopicPage",
    parameters=(
        query("cursor", text("Resume after this cursor: the next_cursor of an earlier page, or an event id")),
        query("group", text("Start after this group's committed offsets, unless cursor or from is given")),
        *(parameter for parameter in _READ_QUERY if parameter["name"] != "offset"),
    ),
)
_TIME: Final = "an RFC 3339 time, a date (UTC) or milliseconds since the Unix epoch"
_EXPORT_QUERY: Final = (
    flag("metadata", "1: include each record's partition, offset, timestamp, key and headers"),
    flag("raw", "1: return records as in an NDJSON page, without decoding their values"),
    flag("end_marker", "1: end a complete export with the line given in the Ayder-End-Marker header"),
    query("key", text("Export only the records with this key")),
    *_FILTERS,
    query("since", text(f"Earliest record timestamp, inclusive: {_TIME}")),
    query("until", text(f"Latest record timestamp, exclusive: {_TIME}")),
    query("from", text("Start position in each partition: earliest, latest, tail:N or time:RFC3339")),
    query("cursor", text("Start after this cursor, such as the Ayder-Next-Cursor header of an earlier export")),
    query("partition", integer("Export only this partition", minimum=0)),
    query("offset", integer("First offset; requires partition", minimum=0)),
    query("end_offset", integer("Offset before which the export ends; requires partition", minimum=0)),
    query("limit", integer("Maximum number of records", minimum=1)),
    query("format", text("The output format", choices=("ndjson", "jsonl"))),
    _EPOCH,
    _TOPIC_ID,
    _CONSISTENCY,
)
_QUERY_ERRORS: Final = (_E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.OFFSET_OUT_OF_RANGE, _E.NO_QUORUM, _E.STORAGE_DAMAGED)
_SCHEMA_READ_ERRORS: Final = (_E.SCHEMA_NOT_FOUND, _E.NO_QUORUM, _E.KEYS_DAMAGED, _E.STORAGE_DAMAGED)
_SCHEMA: Final = OperationSpec(response="Schema", parameters=(_CONSISTENCY,), errors=_SCHEMA_READ_ERRORS)
_KV_WRITE_QUERY: Final = (
    query("cas", integer("Required current version of the key; 0 means that the key must not exist", minimum=0)),
    *_ACK_QUERY,
    header("If-Match", text("Same as `cas`, with the version in quotes")),
    header("If-None-Match", text("`*` is the same as `cas=0`")),
    query("idempotency_key", text("A retry with the same key is not applied again, and gets the original response")),
    header("Idempotency-Key", text("Same as the `idempotency_key` query parameter")),
)
_KV_WRITE_ERRORS: Final = (*_WRITE_ERRORS, _E.CAS_MISMATCH, _E.IDEMPOTENCY_KEY_REUSED, _E.KEYS_DAMAGED, _E.KV_FULL)
_KV_PUT: Final = OperationSpec(
    response="KeyPut", raw_bodies=("application/octet-stream",), body_required=False,
    parameters=(*_KV_WRITE_QUERY, query("ttl_ms", integer("Time until the key expires; 0 means never", minimum=0))),
    errors=_KV_WRITE_ERRORS,
)  # fmt: skip
_HOOK: Final = OperationSpec(
    response="Receipt", raw_bodies=("application/json", "application/octet-stream"), body_required=False,
    other_types=("text/plain",),
    errors=(*_WRITE_ERRORS, _E.UNAUTHORIZED, _E.ROUTE_NOT_FOUND, _E.TOPIC_NOT_FOUND, _E.NOT_SUPPORTED, _E.SCHEMA_MISMATCH,
            _E.MEMORY_FULL),
)  # fmt: skip
_STATES: Final = query("states", integer("1: also count the jobs by state"))
_PAGING: Final = (query("after", text("List names after this one")), query("limit", integer("", minimum=1, maximum=1000)))

_SQS_ERRORS: Final = (*_WRITE_ERRORS, _E.UNAUTHORIZED, _E.FORBIDDEN, _E.RATE_LIMITED, _E.ROUTE_NOT_FOUND)
_SQS: Final = OperationSpec(
    raw_bodies=("application/x-amz-json-1.0", "application/x-www-form-urlencoded"),
    other_types=("application/x-amz-json-1.0", "text/xml"), errors=_SQS_ERRORS,
    parameters=(header("X-Amz-Target", text("`AmazonSQS.OPERATION`. Bodies, errors and signing follow the SQS API")),),
)  # fmt: skip

OPERATIONS: Final[dict[tuple[str, str], OperationSpec]] = {
    ("POST", "/"): _SQS,
    ("POST", "/123456789012/{queue}"): _SQS,  # an SQS queue URL starts with an AWS account ID, which is fixed here
    ("GET", "/123456789012/{queue}"): OperationSpec(
        other_types=("text/xml",), errors=_SQS_ERRORS,
        parameters=(query("Action", text("The operation. Its parameters, errors and signing follow the SQS Query API")),),
    ),
    ("POST", "/broker/topics/{topic}/produce"): OperationSpec(
        response="Receipt", raw_bodies=("application/octet-stream",), body_required=False, errors=_PRODUCE_ERRORS,
        parameters=(
            *_PRODUCE_QUERY, query("key", text("The record's key")),
            query("deliver_after_ms", integer("Delay before queues deliver the record", minimum=0)),
            query("deliver_at", text("Earliest time at which queues deliver the record, in RFC 3339 format")),
            *_TRACE,
        ),
    ),
    ("POST", "/broker/topics/{topic}/produce-ndjson"): OperationSpec(
        response="BatchReceipt",
        raw_bodies=("application/x-ndjson", "application/vnd.ayder.records+ndjson"),
        parameters=(
            *_PRODUCE_QUERY, query("key", text("The key of every record that has none of its own")),
            query("format", text(
                "csv: the body is a CSV file, and each row becomes a record. records: each line is an object with a record's "
                "value, key, headers and partition, as with the content type application/vnd.ayder.records+ndjson"
            )),
            query("decimal", text("Decimal notation of the numbers in the CSV file", choices=DECIMALS)),
            query("missing", text("What markers such as NA become among a CSV file's numbers", choices=("text", "null"))),
            query("key_field", text("JSON field or CSV column that holds each record's key")),
        ),
        errors=(*_PRODUCE_ERRORS, _E.INVALID_JSON),
    ),
    ("GET", "/broker/consume/{topic}/{group}/{partition}"): _READ,
    ("GET", "/broker/topics/{topic}/{partition}/records"): _READ,
    ("GET", "/broker/topics/{topic}/records"): _READ_TOPIC,
    ("POST", "/tickets"): OperationSpec(
        response="Ticket", body=lambda: tickets.TicketBody, errors=(*_WRITE_ERRORS, _E.KEYS_DAMAGED, _E.KV_FULL, _E.NOT_SUPPORTED)
    ),
    ("GET", "/broker/topics/{topic}/export"): OperationSpec(
        other_types=("application/x-ndjson",), parameters=_EXPORT_QUERY, errors=(*_READ.errors, *_SCHEMA_READ_ERRORS)
    ),
    ("GET", "/broker/topics/{topic}/value-type"): OperationSpec(
        response="ValueType", parameters=(_CONSISTENCY,), errors=(_E.TOPIC_NOT_FOUND, *_SCHEMA_READ_ERRORS)
    ),
    ("POST", "/broker/topics/{topic}/decode"): OperationSpec(
        response="DecodedValues", body=lambda: schema_values.DecodeBody, errors=(_E.TOPIC_NOT_FOUND, *_SCHEMA_READ_ERRORS)
    ),
    ("POST", "/broker/topics/{topic}/encode"): OperationSpec(
        response="EncodedValue", raw_bodies=("application/json",),
        parameters=(flag("plain", "1: the body is a decoded value, even if the topic stores Avro's JSON encoding"),),
        errors=(_E.TOPIC_NOT_FOUND, _E.SCHEMA_MISMATCH, *_SCHEMA_READ_ERRORS),
    ),
    ("POST", "/broker/topics"): OperationSpec(
        response="TopicCreated", body=lambda: topics.CreateTopicBody,
        errors=(*_WRITE_ERRORS, _E.TOPIC_EXISTS, _E.SCHEMA_NOT_FOUND),
    ),
    ("PUT", "/broker/topics/{topic}"): OperationSpec(
        response="TopicGrown", body=lambda: topics.ChangeTopicBody,
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.TOPIC_EXISTS, _E.NOT_SUPPORTED),
    ),
    ("PUT", "/broker/topics/{topic}/schema"): OperationSpec(
        response="TopicSchemaSet", body=lambda: topics.TopicSchemaBody,
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.SCHEMA_NOT_FOUND),
    ),
    ("DELETE", "/broker/topics/{topic}/schema"): OperationSpec(
        response="TopicSchemaSet", errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND)
    ),
    ("GET", "/broker/topics"): OperationSpec(
        response="TopicList", parameters=(*_PAGING, flag("sizes", "1: include the size of each topic")),
        errors=(_E.NO_QUORUM,),
    ),
    ("GET", "/broker/topics/{topic}"): OperationSpec(response="Topic", errors=(_E.TOPIC_NOT_FOUND, _E.NO_QUORUM)),
    ("DELETE", "/broker/topics/{topic}"): OperationSpec(response="TopicDeleted", errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND)),
    ("POST", "/broker/retention"): OperationSpec(
        response="RetentionSet", body=lambda: topics.RetentionBody,
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND),
    ),
    ("POST", "/broker/delete-before"): OperationSpec(
        response="DeletedBefore", body=lambda: topics.DeleteBeforeBody,
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.OFFSET_BEYOND_END),
    ),
    ("POST", "/broker/erase"): OperationSpec(
        response="Erasure", body=lambda: erase.EraseBody,
        parameters=(query("encoding", text("b64 or base64: the keys are base64-encoded", choices=("b64", "base64"))),),
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.NOT_SUPPORTED),
    ),
    ("GET", "/broker/erase/{id}"): OperationSpec(response="Erasure", errors=(_E.ERASURE_NOT_FOUND, _E.NO_QUORUM)),
    ("POST", "/broker/groups/{group}/reset"): OperationSpec(
        response="GroupReset", body=lambda: groups.ResetBody,
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.STORAGE_DAMAGED),
    ),
    ("DELETE", "/broker/groups/{group}"): OperationSpec(response="GroupDeleted", errors=_WRITE_ERRORS),
    ("POST", "/broker/commit"): OperationSpec(
        response="Committed", body=lambda: commit.CommitBody | list[commit.CommitBody],
        errors=(
            *_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.OFFSET_BEYOND_END, _E.EPOCH_CHANGED,
            _E.QUEUE_BUSY,
        ),
    ),
    ("POST", "/broker/transaction"): OperationSpec(
        response="Transacted", body=lambda: transaction_plan.TransactionBody,
        parameters=(
            *_ACK_QUERY,
            header("Idempotency-Key", text("Same as the `idempotency_key` field")),
            *_TRACE,
        ),
        errors=(
            *_WRITE_ERRORS, _E.CONDITION_FAILED, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.OFFSET_BEYOND_END,
            _E.IDEMPOTENCY_KEY_REUSED, _E.NOT_SUPPORTED, _E.SCHEMA_MISMATCH, _E.SCHEMA_NOT_FOUND, _E.KEYS_DAMAGED, _E.KV_FULL,
            _E.GROUP_NOT_FOUND, _E.QUEUE_BUSY, _E.LEASE_LOST, _E.OFFSET_OUT_OF_RANGE,
        ),
    ),
    ("GET", "/broker/groups"): OperationSpec(
        response="GroupList", parameters=(*_PAGING, query("topic", text("List only groups with commits in this topic"))),
        errors=(_E.NO_QUORUM, _E.TOPIC_NOT_FOUND),
    ),
    ("GET", "/broker/groups/{group}"): OperationSpec(response="Group", errors=(_E.GROUP_NOT_FOUND, _E.NO_QUORUM)),
    ("POST", "/broker/queue/{topic}/{group}/receive"): OperationSpec(
        response="Received", body=lambda: queues.ReceiveBody, body_required=False,
        errors=(*_QUEUE_ERRORS, _E.QUEUE_FULL, _E.STORAGE_DAMAGED),
        parameters=(
            query("limit", integer("Maximum number of records", minimum=1, maximum=10_000)),
            query("lease_ms", integer("Lease duration (visibility timeout)", minimum=1)),
            query("wait_ms", integer("Maximum time to wait for the first record", minimum=0)),
            query("worker", text("Name of this worker, shown with its jobs; required with partition ordering")),
            flag("prefetch", "1: deliver a record alone on its last attempt or after lease expiry"),
            query("max_bytes", integer("Maximum total size of the records; the first record may exceed it", minimum=1)),
            query("encoding", text("b64 or base64: return values and keys in base64")),
        ),
    ),
    ("POST", "/broker/queue/{topic}/{group}/ack"): OperationSpec(response="Acked", body=lambda: queues.AckBody, errors=_RECEIPT_ERRORS),
    ("POST", "/broker/queue/{topic}/{group}/nack"): OperationSpec(
        response="Nacked", body=lambda: queues.NackBody, errors=(*_RECEIPT_ERRORS, _E.STORAGE_DAMAGED)
    ),
    ("POST", "/broker/queue/{topic}/{group}/release"): OperationSpec(
        response="RecordsReleased", body=lambda: queues.ReleaseBody, errors=_RECEIPT_ERRORS
    ),
    ("POST", "/broker/queue/{topic}/{group}/extend"): OperationSpec(
        response="Extended", body=lambda: queues.ExtendBody, errors=_RECEIPT_ERRORS
    ),
    ("PUT", "/broker/queue/{topic}/{group}"): OperationSpec(
        response="QueuePut", body=lambda: settings.QueueBody, errors=(*_QUEUE_ERRORS, _E.QUEUE_BUSY)
    ),
    ("PATCH", "/broker/queue/{topic}/{group}"): OperationSpec(
        response="QueuePut", body=lambda: settings.QueueChanges, errors=(*_QUEUE_ERRORS, _E.QUEUE_BUSY)
    ),
    ("DELETE", "/broker/queue/{topic}/{group}"): OperationSpec(
        response="QueueDeleted", errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.NOT_SUPPORTED)
    ),
    ("GET", "/broker/queues"): OperationSpec(
        response="QueueList", errors=(_E.NO_QUORUM, _E.TOPIC_NOT_FOUND),
        parameters=(
            *_PAGING, query("topic", text("List only the queues of this topic")),
            query("problems", integer("1: list only queues that have a problem")), _STATES,
        ),
    ),
    ("GET", "/broker/queue/{topic}/{group}"): OperationSpec(
        response="Queue", errors=(_E.TOPIC_NOT_FOUND, _E.GROUP_NOT_FOUND, _E.NOT_SUPPORTED, _E.NO_QUORUM),
        parameters=(
            query("limit", integer("Maximum number of in-flight records to list", minimum=1, maximum=10_000)), _STATES,
            query("history", integer("1: also return the attempts of the last 30 minutes")),
        ),
    ),
    ("POST", "/broker/queue/{topic}/{group}/redrive"): OperationSpec(
        response="Redriven", body=lambda: settings.RedriveBody, body_required=False,
        errors=(*_JOB_ERRORS, _E.QUEUE_BUSY, _E.STORAGE_DAMAGED),
    ),
    ("POST", "/broker/queue/{topic}/{group}/discard"): OperationSpec(
        response="Discarded", body=lambda: settings.DiscardBody, errors=(*_JOB_ERRORS, _E.QUEUE_BUSY, _E.STORAGE_DAMAGED)
    ),
    ("POST", "/broker/queue/{topic}/{group}/pause"): _PAUSE_OR_RESUME,
    ("POST", "/broker/queue/{topic}/{group}/resume"): _PAUSE_OR_RESUME,
    ("POST", "/broker/queue/{topic}/{group}/cancel"): OperationSpec(response="Cancelled", body=lambda: jobs.JobsBody, errors=_JOB_ERRORS),
    ("POST", "/broker/queue/{topic}/{group}/run-now"): OperationSpec(response="MadeDue", body=lambda: jobs.JobsBody, errors=_JOB_ERRORS),
    ("POST", "/broker/queue/{topic}/{group}/dead-letter"): OperationSpec(
        response="DeadLettered", body=lambda: jobs.DeadLetterBody, errors=(*_JOB_ERRORS, _E.LEASE_LOST, _E.STORAGE_DAMAGED)
    ),
    ("GET", "/broker/queue/{topic}/{group}/jobs"): OperationSpec(
        response="JobList", errors=(_E.TOPIC_NOT_FOUND, _E.GROUP_NOT_FOUND, _E.NOT_SUPPORTED, _E.NO_QUORUM, _E.STORAGE_DAMAGED),
        parameters=(
            query("state", text("List only jobs in this state; by default, all but dead ones", choices=JOB_STATES)),
            query("limit", integer("Maximum number of jobs", minimum=1, maximum=jobs.MAX_JOBS)),
            query("cursor", text("The `next_cursor` of the previous page")),
        ),
    ),
    ("GET", "/broker/queue/{topic}/{group}/jobs/{partition}/{offset}"): OperationSpec(
        response="Job", parameters=(query("details", integer("1: also return the record and the stored failure")),),
        errors=(
            _E.TOPIC_NOT_FOUND, _E.GROUP_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.JOB_NOT_FOUND, _E.NOT_SUPPORTED, _E.NO_QUORUM,
            _E.STORAGE_DAMAGED,
        ),
    ),
    ("POST", "/broker/queue/{topic}/{group}/purge"): OperationSpec(response="Purged", errors=_QUEUE_ERRORS),
    ("POST", "/broker/query"): OperationSpec(
        response="QueryResponse", body=lambda: (QueryRequest, TextRequest), errors=_QUERY_ERRORS,
        parameters=(_CONSISTENCY, flag("dry_run", "1: only translate a one-line query into JSON")),
    ),
    ("POST", "/broker/join"): OperationSpec(
        response="JoinResult", body=lambda: JoinRequest, parameters=(_CONSISTENCY,), errors=_QUERY_ERRORS
    ),
    ("PUT", "/schedules/{name}"): OperationSpec(
        response="SchedulePut", body=lambda: schedules.ScheduleBody,
        errors=(
            *_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.NOT_SUPPORTED, _E.SCHEMA_MISMATCH,
            _E.SCHEMA_NOT_FOUND, _E.KV_FULL,
        ),
    ),
    ("GET", "/schedules"): OperationSpec(response="ScheduleList", parameters=(*_PAGING, _CONSISTENCY), errors=(_E.NO_QUORUM,)),
    ("GET", "/schedules/{name}"): OperationSpec(
        response="Schedule", parameters=(_CONSISTENCY,), errors=(_E.SCHEDULE_NOT_FOUND, _E.NO_QUORUM)
    ),
    ("POST", "/schedules/{name}/pause"): OperationSpec(response="Schedule", errors=_SCHEDULE_ERRORS),
    ("POST", "/schedules/{name}/resume"): OperationSpec(response="Schedule", errors=_SCHEDULE_ERRORS),
    ("POST", "/schedules/{name}/run"): OperationSpec(
        response="ScheduleRun",
        errors=(*_SCHEDULE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.SCHEMA_MISMATCH, _E.SCHEMA_NOT_FOUND),
    ),
    ("DELETE", "/schedules/{name}"): OperationSpec(response="ScheduleDeleted", errors=(*_WRITE_ERRORS, _E.SCHEDULE_NOT_FOUND)),
    ("PUT", "/streams/{name}"): OperationSpec(
        response="StreamPut", body=lambda: (StreamQuery, StreamJoin),
        parameters=(flag("dry_run", "1: preview the output without changing anything"),),
        errors=(*_WRITE_ERRORS, _E.TOPIC_NOT_FOUND, _E.PARTITION_NOT_FOUND, _E.NOT_SUPPORTED, _E.STREAM_EXISTS),
    ),
    ("GET", "/streams"): OperationSpec(response="StreamList", parameters=(_CONSISTENCY,), errors=(_E.NO_QUORUM,)),
    ("GET", "/streams/{name}"): OperationSpec(
        response="Stream", parameters=(_CONSISTENCY,), errors=(_E.STREAM_NOT_FOUND, _E.NO_QUORUM)
    ),
    ("POST", "/streams/{name}/pause"): OperationSpec(response="StreamChanged", errors=(*_WRITE_ERRORS, _E.STREAM_NOT_FOUND)),
    ("POST", "/streams/{name}/resume"): OperationSpec(
        response="StreamChanged", errors=(*_WRITE_ERRORS, _E.STREAM_NOT_FOUND),
        parameters=(flag("skip_lost", "1: skip unread records that retention has deleted"),),
    ),
    ("DELETE", "/streams/{name}"): OperationSpec(response="StreamChanged", errors=(*_WRITE_ERRORS, _E.STREAM_NOT_FOUND)),
    ("PUT", "/kv/{ns}/{key*}"): _KV_PUT,
    ("POST", "/kv/{ns}/{key*}"): _KV_PUT,
    ("GET", "/kv/{ns}/{key*}"): OperationSpec(
        response="KeyValue", other_types=("application/octet-stream", "text/event-stream"),
        parameters=(
            flag("raw_key", "1: treat a trailing /meta as part of the key"), _CONSISTENCY,
            flag("watch", "1: watch this key for changes, as `GET /kv/{ns}` does for a prefix"),
            query("since", integer("Return changes after this revision (default: the current revision)", minimum=0)),
            query("wait_ms", integer("Maximum time to wait for a change (default: 30000)", minimum=0)), _START_EVENT,
            query("limit", integer("Maximum number of changes", minimum=1, maximum=1000)),
            header("If-None-Match", text("A version in quotes. The response is 304 if the key still has this version")),
        ),
        errors=(_E.KEY_NOT_FOUND, _E.NOT_ACCEPTABLE, _E.REVISION_COMPACTED, _E.NO_QUORUM, _E.KEYS_DAMAGED), not_modified=True,
    ),
    ("DELETE", "/kv/{ns}/{key*}"): OperationSpec(response="KeyDeleted", parameters=_KV_WRITE_QUERY, errors=_KV_WRITE_ERRORS),
    ("GET", "/kv"): OperationSpec(response="NamespaceList", parameters=_PAGING, errors=(_E.NO_QUORUM, _E.KEYS_DAMAGED)),
    ("GET", "/kv/{ns}"): OperationSpec(
        response="KeyList", other_types=("text/event-stream",),
        parameters=(
            query("prefix", text("List only keys with this prefix")), query("after", text("List keys after this one")),
            query("after_b64", text("Same as `after`, base64-encoded")), query("limit", integer("", minimum=1, maximum=1000)),
            flag("values", "1: include values"), _CONSISTENCY,
            flag("watch", "1: watch for changes instead of listing keys"),
            query("since", integer("Return changes after this revision (default: the current revision)", minimum=0)),
            query("wait_ms", integer("Maximum time to wait for the first change", minimum=0)),
            header("Last-Event-ID", text("Event streams only: resume after this revision")), _START_EVENT,
        ),
        errors=(_E.REVISION_COMPACTED, _E.NO_QUORUM, _E.KEYS_DAMAGED),
    ),
    ("PUT", "/schemas/{name}"): OperationSpec(
        response="SchemaRegistered", body=lambda: registry.SchemaBody,
        errors=(*_WRITE_ERRORS, _E.INVALID_SCHEMA, _E.SCHEMA_INCOMPATIBLE, _E.KV_FULL, _E.KEYS_DAMAGED, _E.STORAGE_DAMAGED),
    ),
    ("GET", "/schemas"): OperationSpec(response="SchemaList", parameters=(*_PAGING, _CONSISTENCY), errors=_SCHEMA_READ_ERRORS),
    ("GET", "/schemas/{name}"): _SCHEMA,
    ("GET", "/schemas/{name}/versions"): OperationSpec(
        response="SchemaVersions", parameters=(_CONSISTENCY,), errors=_SCHEMA_READ_ERRORS
    ),
    ("GET", "/schemas/{name}/versions/{version}"): _SCHEMA,
    ("GET", "/schemas/ids/{id}"): _SCHEMA,
    ("POST", "/schemas/{name}/check"): OperationSpec(
        response="SchemaChecked", body=lambda: registry.SchemaBody,
        errors=(_E.INVALID_SCHEMA, _E.NO_QUORUM, _E.KEYS_DAMAGED, _E.STORAGE_DAMAGED),
    ),
    ("DELETE", "/schemas/{name}"): OperationSpec(
        response="SchemaDeleted",
        errors=(*_WRITE_ERRORS, _E.SCHEMA_NOT_FOUND, _E.SCHEMA_IN_USE, _E.KEYS_DAMAGED, _E.STORAGE_DAMAGED),
    ),
    ("GET", "/health"): OperationSpec(response="Health"),
    ("GET", "/ready"): OperationSpec(response="Readiness"),
    ("GET", "/metrics"): OperationSpec(other_types=("text/plain",)),
    ("GET", "/metrics_ha"): OperationSpec(other_types=("text/plain",)),
    ("GET", "/metrics/history"): OperationSpec(response="TrafficHistory"),
    ("GET", "/admin/sealed/status"): OperationSpec(response="SealedStatus"),
    ("GET", "/admin/checkup"): OperationSpec(response="Checkup"),
    ("POST", "/admin/sealed/gc"): OperationSpec(response="Collected", body=lambda: operations.CollectBody, body_required=False),
    ("POST", "/admin/sealed/release"): OperationSpec(response="Released"),
    ("POST", "/admin/compact"): OperationSpec(response="Compacted"),
    ("POST", "/admin/clock/confirm"): OperationSpec(
        response="ClockConfirmed", errors=(_E.NOT_SUPPORTED, _E.NO_QUORUM, _E.SHUTTING_DOWN)
    ),
    ("POST", "/admin/feature-level/raise"): OperationSpec(
        response="FeatureLevelRaised",
        errors=(_E.NOT_SUPPORTED, _E.NO_QUORUM, _E.SHUTTING_DOWN, _E.STORAGE_FULL, _E.COMMIT_TIMEOUT),
    ),
    ("POST", "/admin/snapshot"): OperationSpec(
        response="SnapshotTaken", errors=(_E.NOT_SUPPORTED, _E.STORAGE_FULL, _E.NO_QUORUM, _E.SHUTTING_DOWN)
    ),
    ("GET", "/admin/backup"): OperationSpec(
        other_types=("application/x-tar",),
        errors=(_E.NOT_SUPPORTED, _E.STORAGE_FULL, _E.STORAGE_DAMAGED, _E.NO_QUORUM, _E.SHUTTING_DOWN),
    ),
    ("GET", "/ha/membership"): OperationSpec(response="Membership"),
    ("GET", "/ha/nodes"): OperationSpec(response="Nodes", errors=(_E.NO_QUORUM, _E.SHUTTING_DOWN)),
    ("POST", "/ha/membership/{change}"): OperationSpec(
        response="MembershipChanged", body=lambda: membership.MemberBody,
        errors=(_E.NOT_SUPPORTED, _E.ROUTE_NOT_FOUND, _E.CHANGE_IN_PROGRESS, _E.STORAGE_FULL, _E.NO_QUORUM, _E.COMMIT_TIMEOUT),
    ),
    ("POST", "/ha/transfer"): OperationSpec(
        response="Transferred", body=lambda: cluster.TransferBody, body_required=False,
        errors=(_E.NO_QUORUM, _E.COMMIT_TIMEOUT),
    ),
    ("POST", "/hooks/{name}"): _HOOK,
    ("POST", "/hooks/{name}/{secret}"): _HOOK,
    ("GET", "/broker/webhooks"): OperationSpec(response="Webhooks", parameters=(_CONSISTENCY,), errors=(_E.NO_QUORUM,)),
    ("GET", "/openapi.json"): OperationSpec(other_types=("application/json",)),
    ("GET", "/console"): OperationSpec(other_types=("text/html",), not_modified=True),
    ("GET", "/console/{file}"): OperationSpec(
        other_types=("text/javascript", "text/css", "text/html", "image/svg+xml"), errors=(_E.ROUTE_NOT_FOUND,),
        not_modified=True,
    ),
}  # fmt: skip
"""Operation details by method and path template. A test compares them with the route table."""
