"""What goes into a topic with a schema comes out unchanged: each awkward value, by every way in and out, in each encoding.

Every way in gets plain JSON. If the topic stores something else, a way that converts nothing gets the result of ``/encode``.
A record's ``id`` names its way and its value. A way may reject only the values in ``MAY_BE_REJECTED``.
"""

import base64
import contextlib
import dataclasses
import json
import shutil
import subprocess
from datetime import datetime
from decimal import Decimal
from functools import partial
from itertools import count

import pytest

from ayder.client import Client, Invalid
from tests.http.webhooks.hooks import URL_SECRET, secret_file
from tests.support.server import Server
from tests.support.undecided_json import command_with_undecided_topics
from tests.support.waiting import HANG_S, wait_for
from tests.system.values.ways import call_sqs, run_cli

pytestmark = pytest.mark.slow

MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
AVRO_FIELDS = [
    {"name": "id", "type": "string"},
    {"name": "price", "type": MONEY, "default": "\0"},
    {"name": "tip", "type": ["null", MONEY], "default": None},
    {"name": "paid", "type": {"type": "long", "logicalType": "timestamp-micros"}, "default": 0},
    {"name": "blob", "type": "bytes", "default": ""},
    {"name": "serial", "type": "long", "default": 0},
    {"name": "ratio", "type": ["null", "float", "double"], "default": None},
    {"name": "total", "type": ["null", "double", "long"], "default": None},
    {"name": "tags", "type": ["null", "string", {"type": "map", "values": "string"}], "default": None},
]
SCHEMAS = {
    "avro": {"type": "record", "name": "Row", "fields": AVRO_FIELDS},
    "proto": 'syntax = "proto3"; import "google/protobuf/timestamp.proto"; '
    "message Row { string id = 1; google.protobuf.Timestamp paid = 2; bytes blob = 3; int64 serial = 4; }",
}
SETTINGS = {
    "avro": {"name": "avro"},
    "avro_json": {"name": "avro", "encoding": "avro-json"},
    "avro_binary": {"name": "avro", "encoding": "binary"},
    "avro_framed": {"name": "avro", "encoding": "binary", "framing": "confluent"},
    "avro_upgraded": {"name": "avro"},
    "proto": {"name": "proto"},
    "proto_binary": {"name": "proto", "encoding": "binary"},
}
"""The setting of each topic. ``avro_upgraded`` has had the encoding ``json`` since before feature level 9."""

PAID = datetime.fromisoformat("2026-03-01T09:00:00.123456Z")
SERIAL = 1234567890123456789
VALUES = [
    *(("price", f'"{text}"', Decimal(text)) for text in ("12.50", "12", "0.49", "-7", "1E+3")),
    *(("price", text, Decimal(text)) for text in ("12.5", "123456789012345678.91")),
    ("tip", '"5"', Decimal(5)),
    ("tip", '{"bytes":"12"}', Decimal(12)),
    ("paid", '"2026-03-01T10:00:00.123456+01:00"', PAID),
    ("blob", '"dGVhcG90"', b"teapot"),
    ("blob", '"AP8="', b"\0\xff"),
    *(("serial", text, SERIAL) for text in (f"{SERIAL}", f"{SERIAL}.0", f'"{SERIAL}.0"')),
    ("ratio", "0.123456789", Decimal("0.123456789")),
    ("total", "9007199254740993", 2**53 + 1),
    ("total", '{"long":9007199254740993}', 2**53 + 1),
    ("tags", '{"string":"x"}', {"string": "x"}),
]
"""A field, the JSON that is sent in it, and what that means."""
MAY_BE_REJECTED = {f"{SERIAL}.0", f'"{SERIAL}.0"', '{"string":"x"}'}
"""An Avro ``long`` has no point, and the last may be a map or name a branch."""
PYTHON_TYPES = {"price": Decimal, "tip": Decimal, "paid": datetime, "blob": bytes, "serial": int}

parse = partial(json.loads, parse_float=Decimal)
serial_numbers = count()


def meaning(field, value):
    """Return a value that was read in the form of ``VALUES``."""
    if field == "tags":
        value = parse(value) if isinstance(value, str) and value.startswith("{") else value  # SQL has it as JSON text
        return value.get("map", value) if isinstance(value, dict) else value
    if isinstance(value, dict):  # a reader of the stored JSON sees the name of a union's branch
        [value] = value.values()
    if isinstance(value, str) and field in ("paid", "blob"):
        return datetime.fromisoformat(value) if field == "paid" else base64.b64decode(value, validate=True)
    return value if isinstance(value, bytes | datetime) else Decimal(str(value))


@dataclasses.dataclass
class Topic:
    client: Client
    url: str
    name: str

    @property
    def language(self):
        return SETTINGS[self.name]["name"]

    @property
    def takes_plain_json(self):
        return "encoding" not in SETTINGS[self.name]

    def post(self, path, body=b""):
        return parse(self.client.api("POST", path, body).body)

    def stored_form(self, text):
        return text.encode() if self.takes_plain_json else self.client.topic(self.name).encode(text)

    def base64(self, text):
        return base64.b64encode(self.stored_form(text)).decode()

    def transact(self, **produce):
        self.post("/broker/transaction", {"operations": [{"produce": {"topic": self.name, **produce}}]})

    def run_javascript(self, code):
        module = base64.b64encode(self.client.api("GET", "/ayder.js").body).decode()
        program = f"""const {{ connect }} = await import("data:text/javascript;base64,{module}");
            const [ayder, topic] = [connect({{ urls: ["{self.url}"], token: "dev" }}), "{self.name}"]; {code}"""
        command = ["node", "--input-type=module"]
        return subprocess.run(command, input=program, capture_output=True, text=True, check=True, timeout=HANG_S).stdout


# -- ways in ----------------------------------------------------------------------------------------------------------
def one_by_one(send):
    def send_all(topic, texts):
        for text in texts:
            with contextlib.suppress(Invalid):
                send(topic, text)

    return send_all


def by_sqs(topic, text):
    value = topic.stored_form(text)
    if value.isascii() and value.decode().isprintable():  # a message is text
        call_sqs(topic, "SendMessage", QueueUrl=topic.name, MessageBody=value.decode())


def by_schedule(topic, text):
    topic.client.api("PUT", "/schedules/yearly", {"topic": topic.name, "cron": "0 0 1 1 *", "value_b64": topic.base64(text)})
    topic.post("/schedules/yearly/run")


def by_python(topic, text):
    row = json.loads(text)
    field, _, value = VALUES[int(row["id"].split("#")[1])]
    if field in PYTHON_TYPES:
        row = dataclasses.make_dataclass("Row", [("id", str), (field, PYTHON_TYPES[field])])(row["id"], value)
    handle = topic.client.topic(topic.name)
    handle.send(row if topic.takes_plain_json else handle.encode(row))


def by_javascript(topic, texts):
    values = []
    one_by_one(lambda topic, text: values.append(topic.base64(text)))(topic, texts)
    publish = 'ayder.publish(topic, Buffer.from(value, "base64"))'
    topic.run_javascript(f"for (const value of {json.dumps(values)}) await {publish}.catch(() => {{}});")


def by_command_line(topic, texts):
    valid = []
    one_by_one(lambda topic, text: valid.append(topic.client.topic(topic.name).encode(text) and text))(topic, texts)
    run_cli(topic, "produce", topic.name, "--encode", stdin="\n".join(valid).encode())


def new_source(topic, texts, is_typed):
    """Return a new topic with these values, in binary with the same schema, or as JSON without one."""
    name = f"source{next(serial_numbers)}"
    topic.client.topic(name).create(1, schema={"name": topic.language, "encoding": "binary"} if is_typed else None)
    one_by_one(lambda topic, text: topic.transact(topic=name, value=text, encode=is_typed))(topic, texts)
    return name


def in_groups(texts):
    """Keep each value that may be rejected apart, because it would stop a query or change the type of its column."""
    doubtful = [text for text in texts if any(value in text for value in MAY_BE_REJECTED)]
    return [[text for text in texts if text not in doubtful], *([text] for text in doubtful)]


def by_continuous_query(topic, texts, is_typed):
    for group in in_groups(texts):
        name = new_source(topic, group, is_typed)
        path = f"/streams/{name}"
        topic.client.api("PUT", path, {"source": {"topic": name}, "into": {"topic": topic.name}})
        wait_for(lambda path=path: (status := topic.client.api("GET", path).json())["state"] == "failed" or not status["lag"])
        topic.client.api("DELETE", path)


def by_pipeline(topic, texts, is_typed):
    for group in in_groups(texts):
        name = new_source(topic, group, is_typed)
        with contextlib.suppress(Invalid):
            topic.client.sql_into(f"select * from {name}", into=topic.name, group=name, dead_letter="dead", follow=False)


WAYS_IN = {
    "produce": one_by_one(lambda topic, text: topic.client.topic(topic.name).send(topic.stored_form(text))),
    "batch": one_by_one(lambda topic, text: topic.client.topic(topic.name).send_batch([topic.stored_form(text)])),
    "transaction": one_by_one(lambda topic, text: topic.transact(value_b64=topic.base64(text))),
    "transaction that encodes": one_by_one(lambda topic, text: topic.transact(value=text, encode=True)),
    "transaction that converts": one_by_one(lambda topic, text: topic.transact(value=text, convert=True)),
    "encode": one_by_one(lambda topic, text: topic.client.topic(topic.name).send(topic.client.topic(topic.name).encode(text))),
    "SQS": one_by_one(by_sqs),
    "webhook": one_by_one(lambda topic, text: topic.post(f"/hooks/{topic.name}/{URL_SECRET}", topic.stored_form(text))),
    "schedule": one_by_one(by_schedule),
    "Python": one_by_one(by_python),
    "JavaScript": by_javascript,
    "command line": by_command_line,
    "continuous query": partial(by_continuous_query, is_typed=False),
    "typed continuous query": partial(by_continuous_query, is_typed=True),
    "pipeline": partial(by_pipeline, is_typed=False),
    "typed pipeline": partial(by_pipeline, is_typed=True),
}
CONVERTING = ("encode", "transaction that encodes", "transaction that converts", "command line", "continuous query", "pipeline")


# -- ways out ---------------------------------------------------------------------------------------------------------
def lines(text):
    return list(map(parse, text.splitlines()))


def decoded(topic):
    handle = topic.client.topic(topic.name)
    return handle.decode(handle.read())


def as_dataclasses(topic):
    records = topic.client.topic(topic.name).read() if topic.name == "avro" else decoded(topic)
    for record in records:
        field, text, _ = VALUES[int(record.json()["id"].split("#")[1])]
        kind = object if text.startswith("{") else PYTHON_TYPES.get(field, object)
        yield vars(record.json(dataclasses.make_dataclass("Row", [("id", str), (field, kind)])))


def in_javascript(topic):
    to_json = 'JSON.stringify(record.json(), (_, value) => (typeof value === "bigint" ? String(value) : value))'
    return lines(topic.run_javascript(f"for await (const record of ayder.read(topic)) console.log({to_json});"))


WAYS_OUT = {
    "export": lambda topic: lines(topic.client.api("GET", f"/broker/topics/{topic.name}/export").body),
    "decode": lambda topic: [parse(record.value) for record in decoded(topic)],
    "query": lambda topic: topic.post("/broker/query", {"query": f"{topic.name} limit 1000"})["rows"],
    "SQL": lambda topic: topic.client.sql(f"select * from {topic.name}").to_pylist(),
    "command line": lambda topic: lines(run_cli(topic, "consume", topic.name, "--decode")[1]),
    "Python query": lambda topic: topic.client.query(f"{topic.name} limit 1000")["rows"],
    "Python": as_dataclasses,
    "JavaScript": in_javascript,
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    secrets = [secret_file(directory, "secret", URL_SECRET)]
    hooks = json.dumps([{"name": name, "topic": name, "scheme": "url", "secret_files": secrets} for name in SETTINGS])
    settings = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 32_768, "auth__insecure_dev": "true"}
    server = Server(directory, webhooks__in=hooks, **settings)
    with server, Client(server.start(command=command_with_undecided_topics("avro_upgraded")), token="dev") as client:
        for language, schema in SCHEMAS.items():
            client.api("PUT", f"/schemas/{language}", {"type": language, "schema": schema})
        yield client, server.url


@pytest.mark.parametrize("name", SETTINGS)
def test_no_value_changes(node, name):
    if shutil.which("node") is None:
        pytest.skip("needs Node.js")
    topic = Topic(*node, name)
    topic.client.topic(name).create(1, schema=SETTINGS[name])
    call_sqs(topic, "CreateQueue", QueueName=name)
    fields = ("paid", "blob", "serial") if topic.language == "proto" else [field for field, _, _ in VALUES]
    values = {number: value for number, value in enumerate(VALUES) if value[0] in fields}
    for way, send in WAYS_IN.items():
        send(topic, [f'{{"id":"{way}#{number}","{field}":{text}}}' for number, (field, text, _) in values.items()])

    stored = sorted(row["id"] for row in WAYS_OUT["export"](topic))
    ways = set(CONVERTING if name == "avro_upgraded" else WAYS_IN) - (set() if topic.takes_plain_json else {"SQS"})
    required = {f"{way}#{number}" for way in ways for number, (_, text, _) in values.items() if text not in MAY_BE_REJECTED}
    required -= {f"pipeline#{number}" for number, (_, text, _) in values.items() if text[0] == "{"}  # a column of mixed types
    assert required.difference(stored) == set()

    changed = []
    for way_out, read in WAYS_OUT.items():
        if way_out == "JavaScript" and name not in ("avro", "proto"):  # it decodes nothing
            continue
        rows = list(read(topic))
        assert sorted(row["id"] for row in rows) == stored, way_out
        for row in rows:
            way_in, number = row["id"].split("#")
            field, text, expected = VALUES[int(number)]
            is_in_manual = name == "avro_upgraded" and (field == "tags" or (field == "blob" and way_in not in CONVERTING))
            if not is_in_manual and meaning(field, row[field]) != expected:
                changed.append((way_in, way_out, text, row[field]))
    assert changed == []
