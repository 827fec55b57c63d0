"""A node that two teams share, and the requests with which a client could reach a team's resources on each route.

Every name of a team starts with its prefix, and so does all its data. ``REQUESTS`` and ``SQS_REQUESTS`` are templates, in which
``TEAM`` stands for the team whose resource is wanted, and ``red`` for the caller's.
"""

import json

from tests.http.access.route_requests import name_of
from tests.streams.stream_requests import JOIN
from tests.support.sqs import arn, redrive_policy

ACTIONS = ("admin", "produce", "consume", "kv", "schemas:read", "schemas:write")
RECEIPTS = {"receipts": ["0" * 31 + "1"]}
JOBS = {"jobs": [{"partition": 0, "offset": 0}]}
SCHEMA = {"type": "avro", "schema": {"type": "record", "name": "R", "fields": [{"name": "TEAM", "type": "int"}]}}
COMMIT = {"topic": "TEAM-t", "group": "TEAM-readers", "partition": 0, "offset": 0}
WINDOWED = {"source": {"topic": "red-t"}, "window": {"size_ms": 1}}
STREAM = {"source": {"topic": "TEAM-t"}, "into": {"topic": "TEAM-out"}}
SCHEDULE = {"topic": "TEAM-t", "value": "TEAM", "cron": "@yearly"}
DECODED = {"topic": "red-t", "decode": {"type": "avro", "schema": "TEAM-s", "encoding": "json"}}
NAMES = {
    "{topic}": "TEAM-t", "{group}": "TEAM-g", "{ns}": "TEAM-n", "{name}": "TEAM-s", "{key*}": "k", "{partition}": "0",
    "{offset}": "0", "{version}": "1", "{id}": "SCHEMA_ID", "{change}": "remove", "{member}": "TEAM-m",
}  # fmt: skip
SCHEMA_IDS = {"red": "1", "blue": "2"}
QUEUE = "/broker/queue/{topic}/{group}"
MEMBER = "/broker/groups/{group}/members/{member}"
GROUP_TOPIC = "/broker/groups/{group}/topics/{topic}"


def scopes_of(team):
    return tuple(f"{action}:{team}-*" for action in ACTIONS)


def filled(template, team):
    return json.loads(json.dumps(template).replace("TEAM", team).replace("SCHEMA_ID", SCHEMA_IDS[team]))


def setup_requests(team):
    """Return the requests that give a team one resource of each kind. Send red's first, because of the schemas' ids."""
    requests = [
        ("PUT", "/schemas/TEAM-s", SCHEMA),
        ("POST", "/broker/topics", {"name": "TEAM-t", "partitions": 1, "schema": {"name": "TEAM-s"}}),
        ("POST", "/broker/topics/TEAM-t/produce?key=k", {"TEAM": 1}),
        ("POST", "/broker/commit", COMMIT),
        ("PUT", "/broker/queue/TEAM-t/TEAM-g", {"dead_letter": "TEAM-dead"}),
        ("PUT", "/broker/groups/TEAM-readers/members/TEAM-m", {"topics": "TEAM-t"}),
        ("PUT", "/streams/TEAM-s", STREAM),
        ("PUT", "/schedules/TEAM-s", SCHEDULE | {"topic": "TEAM-out"}),
        ("PUT", "/kv/TEAM-n/k", "TEAM"),
    ]
    return filled(requests, team)


def transaction(kind, **fields):
    return {"operations": [{kind: fields}]}


def join(left, right):
    return {"left": left, "right": right, "on": JOIN["on"], "window": JOIN["window"]}


PUBLIC = {
    "GET /subscribe.js", "GET /ayder.js", "GET /health", "GET /ready", "GET /metrics", "GET /metrics_ha", "GET /metrics/history",
    "GET /openapi.json", "GET /console", "GET /console/{file*}", "POST /hooks/{name}", "POST /hooks/{name}/{secret}",
}  # fmt: skip
SQS = {"POST /", "POST /123456789012/{queue}", "GET /123456789012/{queue}"}
CLUSTER = {
    "GET /broker/webhooks", "GET /admin/sealed/status", "POST /admin/sealed/gc", "POST /admin/sealed/release",
    "POST /admin/compact", "POST /admin/snapshot", "GET /admin/backup", "POST /admin/clock/confirm", "GET /admin/checkup",
    "POST /admin/feature-level/raise", "GET /ha/membership", "GET /ha/nodes", "POST /ha/transfer", "POST /ha/membership/{change}",
}  # fmt: skip
"""The routes that no team may use."""
LISTS = {
    "GET /broker/topics", "GET /broker/groups", "GET /broker/queues", "GET /schedules", "GET /streams", "GET /kv", "GET /schemas",
}  # fmt: skip
FILTERED = {"GET /broker/groups/{group}", "GET /broker/erase/{id}", "GET /broker/erase/outputs"}
"""The routes that describe something shared, and leave out the other team's part. Each has a test of its own."""

_WITHOUT_BODY = (
    "GET /broker/consume/{topic}/{group}/{partition}", "GET /broker/topics/{topic}/{partition}/records",
    "GET /broker/topics/{topic}/records", "GET /broker/topics/{topic}/export", "GET /broker/topics/{topic}/value-type",
    "GET /broker/topics/{topic}", "DELETE /broker/topics/{topic}", "DELETE /broker/topics/{topic}/schema",
    "DELETE /broker/groups/{group}", f"GET {QUEUE}", f"DELETE {QUEUE}", f"GET {QUEUE}/jobs",
    f"GET {QUEUE}/jobs/{{partition}}/{{offset}}", f"POST {QUEUE}/receive", f"POST {QUEUE}/redrive", f"POST {QUEUE}/purge",
    f"POST {QUEUE}/pause", f"POST {QUEUE}/resume", "GET /schedules/{name}", "DELETE /schedules/{name}",
    "POST /schedules/{name}/pause", "POST /schedules/{name}/resume", "POST /schedules/{name}/run", "GET /streams/{name}",
    "DELETE /streams/{name}", "POST /streams/{name}/pause", "POST /streams/{name}/resume", "GET /kv/{ns}/{key*}",
    "DELETE /kv/{ns}/{key*}", "GET /kv/{ns}", "GET /schemas/{name}", "GET /schemas/{name}/versions",
    "GET /schemas/{name}/versions/{version}", "GET /schemas/ids/{id}", "DELETE /schemas/{name}",
)  # fmt: skip
REQUESTS = {
    **{name: [None] for name in _WITHOUT_BODY},
    **{f"POST {QUEUE}/{action}": [RECEIPTS] for action in ("ack", "nack", "release", "extend", "dead-letter")},
    **{f"POST {QUEUE}/{action}": [JOBS] for action in ("cancel", "run-now", "discard")},
    **{f"POST /broker/topics/{{topic}}/{action}": [{"TEAM": 2}] for action in ("produce", "produce-ndjson", "encode")},
    **{f"{method} {QUEUE}": [{}, ("/broker/queue/red-t/red-g", {"dead_letter": "TEAM-dead"})] for method in ("PUT", "PATCH")},
    f"PUT {QUEUE}/limits": [{"concurrency": 1}],
    f"PUT {QUEUE}/filter": [{"key_prefix": "k"}],
    f"POST {QUEUE}/hold": [{"for_ms": 1}],
    "GET /broker/records": [
        ("/broker/records?topics=red-out,TEAM-t", None),
        ("/broker/records?topics=TEAM-t&group=red-g&assignment=1.1.1-1.1", None),
    ],
    "POST /tickets": [{"url": "/broker/topics/TEAM-t/records"}, {"url": "/kv/TEAM-n?watch=1"}],
    "POST /broker/topics/{topic}/decode": [{"values_b64": ["e30="]}],
    "POST /broker/topics/{topic}/encode-batch": [{"values_b64": []}],
    "POST /broker/topics": [
        {"name": "TEAM-new"},
        {"name": "TEAM-t", "schema": None},
        {"name": "red-typed", "schema": {"name": "TEAM-s"}},
    ],
    "PUT /broker/topics/{topic}": [{"partitions": 2}],
    "PUT /broker/topics/{topic}/schema": [{"name": "red-s"}, ("/broker/topics/red-dead/schema", {"name": "TEAM-s"})],
    "POST /broker/retention": [{"topic": "TEAM-t", "ttl_ms": 10**9}, {"topic": "TEAM-t", "partition": 0, "max_bytes": 10**9}],
    "POST /broker/delete-before": [{"topic": "TEAM-t", "partition": 0, "before_offset": 0}],
    "POST /broker/erase": [
        {"keys": ["x"], "topics": ["red-t", "TEAM-t"]},
        {"stored": [{"namespace": "red-n", "key": "x"}, {"namespace": "TEAM-n", "key": "x"}]},
    ],
    "PUT /broker/erase/outputs": [{"topic": "TEAM-out", "person": []}, {"table": "TEAM-n", "person": []}],
    "POST /broker/commit": [COMMIT],
    f"PUT {MEMBER}": [
        {"topics": "TEAM-t"},
        ("/broker/groups/red-g/members/red-new", {"topics": "red-out,TEAM-t"}),
        ("/broker/groups/TEAM-readers/members/TEAM-m", {"topics": "red-t"}),
    ],
    f"DELETE {MEMBER}": [("/broker/groups/TEAM-readers/members/TEAM-m", None)],
    "POST /broker/groups/{group}/start": [{"topics": "TEAM-t"}, ("/broker/groups/red-new/start", {"topics": "red-out,TEAM-t"})],
    f"PUT {GROUP_TOPIC}": [{"dead_letter": "red-dead"}, ("/broker/groups/red-g/topics/red-t", {"dead_letter": "TEAM-dead"})],
    f"DELETE {GROUP_TOPIC}": [None],
    "POST /broker/transaction": [
        transaction("produce", topic="TEAM-out", value="v"),
        transaction("produce", topic="red-out", value_from={"topic": "TEAM-t", "partition": 0, "offset": 0}),
        transaction("put", namespace="TEAM-n", key="x", value="v"),
        transaction("delete", namespace="TEAM-n", key="x"),
        transaction("commit", **COMMIT),
        transaction("commit", **COMMIT | {"group": "TEAM-g"}, dead_letter={"attempts": 1, "reason": "r"}),
        transaction("ack", topic="TEAM-t", group="TEAM-g", **RECEIPTS),
        transaction("nack", topic="TEAM-t", group="TEAM-g", **RECEIPTS),
        transaction("check", topic="TEAM-t", last_erasure=0),
    ],
    "POST /broker/groups/{group}/reset": [{"topic": "TEAM-t", "to": "earliest"}],
    "PUT /schedules/{name}": [SCHEDULE | {"topic": "red-out"}, ("/schedules/red-new", SCHEDULE | {"topic": "TEAM-out"})],
    "POST /broker/query": [{"source": {"topic": "TEAM-t"}}, {"source": DECODED}, {"query": "TEAM-t limit 1"}],
    "POST /broker/join": [
        join({"topic": "TEAM-t"}, {"topic": "red-out"}),
        join({"topic": "red-out"}, {"topic": "TEAM-t"}),
        join({"topic": "red-out"}, DECODED),
    ],
    "PUT /streams/{name}": [
        ("/streams/red-1", {"source": {"topic": "TEAM-t"}, "into": {"topic": "red-out"}}),
        ("/streams/red-2", {"source": {"topic": "red-t"}, "into": {"topic": "TEAM-out"}}),
        ("/streams/red-3", {"source": {"topic": "red-t"}, "into": {"kv": "TEAM-table", "by_record_key": True}}),
        ("/streams/red-4", {"source": DECODED, "into": {"topic": "red-out"}}),
        ("/streams/red-5?dry_run=1", {"source": {"topic": "TEAM-t"}, "into": {"topic": "red-out"}}),
        ("/streams/red-6", WINDOWED | {"into": {"kv": "red-table", "late": "TEAM-out"}}),
    ],
    "PUT /kv/{ns}/{key*}": ["v"],
    "POST /kv/{ns}/{key*}": ["v"],
    "PUT /schemas/{name}": [SCHEMA],
    "POST /schemas/{name}/check": [SCHEMA],
}
"""The requests of each route that concerns one team. A request is a body for the route's usual path, or a path and a body."""
FOR_ALL_TOPICS = [
    ("POST", "/broker/retention", {"ttl_ms": 10**9}),
    ("POST", "/broker/retention", {"topic": "*", "ttl_ms": 10**9}),
    ("POST", "/broker/retention", {"topic": "red-t", "sealed": {}}),
    ("POST", "/broker/erase", {"keys": ["x"], "topics": "*"}),
]


def requests_of(route, team):
    """Return the method, target and body of each request for a team's resource. A body is bytes."""
    usual_path = route.template
    for placeholder, name in NAMES.items():
        usual_path = usual_path.replace(placeholder, name)
    requests = []
    for request in REQUESTS.get(name_of(route), [None]):
        target, body = filled(request if isinstance(request, tuple) else (usual_path, request), team)
        requests.append((route.method, target, b"" if body is None else json.dumps(body).encode()))
    return requests


def sqs_setup_requests(team):
    policy = {"RedrivePolicy": redrive_policy("TEAM-dlq", 1)}
    return filled([{"QueueName": "TEAM-dlq"}, {"QueueName": "TEAM-q", "Attributes": policy}], team)


def on_queue(**fields):
    return {"QueueUrl": "TEAM-q", **fields}


SQS_REQUESTS = {
    "SendMessage": [on_queue(MessageBody="m")],
    "SendMessageBatch": [on_queue(Entries=[{"Id": "1", "MessageBody": "m"}])],
    "ReceiveMessage": [on_queue()],
    "DeleteMessage": [on_queue(ReceiptHandle="h")],
    "DeleteMessageBatch": [on_queue(Entries=[{"Id": "1", "ReceiptHandle": "h"}])],
    "ChangeMessageVisibility": [on_queue(ReceiptHandle="h", VisibilityTimeout=1)],
    "ChangeMessageVisibilityBatch": [on_queue(Entries=[{"Id": "1", "ReceiptHandle": "h", "VisibilityTimeout": 1}])],
    "GetQueueUrl": [{"QueueName": "TEAM-q"}],
    "ListDeadLetterSourceQueues": [{"QueueUrl": "TEAM-dlq"}],
    "GetQueueAttributes": [on_queue()],
    "ListQueueTags": [on_queue()],
    "CreateQueue": [
        {"QueueName": "TEAM-new-q"},
        {"QueueName": "TEAM-out"},
        {"QueueName": "red-other-q", "Attributes": {"RedrivePolicy": redrive_policy("TEAM-dlq", 1)}},
    ],
    "PurgeQueue": [on_queue()],
    "SetQueueAttributes": [
        on_queue(Attributes={"MessageRetentionPeriod": "600"}),
        {"QueueUrl": "red-q", "Attributes": {"RedrivePolicy": redrive_policy("TEAM-dlq", 2)}},
    ],
    "TagQueue": [on_queue(Tags={"a": "b"})],
    "UntagQueue": [on_queue(TagKeys=["a"])],
    "StartMessageMoveTask": [{"SourceArn": arn("TEAM-dlq")}, {"SourceArn": arn("red-dlq"), "DestinationArn": arn("TEAM-q")}],
    "ListMessageMoveTasks": [{"SourceArn": arn("TEAM-dlq")}],
    "DeleteQueue": [on_queue()],
}
