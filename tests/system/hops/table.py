"""Every way into, through and out of ayder, and what it loses of a table's changes.

A *hop* is a function that passes the scene's changes along one way, with the options that keep the most, and returns what
arrived. Unless it is a way in, the changes are in the scene's topic. ``test_hops.py`` then checks these columns:

* ``key``: each update has its key.
* ``deletion``: the empty tombstone is still one.
* ``valued``: so is the tombstone that has a value.
* ``trace``: the updates have their ``traceparent``.
* ``order``: the updates of one key are in order.

A hop keeps all of them, apart from those that it ``warns`` of losing, and those that its format ``lacks`` a place for.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from ayder.client import Message, PermanentError
from tests.http.webhooks.hooks import URL_SECRET
from tests.support.event_streams import read_events
from tests.support.sqs import signed_headers
from tests.support.waiting import wait_for
from tests.system.hops.scene import DELETED, EMPTY_TOMBSTONE, LATE, VALUED_TOMBSTONE, Change, Scene, messages

TOPICS = "/broker/topics"
VALUES_ONLY = "deletion valued trace"
HANDLER_FAILED = "the handler fails on purpose"
MATCHES_ALL = {"field": "n", "op": "ge", "value": 0}
FIELDS = {"left_fields": ["id", "n"]}


class Hop(NamedTuple):
    run: Callable[[Scene], list[Change]]
    warns: list[str]
    lacks: list[str]

    @property
    def name(self):
        return self.run.__name__


HOPS: list[Hop] = []


def hop(*, warns="", lacks=""):
    return lambda run: HOPS.append(Hop(run, warns.split(), lacks.split()))


def of_lines(text):
    return [Change.of_json(json.loads(line)) for line in text.splitlines()]


def sqs(scene, operation, **fields):
    body = json.dumps(fields)
    headers = signed_headers(operation, body.encode(), host=scene.url.removeprefix("http://"))
    with scene.open("POST", "/", body, headers) as response:
        return json.load(response)


# -- ways in ------------------------------------------------------------------------------------------------------
@hop()
def in_produce(scene):
    for change in scene.changes:
        headers = {f"Ayder-Header-{name}": value for name, value in change.headers.items()}
        scene.api("POST", f"{TOPICS}/{scene.topic}/produce?key={change.key}", change.value, headers)
    return scene.read(scene.topic)


@hop()
def in_typed_batch(scene):
    scene.api("POST", f"{TOPICS}/{scene.topic}/produce-ndjson?format=records", scene.typed)
    return scene.read(scene.topic)


@hop(lacks=VALUES_ONLY)
def in_ndjson(scene):
    scene.api("POST", f"{TOPICS}/{scene.topic}/produce-ndjson?key_field=id", scene.values)
    return scene.read(scene.topic)


@hop(lacks=VALUES_ONLY)
def in_csv(scene):
    rows = "".join(f"{change.key},{number}\n" for number, change in enumerate(scene.updates))
    scene.api("POST", f"{TOPICS}/{scene.topic}/produce-ndjson?format=csv&key_field=id", f"id,n\n{rows}")
    return scene.read(scene.topic)


@hop(warns="deletion valued")
def in_hook(scene):
    for change in scene.changes:
        scene.api("POST", f"/hooks/{scene.topic}/{URL_SECRET}", change.value, change.headers)
    return [change for change in scene.read(scene.topic) if change.value not in ("", VALUED_TOMBSTONE.value)]


@hop(warns="key", lacks=f"{VALUES_ONLY} order")
def in_hook_with_parameter(scene):
    for change in scene.updates:
        scene.api("POST", f"/hooks/{scene.topic}/{URL_SECRET}?key_field=id", change.value)
    return scene.read(scene.topic)


@hop()
def in_transaction(scene):
    operations = [{"produce": {"topic": scene.topic, **change._asdict()}} for change in scene.changes]
    scene.api("POST", "/broker/transaction", {"operations": operations})
    return scene.read(scene.topic)


@hop()
def in_schedule(scene):
    for change in scene.changes:
        scene.api("PUT", f"/schedules/{scene.topic}", {"topic": scene.topic, "cron": "0 0 29 2 *", **change._asdict()})
        scene.api("POST", f"/schedules/{scene.topic}/run")
    return scene.read(scene.topic)


@hop()
def in_python_send(scene):
    for change in scene.changes:
        scene.ayder.topic(scene.topic).send(change.value, key=change.key, headers=change.headers)
    return scene.read(scene.topic)


@hop()
def in_python_batch(scene):
    scene.ayder.topic(scene.topic).send_batch(messages(scene.changes))
    return scene.read(scene.topic)


@hop(lacks="valued trace")
def in_python_send_none(scene):
    for change in scene.changes:
        if change != VALUED_TOMBSTONE:
            scene.ayder.topic(scene.topic).send(change.value or None, key=change.key)
    return scene.read(scene.topic)


@hop(lacks="valued")
def in_python_producer_with_none(scene):
    with scene.ayder.topic(scene.topic).producer() as producer:
        for change in scene.changes:
            producer.send(change.value or None, key=change.key, headers=change.headers if change.value else None)
    return scene.read(scene.topic)


@hop()
def in_javascript(scene):
    changes = json.dumps([change._asdict() for change in scene.changes])
    scene.javascript(f"for (const {{value, ...options}} of {changes}) await ayder.publish('{scene.topic}', value, options)")
    return scene.read(scene.topic)


@hop(lacks="valued trace")
def in_javascript_with_null(scene):
    changes = json.dumps([change for change in scene.changes if change != VALUED_TOMBSTONE])
    scene.javascript(f"for (const [key, value] of {changes}) await ayder.publish('{scene.topic}', value || null, {{key}})")
    return scene.read(scene.topic)


@hop()
def in_cli_json(scene):
    scene.cli("produce", scene.topic, "--json", stdin=scene.typed)
    return scene.read(scene.topic)


@hop(lacks="deletion trace")
def in_cli_key_field(scene):
    scene.cli("produce", scene.topic, "--key-field", "id", stdin=scene.values)
    scene.cli("produce", scene.topic, "--key-field", "id", "--tombstone", stdin=VALUED_TOMBSTONE.value)
    return scene.read(scene.topic)


@hop(lacks=VALUES_ONLY)  # SQS has no deletions, and its attributes are stored under other names
def in_sqs(scene):
    name = f"{scene.topic}.fifo"
    url = sqs(scene, "CreateQueue", QueueName=name, Attributes={"FifoQueue": "true", "ContentBasedDeduplication": "true"})
    for change in scene.updates:
        sqs(scene, "SendMessage", **url, MessageBody=change.value, MessageGroupId=change.key)
    return scene.read(name)


# -- ways through -------------------------------------------------------------------------------------------------
def query_to_topic(scene, into=(), **parts):
    scene.query(source={"topic": scene.topic}, into={"topic": scene.out, **dict(into)}, **parts)
    return scene.read(scene.out)


def query_to_table(scene, into, **parts):
    scene.query(source={"topic": scene.topic}, into={"kv": scene.topic, **into}, **parts)
    return scene.table()


def pipeline(scene, statement, *flags):
    scene.cli("sql", "--into", scene.out, "--group", scene.topic, "--drain", *flags, statement.format(scene.topic))
    return scene.read(scene.out)


@hop(warns="deletion valued")
def through_filter(scene):
    return query_to_topic(scene, filter=MATCHES_ALL)


@hop(warns="deletion valued")
def through_transform(scene):
    return query_to_topic(scene, transform=FIELDS)


@hop()
def through_filter_by_record_key(scene):
    return query_to_topic(scene, {"by_record_key": True}, filter=MATCHES_ALL, transform=FIELDS)


@hop(lacks="trace")  # a row has no headers
def through_table(scene):
    return query_to_table(scene, {"by_record_key": True})


@hop(lacks="trace")
def through_filtered_table(scene):
    return query_to_table(scene, {"by_record_key": True}, filter=MATCHES_ALL)


@hop(warns="deletion valued", lacks="trace")
def through_table_by_field(scene):
    return query_to_table(scene, {"partition_by": "id"})


@hop(warns="deletion valued", lacks="trace")  # a row has two parents
def through_join(scene):
    right = f"{scene.topic}.right"
    scene.ayder.topic(right).send_batch([Message({"id": key}, key) for key in ("ann", "bob", "cyd")])
    sides = {"left": {"topic": scene.topic}, "right": {"topic": right}}
    scene.query(**sides, on={"left_key": "id", "right_key": "id"}, emit=FIELDS, into={"topic": scene.out})
    return [change._replace(value=json.dumps(json.loads(change.value)["left"])) for change in scene.read(scene.out)]


@hop(lacks="deletion")  # an empty tombstone has no time, so it is never late
def through_late_records(scene):
    source = scene.ayder.topic(f"{scene.topic}.late")
    source.create(1)
    source.send_batch([Message({"id": "future", "n": 1_000_000}), *messages(scene.changes)])
    window = {"type": "tumbling", "size_ms": 1000, "time_field": "n"}
    into = {"topic": f"{scene.topic}.counts", "late": scene.out}
    scene.query(source={"topic": source.name}, window=window, aggregate={"group_by": ["id"]}, into=into)
    scene.warnings[:] = [warning for warning in scene.warnings if "late records" not in warning]
    return scene.read(scene.out)


@hop(warns="deletion valued")
def through_pipeline(scene):
    return pipeline(scene, "select * from {}")


@hop(warns="deletion valued")
def through_pipeline_with_lookup(scene):
    scene.ayder.kv("names").put("ann", {"name": "Ann"})
    return pipeline(scene, "select s.id, s.n from {} s left join kv.names k on s.id = k._key")


@hop()
def through_pipeline_by_record_key(scene):
    return pipeline(scene, "select * from {}", "--by-record-key")


@hop(warns="deletion")  # an empty tombstone never fails
def through_dead_letters_of_pipeline(scene):
    pipeline(scene, "select id::int as id from {}", "--dead-letter", f"{scene.topic}.dead")
    return scene.read(f"{scene.topic}.dead")


@hop()
def through_copy_with_cli(scene):
    scene.cli("produce", scene.out, "--json", stdin=scene.cli("consume", scene.topic, "-o", "json"))
    return scene.read(scene.out)


@hop()
def through_raw_export(scene):
    scene.api(
        "POST", f"{TOPICS}/{scene.out}/produce-ndjson?format=records", scene.api("GET", f"{TOPICS}/{scene.topic}/export?raw=1")
    )
    return scene.read(scene.out)


@hop()
def through_dead_letters_of_queue(scene):
    scene.work(failing=scene.changes, max_attempts=1, dead_letter=scene.out)
    return scene.read(scene.out)


@hop(warns="order")
def through_redrive(scene):
    first = scene.work(failing=[LATE, EMPTY_TOMBSTONE, VALUED_TOMBSTONE], max_attempts=1, dead_letter=scene.out)
    scene.cli("queue", "redrive", scene.topic, "workers")
    return first + scene.work()


def consume(scene, failing=()):
    """Read what the topic has for a group whose members share it. Return the changes that were not dead-lettered."""
    done = []

    def handle(record):
        if Change.of_record(record) in failing:
            raise PermanentError(HANDLER_FAILED)
        done.append(Change.of_record(record))

    def has_consumed_all():
        scene.ayder.group(scene.topic).consume(scene.topic, handle, share=True, dead_letter=scene.out, idle_timeout=0.1)
        partitions = scene.ayder.api("GET", f"/broker/groups/{scene.topic}").json()["partitions"]
        return partitions and not any(partition["lag"] for partition in partitions)

    wait_for(has_consumed_all)
    return done


@hop()
def through_dead_letters_of_group(scene):
    consume(scene, failing=scene.changes)
    return scene.read(scene.out)


@hop(warns="order")
def through_redrive_to_group(scene):
    first = consume(scene, failing=[LATE, EMPTY_TOMBSTONE, VALUED_TOMBSTONE])
    scene.cli("queue", "redrive", scene.topic, scene.topic)
    return first + consume(scene)


@hop(warns="deletion valued")
def through_erasure_before_group(scene):
    done = consume(scene, failing=[EMPTY_TOMBSTONE, VALUED_TOMBSTONE])
    scene.api("POST", "/broker/erase", {"keys": ["bob", "cyd"], "topics": [scene.topic], "force": True})
    return done


@hop(warns="deletion valued")
def through_erasure_before_delivery(scene):
    done = scene.work(failing=[EMPTY_TOMBSTONE, VALUED_TOMBSTONE], max_attempts=1, dead_letter=scene.out)
    scene.ayder.erase(["bob", "cyd"], topics=scene.topic, force=True)
    scene.cli("queue", "redrive", scene.topic, "workers")
    return done + scene.work()


# -- ways out -----------------------------------------------------------------------------------------------------
@hop()
def out_page(scene):
    return list(map(Change.of_json, scene.api("GET", f"{TOPICS}/{scene.topic}/records")["messages"]))


@hop()
def out_raw_export(scene):
    return of_lines(scene.api("GET", f"{TOPICS}/{scene.topic}/export?raw=1"))


@hop()
def out_export_with_metadata(scene):
    lines = of_lines(scene.api("GET", f"{TOPICS}/{scene.topic}/export?metadata=1"))
    return [change._replace(value=json.dumps(change.value)) for change in lines]


@hop()
def out_event_stream(scene):
    with scene.open("GET", f"{TOPICS}/{scene.topic}/records?from=earliest", headers={"Accept": "text/event-stream"}) as stream:
        events = (json.loads(event["data"]) for event in read_events(stream) if "data" in event)
        return list(map(Change.of_json, islice(events, len(scene.changes))))


@hop()
def out_queue(scene):
    return scene.work()


@hop()
def out_python(scene):
    return list(map(Change.of_record, scene.ayder.topic(scene.topic).read()))


@hop()
def out_javascript(scene):
    line = "JSON.stringify({key: record.key, value: record.text(), headers: record.headers})"
    return of_lines(scene.javascript(f"for await (const record of ayder.read('{scene.topic}')) console.log({line})"))


@hop()
def out_cli_consume(scene):
    return of_lines(scene.cli("consume", scene.topic, "-o", "json"))


def work_with_cli(scene, *flags):
    output = scene.directory / "worked"
    program = f'printf "%s\\t" "$AYDER_KEY" "$(cat)" "$AYDER_TOMBSTONE" "$AYDER_TRACEPARENT" >> "{output}"; echo >> "{output}"'
    scene.cli("work", scene.topic, scene.topic, *flags, "--drain", "--", "sh", "-c", program)
    rows = [line.split("\t")[:4] for line in output.read_text().splitlines()]
    return [Change(key, value, DELETED if is_deleted else {"traceparent": trace}) for key, value, is_deleted, trace in rows]


@hop()
def out_cli_work(scene):
    return work_with_cli(scene)


@hop()
def out_cli_work_with_share(scene):
    return work_with_cli(scene, "--share")


@hop(warns="deletion valued", lacks="trace")  # SQL and Arrow have no column for headers
def out_sql(scene):
    rows = scene.cli("sql", "-o", "json", f"select _key, id, n from {scene.topic} order by _offset")
    return [Change.of_row(json.loads(row)) for row in rows.splitlines()]


@hop(warns="deletion valued", lacks="trace")
def out_arrow(scene):
    return list(map(Change.of_row, scene.ayder.arrow(scene.topic, metadata=True).read_all().to_pylist()))


@hop(lacks="trace")
def out_kv_watch(scene):
    table = scene.ayder.kv(scene.topic)
    table.put("bob", "0")
    since = table.put("cyd", "0")
    query_to_table(scene, {"by_record_key": True})
    table.put("end", "0")
    changes = []
    for change in table.watch(since=since):
        if change.key == "end":
            break
        changes.append(Change(change.key, change.entry.text, {}) if change.entry else Change(change.key, "", DELETED))
    return changes


@hop(lacks="order")  # only a FIFO queue has one, and it needs a topic of its own
def out_sqs(scene):
    url = sqs(scene, "CreateQueue", QueueName=scene.topic)
    changes = []
    while len(changes) < len(scene.changes):
        for message in sqs(scene, "ReceiveMessage", **url, MessageAttributeNames=["All"], AttributeNames=["All"])["Messages"]:
            headers = {name: attribute["StringValue"] for name, attribute in message["MessageAttributes"].items()}
            changes.append(Change(message["Attributes"]["MessageGroupId"], message["Body"], headers))
    return changes


def deliver(scene, order):
    """Deliver the topic, whose hook's queue has been paused so far."""
    path = f"/broker/queue/{scene.topic}/sink"
    scene.api("PATCH", path, {"backoff_ms": [10], "order": order})

    def accepts_late():
        status = scene.ayder.api("GET", path).json()["webhook"]
        return status["failed"] if order == "key" else status["delivered"] == len(scene.changes) - 1

    scene.sink.accepts_late = accepts_late
    scene.api("POST", f"{path}/resume")

    def status_once_delivered():
        [status] = [one for one in scene.api("GET", "/broker/webhooks")["out"] if one["topic"] == scene.topic]
        return status["pending"] == 0 and status

    scene.warnings += filter(None, [wait_for(status_once_delivered).get("hint")])
    return scene.sink.received[scene.topic]


@hop()
def out_hook_with_ordered_queue(scene):
    return deliver(scene, order="key")


@hop(warns="order")
def out_hook(scene):
    return deliver(scene, order="none")
