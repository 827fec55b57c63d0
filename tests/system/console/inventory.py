"""Every page of the console, and every control that writes. ``test_console_rules.py`` fails if one is missing.

Each entry makes its own topics, keys and so on. ``@`` stands for their name, which is new at each use.
"""

import json
from dataclasses import dataclass, field
from typing import Any

BIG = 9007199254740993
"""The first integer that a double cannot hold."""
TEXT = ' "Zoë" <b>&amp; 😀\\n '
"""Text that trimming, escaping or parsing would change."""
AVRO = json.dumps({"type": "record", "name": "R", "fields": [{"name": "id", "type": "long", "default": BIG}]})
PROTO = 'syntax = "proto3"; message A { int64 id = 1; } message B { string name = 1; }'
QUEUE = "/broker/queue/@/@"

# Requests that prepare an entry. "receipts" stands for those of the last receive, and UNTIL waits for part of a response.
TOPIC = [
    ("POST", "/broker/topics", {"name": "@", "partitions": 2}),
    *[("POST", "/broker/topics/@/produce?partition=0", {"id": BIG})] * 2,
]
GROUP = [*TOPIC, ("POST", "/broker/commit", {"topic": "@", "group": "@", "partition": 0, "offset": 0})]
WAITING = [*TOPIC, ("PUT", QUEUE, {"dead_letter": "@.dead", "max_attempts": 3})]
LEASED = [*WAITING, ("POST", f"{QUEUE}/receive?lease_ms=3600000", b"")]
RETRYING = [*LEASED, ("POST", f"{QUEUE}/nack", {"receipts": "receipts", "delay_ms": 3_600_000})]
DEAD = [*LEASED, ("POST", f"{QUEUE}/dead-letter", {"receipts": "receipts", "reason": "no stock"})]
FOR_CONSUMERS = [*GROUP, ("PUT", "/broker/groups/@/topics/@", {"dead_letter": "@.dead"})]
TASKS = [
    ("POST", "/broker/topics", {"name": "@.default", "partitions": 1}),
    ("POST", "/broker/topics/@.default/produce", {"task": "charge", "args": [BIG]}),
    ("PUT", "/broker/queue/@.default/workers", {"dead_letter": "@.default.dead", "max_attempts": 10_000}),
    ("POST", "/broker/queue/@.default/workers/receive", b""),
    ("POST", "/broker/queue/@.default/workers/dead-letter", {"receipts": "receipts", "reason": "OSError: down"}),
]
_DAILY = {"topic": "@", "json": {"id": BIG}, "every_ms": 86_400_000}
SCHEDULE = [*TOPIC, ("PUT", "/schedules/@", _DAILY)]
KEY = [("PUT", "/kv/@/k", {"id": BIG})]
SCHEMA = [("PUT", "/schemas/@", {"type": "avro", "schema": AVRO})]
_COPY = {"source": {"topic": "@"}, "into": {"topic": "@.copy"}}
STREAM = [*TOPIC, ("PUT", "/streams/@", _COPY)]
PAUSED_STREAM = [*STREAM, ("UNTIL", "/streams/@", {"records_in": 2}), ("POST", "/streams/@/pause", b"")]
EVERYTHING = [*DEAD, *TASKS, SCHEDULE[-1], *KEY, *SCHEMA, STREAM[-1]]

PAGES = {
    "overview": "Dead letters",
    "topics?filter=@": "@.dead",
    "topics/@": str(BIG),
    "topics/@/partitions": "First offset",
    "topics/@/groups": "Committed partitions",
    "topics/@/produce": "Stored exactly as entered",
    "topics/@/settings": "Set retention",
    "groups?filter=@": "@",
    "groups/@": "Dead letters",
    "queues?filter=@": "@.default",
    "queues/@/@": "No unfinished jobs",
    "queues/@/@?state=dead": str(BIG),
    "queues/@/@/0/0": str(BIG),
    "tasks/@": "OSError",
    "schedules?filter=@": str(BIG),
    "webhooks": "Requests are counted",
    "keys": "@",
    "keys/@": str(BIG),
    "keys/@/k": "Expires",
    "schemas?filter=@": "backward",
    "schemas/@": str(BIG),
    "query?q=select+*+from+%22@%22": str(BIG),
    "streams": "@",
    "streams/@": "Definition",
    "cluster": "this node",
    "manual": "OpenAPI",
}
"""The pages of a node that has ``EVERYTHING``, each with a text that shows that it has loaded."""
STATIC_PAGES = ("query", "manual")
"""They show nothing that can become outdated, except a query's result, which gives its time."""
READING_BUTTONS = {"Load more", "Download", "Open", "Open job", "Run", "Check"}
CLUSTER_BUTTON = "Transfer leadership"
"""A single node lacks it, so ``test_console_deployments.py`` presses it."""


@dataclass(frozen=True)
class Control:
    """A button that writes, with what a user does before pressing it, and what must then be stored."""

    button: str
    page: str
    given: list
    stored: tuple[str, Any]
    """A path, and a part of its response afterwards, or 404."""
    sheet: str = ""
    chosen: dict[str, str] = field(default_factory=dict)
    typed: dict[str, str] = field(default_factory=dict)
    ticks: bool = False
    """Whether the user selects the first job."""
    meanwhile: list = field(default_factory=list)
    """Requests of someone else, after the user has filled in the form."""
    asks: tuple[str, ...] = ()
    """A part of each dialog."""
    guard: str = ""
    """The query parameter that must identify what the user saw."""
    edits: bool = False
    """Whether the form shows stored values."""
    within: str = "main"
    is_forced: bool = False
    """Whether the node refuses the first write, so that the last dialog leads to a second."""

    def __str__(self):
        return f"{self.button} in {self.page}"


_TOPIC, _JOB = "/broker/topics/@", f"{QUEUE}/jobs/0/0"
CHANGED = "Someone has changed this"
_SETTINGS, _QUEUE, _DEAD = "topics/@/settings", "queues/@/@", "queues/@/@?state=dead"
_ONE_DEAD_LETTER = (f"{QUEUE}/jobs?state=dead", {"jobs": [{"offset": 1}]})
_KEPT_BY_A_SCHEDULE = {"headers": {"a": "b"}, "catch_up_ms": 0, "key_b64": "/w==", "partition": 1, "every_ms": 90_001}
_LOST_RECORD = [
    ("POST", f"{_TOPIC}/produce?partition=0", {}),
    ("POST", "/broker/delete-before", {"topic": "@", "partition": 0, "before_offset": 3}),
]

# fmt: off
CONTROLS = [
    Control("Create topic", "topics", [], (_TOPIC, {"retention": {"ttl_ms": 1_800_000}}),
            sheet="New topic", typed={"Name": "@", "Retention (hours)": "0.5"}),
    Control("Produce", "topics/@/produce", TOPIC,
            (f"{_TOPIC}/1/records", {"messages": [{"value": TEXT, "key": TEXT, "headers": {"at": "12:30"}}]}),
            typed={"Value": TEXT, "Key": TEXT, "Partition": "1", "Headers": "at: 12:30"}),
    Control("Set retention", _SETTINGS,
            [*TOPIC, ("POST", "/broker/retention", {"topic": "@", "partition": 0, "max_bytes": 3000})],
            (_TOPIC, {"partitions": [{"retention": {"ttl_ms": 172_800_000, "max_bytes": size, "keep_unfinished": True}}
                                     for size in (3000, 0)]}),
            typed={"Retention (hours)": "48"}, meanwhile=[("POST", "/broker/retention", {"topic": "@", "keep_unfinished": True})],
            asks=(CHANGED, "No record exceeds"), edits=True),
    Control("Set partitions", _SETTINGS, TOPIC, (_TOPIC, {"partition_count": 3}), typed={"Number of partitions": "3"},
            edits=True),
    Control("Set schema", _SETTINGS, [*TOPIC, *SCHEMA, ("PUT", f"{_TOPIC}/schema", {"name": "@"})],
            (_TOPIC, {"schema": {"version": 1, "encoding": "binary"}}), typed={"Version": "1"},
            meanwhile=[("PUT", f"{_TOPIC}/schema", {"name": "@", "encoding": "binary"})], asks=(CHANGED,), edits=True),
    Control("Set schema", _SETTINGS, [*TOPIC, *SCHEMA, ("PUT", f"{_TOPIC}/schema", {"name": "@", "encoding": "binary"})],
            (_TOPIC, {"had_schema": True}), chosen={"Validate with": ""}),
    Control("Delete topic", _SETTINGS, STREAM, (_TOPIC, 404), asks=("The continuous query @ uses it",), guard="topic_id"),
    Control("Reset", "groups/@", GROUP, ("/broker/groups/@", {"lag": 2}), sheet="Reset offsets", asks=("read 1 record again",)),
    Control("Reset", "groups/@", GROUP, ("/broker/groups/@", {"lag": 0}), sheet="Reset offsets",
            chosen={"Reset to": "offset"}, typed={"Offset": "2"}, asks=("skip 1 record",)),
    Control("Delete group", "groups/@", [*GROUP, ("PUT", "/broker/groups/@/members/m", {"topics": "@"})],
            ("/broker/groups/@", 404), asks=("running member would replay everything", "is in use"), is_forced=True),
    Control("Delete group", "groups/@.redrive", [*DEAD, ("POST", f"{QUEUE}/discard", {"all": True})],
            ("/broker/groups/@.redrive", 404), asks=("become dead letters again",)),
    Control("Pause", _QUEUE, WAITING, (QUEUE, {"paused": True})),
    Control("Resume", _QUEUE, [*WAITING, ("POST", f"{QUEUE}/pause", b"")], (QUEUE, {"paused": False})),
    Control("Save settings", _QUEUE, WAITING, (QUEUE, {"backoff_ms": [500, 60_000], "max_attempts": 7}), sheet="Settings",
            typed={"Retry delays": "0.5, 60"}, meanwhile=[("PATCH", QUEUE, {"max_attempts": 7})], asks=(CHANGED,), edits=True),
    Control("Save settings", _QUEUE, FOR_CONSUMERS, (QUEUE, {"dead_letter": "@.failed", "max_attempts": None}), sheet="Settings",
            typed={"Dead-letter topic": "@.failed"}, edits=True),
    Control("Save limits", _QUEUE, WAITING, (QUEUE, {"limits": {"rate": 9, "concurrency": 4}}), sheet="Limits",
            typed={"Rate": "9"}, meanwhile=[("PUT", f"{QUEUE}/limits", {"concurrency": 4})], asks=(CHANGED,), edits=True),
    Control("Save filter", _QUEUE, WAITING, (QUEUE, {"filter": {"key_prefix": TEXT, "header": "a:b"}}), sheet="Filter",
            typed={"Key prefix": TEXT}, meanwhile=[("PUT", f"{QUEUE}/filter", {"header": "a:b"})], edits=True,
            asks=(CHANGED, "will skip the records")),
    Control("Purge queue", _QUEUE, WAITING, (QUEUE, {"ready": 0}), asks=("skip 2 jobs",)),
    Control("Delete queue", _QUEUE, WAITING, ("/broker/queues?topic=@", {"queues": []}), asks=("repeat finished jobs",)),
    Control("Run now", _QUEUE, RETRYING, (QUEUE, {"due": 1}), ticks=True),
    Control("Cancel jobs", _QUEUE, WAITING, (_JOB, {"state": "finished"}), ticks=True, asks=("Cancel 1 job?",)),
    Control("Dead-letter", _QUEUE, LEASED, (QUEUE, {"dead": 1}), ticks=True, asks=("Dead-letter 1 job?",)),
    Control("Redrive selected", _DEAD, DEAD, _ONE_DEAD_LETTER, ticks=True),
    Control("Discard selected", _DEAD, DEAD, _ONE_DEAD_LETTER, ticks=True, asks=("Discard 1 job?",)),
    Control("Redrive", _DEAD, DEAD, _ONE_DEAD_LETTER, ticks=True),
    Control("Redrive", _DEAD, DEAD, (QUEUE, {"ready": 2}), asks=("up to 2 dead letters",)),
    Control("Cancel job", "queues/@/@/0/0", WAITING, (_JOB, {"state": "finished"}), asks=("never deliver",)),
    Control("Discard", "queues/@/@/0/0", DEAD, _ONE_DEAD_LETTER, asks=("Discard 1 job?",)),
    Control("Redrive", "tasks/@", TASKS, ("/broker/queue/@.default/workers", {"ready": 1}), asks=("1 job of charge",)),
    Control("Create schedule", "schedules?filter=@", [], ("/schedules/@", {"value": TEXT, "key": TEXT, "every_ms": 90_000}),
            sheet="New schedule", typed={"Name": "@", "Topic": "@", "Key": TEXT, "Every": "1.5", "Value": TEXT}),
    Control("Create schedule", "schedules?filter=@", SCHEDULE, ("/schedules/@", {"value": TEXT, **_KEPT_BY_A_SCHEDULE}),
            sheet="New schedule", typed={"Name": "@", "Value": TEXT},
            meanwhile=[("PUT", "/schedules/@", _DAILY | _KEPT_BY_A_SCHEDULE)], asks=(CHANGED, "changes only its value")),
    Control("Pause", "schedules?filter=@", SCHEDULE, ("/schedules/@", {"paused": True}), within="td"),
    Control("Run now", "schedules?filter=@", SCHEDULE, ("/broker/topics/@/records", {"count": 3}), asks=("One extra record",)),
    Control("Delete", "schedules?filter=@", SCHEDULE, ("/schedules/@", 404), asks=("stop producing to @",)),
    Control("Create key", "keys/@", [], ("/kv/@", {"items": [{"key": TEXT}]}), sheet="New key",
            typed={"Key": TEXT, "Value": TEXT}, guard="cas"),
    Control("Save", "keys/@/k", KEY, ("/kv/@/k", {"value": "bmV3"}), typed={"Value": "new"}, guard="cas", edits=True),
    Control("Save", "keys/@/k", KEY, ("/kv/@/k", {"value": "bmV3"}), typed={"TTL": "3600"},
            meanwhile=[("PUT", "/kv/@/k", b"new")], asks=(CHANGED,), guard="cas"),
    Control("Delete key", "keys/@/k", KEY, ("/kv/@/k", 404), asks=("still at version",), guard="cas"),
    Control("Register", "schemas", [], ("/schemas/@", {"schema": PROTO, "message": "B"}), sheet="New schema",
            chosen={"Type": "proto"}, typed={"Name": "@", "Message": "B", "Schema": PROTO}),
    Control("Register", "schemas/@", SCHEMA, ("/schemas/@", {"version": 1}), sheet="New version"),
    Control("Delete schema", "schemas/@", SCHEMA, ("/schemas/@", 404), asks=("1 version will be deleted",)),
    Control("Create", "streams", TOPIC, ("/streams/@", {"state": "running"}), sheet="New table", typed={"Topic": "@"}),
    Control("Create", "query?topic=@", TOPIC, ("/streams/@", {"definition": {"filter": [{"value": BIG}]}}),
            typed={"Query": json.dumps({**_COPY, "filter": [{"field": "id", "op": "eq", "value": BIG}]}), "Name": "@"},
            sheet="Run continuously", chosen={"Dry run": "off"}),
    Control("Pause", "streams/@", STREAM, ("/streams/@", {"state": "paused"})),
    Control("Resume", "streams/@", PAUSED_STREAM, ("/streams/@", {"state": "running"})),
    Control("Resume and skip lost records", "streams/@", [*PAUSED_STREAM, *_LOST_RECORD], ("/streams/@", {"state": "running"}),
            asks=("Skip 1 lost record?",)),
    Control("Delete", "streams/@", STREAM, ("/streams/@", 404), asks=("Its output is kept",)),
]
# fmt: on
