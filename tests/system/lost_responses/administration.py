"""A case for each administrative route: a request, and a later change that a repetition of the request would undo.

A request is written as ``(method, path)`` or ``(method, path, body)``, in which ``NAME`` stands for a name of the case's own.
Every case starts with a topic of one partition and two records.
"""

import json

import attrs

TOPIC = "/broker/topics/NAME"
GROUP = "/broker/groups/NAME"
QUEUE = "/broker/queue/NAME/NAME"
SCHEDULE = "/schedules/NAME"
SCHEMA = "/schemas/NAME"
STREAM = "/streams/NAME"


@attrs.frozen
class Case:
    request: tuple
    later: list
    setup: list = attrs.Factory(list)
    may_lose_result: bool = False
    """Whether the response cannot be known before the first change is committed."""


def jobs(*offsets):
    return {"jobs": [{"partition": 0, "offset": offset} for offset in offsets]}


def commit(next_offset, **fields):
    return "POST", "/broker/commit", {"topic": "NAME", "group": "NAME", "partition": 0, "next_offset": next_offset, **fields}


def schema(compatibility):
    text = json.dumps({"type": "record", "name": "Row", "fields": []})
    return "PUT", SCHEMA, {"type": "avro", "schema": text, "compatibility": compatibility}


def schedule(value):
    return "PUT", SCHEDULE, {"topic": "NAME", "every_ms": 86_400_000, "key": "k", "value": value}


def retention(max_bytes):
    return "POST", "/broker/retention", {"topic": "NAME", "max_bytes": max_bytes}


def declare(person):
    return "PUT", "/broker/erase/outputs", {"topic": "NAME.out", "person": person}


def dead_letter(offset):
    return "POST", f"{QUEUE}/dead-letter", jobs(offset)


CREATE = ("POST", "/broker/topics", {"name": "NAME", "partitions": 1})
DELETE = ("DELETE", TOPIC)
PRODUCE = ("POST", f"{TOPIC}/produce?partition=0&key=k", {})
DELAY = ("POST", f"{TOPIC}/produce?partition=0&deliver_after_ms=86400000", {})
SET_SCHEMA = ("PUT", f"{TOPIC}/schema", {"name": "NAME"})
CLEAR_SCHEMA = ("DELETE", f"{TOPIC}/schema")
PUT_QUEUE = ("PUT", QUEUE, {"dead_letter": "NAME.dead"})
RECEIVE = ("POST", f"{QUEUE}/receive?limit=1&lease_ms=3600000", {})
PAUSE_QUEUE = ("POST", f"{QUEUE}/pause")
RESUME_QUEUE = ("POST", f"{QUEUE}/resume")
PUT_STREAM = ("PUT", STREAM, {"source": {"topic": "NAME"}, "into": {"topic": "NAME.out"}})
COUNT_USERS = ("PUT", STREAM, PUT_STREAM[2] | {"aggregate": {"group_by": ["user"], "measures": [{"op": "count"}]}})
PUT_KEY = ("PUT", "/kv/NAME/k", {})
FIRST_DEAD = [PUT_QUEUE, RECEIVE, dead_letter(0)]
SECOND_DEAD = [RECEIVE, dead_letter(1)]
PREPARATION = [CREATE, PRODUCE, PRODUCE]

CASES = {
    "create a topic": Case(CREATE, [DELETE], [DELETE]),
    "add partitions": Case(("PUT", TOPIC, {"partitions": 2}), [DELETE, CREATE]),
    "delete a topic": Case(DELETE, [CREATE, PRODUCE]),
    "set a topic's schema": Case(SET_SCHEMA, [CLEAR_SCHEMA], [schema("none")]),
    "remove a topic's schema": Case(CLEAR_SCHEMA, [SET_SCHEMA], [schema("none"), SET_SCHEMA]),
    "set retention": Case(retention(1 << 20), [retention(1 << 30)]),
    "trim": Case(
        ("POST", "/broker/delete-before", {"topic": "NAME", "partition": 0, "before_offset": 1}), [DELETE, *PREPARATION]
    ),
    "erase records": Case(("POST", "/broker/erase", {"keys": ["k"], "topics": ["NAME"]}), [PRODUCE]),
    "declare an output": Case(declare([]), [declare(["user"])], [COUNT_USERS]),
    "erase a KV key": Case(
        ("POST", "/broker/erase", {"stored": [{"namespace": "NAME", "key": "k"}]}), [PUT_KEY], [PUT_KEY], may_lose_result=True
    ),
    "seek to an offset": Case(commit(0, reset=True), [commit(2)], [commit(1)]),
    "seek to the start": Case(("POST", f"{GROUP}/reset", {"topic": "NAME", "to": "earliest"}), [commit(2)], [commit(1)]),
    "seek to the end": Case(("POST", f"{GROUP}/reset", {"topic": "NAME", "to": "latest"}), [PRODUCE]),
    "delete a group": Case(("DELETE", GROUP), [commit(1)], [commit(1), PUT_QUEUE]),
    "set a group's dead-letter topic": Case(("PUT", f"{GROUP}/topics/NAME", {"dead_letter": "NAME.first"}), [PUT_QUEUE]),
    "delete a group's topic": Case(("DELETE", f"{GROUP}/topics/NAME"), [commit(1)], [commit(1)]),
    "put a queue": Case(PUT_QUEUE, [("PUT", QUEUE, {"order": "key"})]),
    "patch a queue": Case(("PATCH", QUEUE, {"order": "key"}), [PUT_QUEUE], [PUT_QUEUE]),
    "limit a queue": Case(("PUT", f"{QUEUE}/limits", {"concurrency": 1}), [("PUT", f"{QUEUE}/limits", {})]),
    "filter a queue": Case(("PUT", f"{QUEUE}/filter", {"key_prefix": "k"}), [("PUT", f"{QUEUE}/filter", {})]),
    "hold a queue": Case(("POST", f"{QUEUE}/hold", {"for_ms": 3_600_000}), [RESUME_QUEUE], [PUT_QUEUE]),
    "pause a queue": Case(PAUSE_QUEUE, [RESUME_QUEUE], [PUT_QUEUE]),
    "resume a queue": Case(RESUME_QUEUE, [PAUSE_QUEUE], [PUT_QUEUE, PAUSE_QUEUE]),
    "delete a queue": Case(("DELETE", QUEUE), [PUT_QUEUE], [PUT_QUEUE]),
    "purge": Case(("POST", f"{QUEUE}/purge"), [PRODUCE], [PUT_QUEUE]),
    "redrive": Case(("POST", f"{QUEUE}/redrive", {}), SECOND_DEAD, FIRST_DEAD, may_lose_result=True),
    "discard": Case(("POST", f"{QUEUE}/discard", {"all": True}), SECOND_DEAD, FIRST_DEAD, may_lose_result=True),
    "cancel jobs": Case(("POST", f"{QUEUE}/cancel", jobs(0, 2)), [PRODUCE], [PUT_QUEUE], may_lose_result=True),
    "run jobs now": Case(("POST", f"{QUEUE}/run-now", jobs(2, 3)), [DELAY], [PUT_QUEUE, DELAY], may_lose_result=True),
    "dead-letter jobs": Case(("POST", f"{QUEUE}/dead-letter", jobs(0, 1)), [RECEIVE], [PUT_QUEUE, RECEIVE], may_lose_result=True),
    "put a schedule": Case(schedule("first"), [schedule("later")]),
    "delete a schedule": Case(("DELETE", SCHEDULE), [schedule("same")], [schedule("same")]),
    "pause a schedule": Case(("POST", f"{SCHEDULE}/pause"), [("POST", f"{SCHEDULE}/resume")], [schedule("tick")]),
    "resume a schedule": Case(
        ("POST", f"{SCHEDULE}/resume"), [("POST", f"{SCHEDULE}/pause")], [schedule("tick"), ("POST", f"{SCHEDULE}/pause")]
    ),
    "run a schedule": Case(("POST", f"{SCHEDULE}/run"), [PRODUCE], [schedule("tick")], may_lose_result=True),
    "register a schema": Case(schema("none"), [("DELETE", SCHEMA)]),
    "change a schema's compatibility": Case(schema("none"), [schema("full")], [schema("full")]),
    "delete a schema": Case(("DELETE", SCHEMA), [schema("none")], [schema("none")]),
    "put a query": Case(PUT_STREAM, [("DELETE", STREAM)]),
    "pause a query": Case(("POST", f"{STREAM}/pause"), [("POST", f"{STREAM}/resume")], [PUT_STREAM]),
    "resume a query": Case(
        ("POST", f"{STREAM}/resume"), [("POST", f"{STREAM}/pause")], [PUT_STREAM, ("POST", f"{STREAM}/pause")]
    ),
    "delete a query": Case(("DELETE", STREAM), [PUT_STREAM], [PUT_STREAM]),
}

_VIEWS = {
    TOPIC: ("partitions", "schema"),
    f"{TOPIC}/records": ("messages",),
    GROUP: ("lag",),
    QUEUE: ("order", "dead_letter", "limits", "filter", "paused", "ready", "in_flight", "delayed", "dead_letters", "held_ms"),
    f"{QUEUE}/jobs?state=delayed": ("jobs",),
    SCHEDULE: ("value", "paused"),
    SCHEMA: ("id", "compatibility"),
    STREAM: ("state", "person"),
    "/kv/NAME/k": ("value",),
}


async def send(client, name, request, key=None):
    method, path, *body = json.loads(json.dumps(request).replace("NAME", name))
    return await client.call(method, path, *body, headers={b"idempotency-key": key.encode()} if key else None)


async def send_all(client, name, requests):
    for request in requests:
        reply = await send(client, name, request)
        assert reply.status == 200, (request, reply.body)


async def observe(client, name):
    """Return what readers see of the resources with this name, without the fields that change by themselves."""
    state = {}
    for path, names in _VIEWS.items():
        reply = await send(client, name, ("GET", path))
        assert reply.status in (200, 404), (path, reply.body)
        fields = reply.json()
        fields["held_ms"] = bool(fields.get("held_ms"))
        fields["jobs"] = [job["offset"] for job in fields.get("jobs", ())]
        state[path] = {each: fields.get(each) for each in names} if reply.status == 200 else None
    return state
