"""Logs, JSON files and CSV files. Each is sent as the body of a batch, and as the input of ``ayder produce``.

Each case also sends one *neighbour*: requests that are close to some that a node refuses, but that it must keep accepting.
"""

import contextlib
import csv
import http.client
import io
import json
import tempfile
from typing import NamedTuple
from unittest import mock

from ayder.__main__ import main
from ayder.client import Client
from ayder.client.testing import running_node
from tests.system.differential.steps import Step

CONTENT_TYPES = [*["application/x-ndjson"] * 3, "application/json", "text/plain", "application/x-www-form-urlencoded"]
MESSAGES = ["paid", "GET https://shop.example/a#b", "Accept: */*", "/* hint */ select 1", "Zoë 😀", 'a "b"\nc']
OTHER_OUTPUT = [
    "Stack trace:\n#0 index.php(3): pay()\n#1 {main}",
    'Traceback (most recent call last):\n  File "a.py", line 3\n    pay()  # retry\nKeyError: 1',
    "java.io.IOException\n\tat Shop.pay(Shop.java:3)\n\t... 2 more",
    "#\n# Fatal error in V8\n#",
    "-- Reboot --",
    "// generated",
    "/* app=shop */ SELECT 1",
    "[INFO] started",
    "[1] 4711",
    "404 # not found",
    '{"id":1,"message":"cut o',
    '{"id":1,"ratio":NaN}',
    "{'id': 1}",
    '"a JSON string"',
    "[1, 2]",
    "",
    "  ",
]
COLUMNS = {
    "amount": ["12.50", "3", "-0.5", "1e3", ""],
    "price": ["12,50", "1.250,00", "3"],
    "sizes": ["2,2", "1,2,3", "4"],
    "zip": ["01234", "99999", "A12"],
    "paid": ["TRUE", "false", "NA"],
    "order date": ["45000", "2026-03-01", "01/03/2026"],
    "note": [*MESSAGES, "# first", " padded ", "=1+1"],
    "": ["", "1"],
}

_MSGPACK = {"Content-Type": "application/msgpack"}
_PROTOBUF = {"Content-Type": "application/x-protobuf"}
_NDJSON = {"Content-Type": "application/x-ndjson"}
_ONCE = {"Idempotency-Key": "once"}
NEIGHBOURS = {
    "MessagePack without a line feed": [("produce-ndjson?partition=0", _MSGPACK, b"\x92\xa1n\x09\x0d\xa3log")],
    "JSON lines declared as MessagePack": [("produce-ndjson?partition=0", _MSGPACK, '{"a":"é"}\r\n{"a":2}\n'.encode())],
    "text declared as Protobuf": [("produce-ndjson?partition=0", _PROTOBUF, b"a\tb\n\nc\n")],
    "typed records declared as Protobuf": [("produce-ndjson?partition=0&format=records", _PROTOBUF, b'{"value":"\x7f"}\n')],
    "one Protobuf record": [("produce?partition=0", _PROTOBUF, b"\x0a\x03abc\x0a")],
    "undeclared binary lines": [("produce-ndjson?partition=0", {"Content-Type": "application/octet-stream"}, b"\x92\n\x01")],
    "a stringified object": [(f"{endpoint}?partition=0", {}, b"[object Object]") for endpoint in ("produce", "produce-ndjson")],
    "a retry with other headers": [("produce?key=ann", {**_ONCE, "Ayder-Header-Try": number}, b"v") for number in "12"],
    "a retried batch": [("produce-ndjson?key=ann", _ONCE, b"1\n2")] * 2,
    "another key in another partition": [(f"produce?key=k{number}&partition={number}", _ONCE, b"v") for number in (0, 1)],
    "lines with lone surrogates": [("produce-ndjson?partition=0", _NDJSON, b'{"a":"\\ud83d"}\n"\\udc00"\n{"a":"}{\\ud83d"}')],
    "a broken log with a lone surrogate": [("produce-ndjson?partition=0", _NDJSON, b'{"a":"\\udc00"}\n{"a":\n{"b":1}')],
}
"""The endpoint, headers and body of each request."""


class Case(NamedTuple):
    kind: str
    body: bytes
    content_type: str
    has_key_field: bool
    neighbour: str


def _records(random):
    return [{"id": number, "message": random.choice(MESSAGES)} for number in range(random.randint(1, 4))]


def _log(random):
    lines = [json.dumps(record, ensure_ascii=False) for record in _records(random)]
    for _ in range(random.randrange(4)):
        lines.insert(random.randint(0, len(lines)), random.choice(OTHER_OUTPUT))
    return "\n".join(lines)


def _document(random):
    records = _records(random)
    layouts = [
        json.dumps(records),
        json.dumps(records, indent=2),
        "[" + ",\n ".join(map(json.dumps, records)) + "]",
        "\n".join(json.dumps(record, indent="\t") for record in records),
    ]
    return random.choice(layouts)


def _commented_document(random):
    lines = _document(random).split("\n")
    lines.insert(random.randint(0, len(lines)), random.choice(["// exported", "# exported", "/* two\nlines */"]))
    return "\n".join(lines)


def _table(random):
    names = random.sample(list(COLUMNS), 3)
    file = io.StringIO()
    quoting = random.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(file, delimiter=random.choice(",;\t"), quoting=quoting, lineterminator="\n")
    writer.writerow([*names, "id"])
    for number in range(random.randint(1, 4)):
        writer.writerow([*(random.choice(COLUMNS[name]) for name in names), number])
    return file.getvalue()


KINDS = {"log": _log, "document": _document, "commented document": _commented_document, "CSV file": _table}


def generate(random):
    (kind,) = random.choices(list(KINDS), weights=[5, 1, 1, 3])
    text = KINDS[kind](random) + random.choice(["", "\n"])
    text = text.replace("\n", random.choice(["\n", "\n", "\r\n"]))
    body = text.encode(random.choice([*["utf-8"] * 4, "utf-8-sig", "utf-16"]))
    if kind == "CSV file" and '" padded "' in text:
        kind = "CSV file with quoted spaces"
    if kind == "log" and "  " in text.splitlines():
        kind = "log with a line of spaces"
    content_type = "text/csv" if kind.startswith("CSV") else random.choice(CONTENT_TYPES)
    return Case(kind, body, content_type, has_key_field=random.random() < 0.15, neighbour=random.choice(list(NEIGHBOURS)))


def run(cases):
    with running_node() as node, Client(node.url, token=node.token) as client:
        topic = client.topic("batches")
        topic.create(1)
        offset = 0
        for case in cases:
            steps = []
            for action, send in ((f"post a {case.kind} as {case.content_type}", _post), (f"pipe a {case.kind}", _pipe)):
                error = send(node, case)
                stored = [(record.key, record.value) for record in topic.read(offset)]
                offset += len(stored)
                steps.append(Step(action, error is None, stored if error is None else error))
            yield [*steps, _send_neighbour(node, client.topic("neighbour"), case.neighbour)]


def _send_neighbour(node, topic, name):
    topic.create(2)
    errors = [_request(node, f"{topic.name}/{target}", headers, body) for target, headers, body in NEIGHBOURS[name]]
    stored = sorted((record.partition, record.offset, record.key, record.value) for record in topic.read())
    topic.delete()
    return Step(f"send {name}", not any(errors), errors if any(errors) else stored)


def _post(node, case):
    """Send the case over HTTP, and return the error or ``None``."""
    parameters = ["format=csv"] * case.kind.startswith("CSV") + ["key_field=id"] * case.has_key_field
    return _request(node, f"batches/produce-ndjson?{'&'.join(parameters)}", {"Content-Type": case.content_type}, case.body)


def _request(node, target, headers, body):
    with contextlib.closing(http.client.HTTPConnection(node.url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("POST", f"/broker/topics/{target}", body, {"Authorization": f"Bearer {node.token}", **headers})
        response = connection.getresponse()
        return None if response.status == 200 else response.read().decode()


def _pipe(node, case):
    """Send the case with the command line, and return the error or ``None``."""
    flags = ["--csv"] * case.kind.startswith("CSV") + ["--key-field=id"] * case.has_key_field
    with tempfile.TemporaryFile("w+") as file, mock.patch("sys.stdin", file), contextlib.redirect_stderr(io.StringIO()) as errors:
        file.buffer.write(case.body)
        file.seek(0)
        with mock.patch.dict("os.environ", AYDER_TOKEN=node.token):
            code = main(["produce", "batches", "--server", node.url, *flags])
    return errors.getvalue() if code else None
