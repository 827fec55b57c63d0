"""Compares queries over Avro and Protobuf with a plain loop that reads the same records' fields, and with the previous release.

Run ``python -m bench.binary_queries``. All times are CPU time, the contestants take alternating turns, and results are checked.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import fastavro
import trio

from ayder.client import Client
from ayder.schemas.codecs import compiled
from ayder.schemas.confluent import header_for
from ayder.schemas.protobuf.descriptors import files_of, message_classes, pool_of
from bench.node import PREVIOUS_RELEASE, Node, checkout, fresh_directory, running
from bench.queries import BATCH, PARTITIONS, SIZE_MS
from tests.streams.join_formats import START_MS

SUMS = "select user, sum(amount) as total from {} group by user"
HOUR_S = 3600


class Shape(NamedTuple):
    """A kind of record with the fields ``id``, ``k``, ``at``, ``user`` and ``amount``, and a query that sums the amounts."""

    query: str = SUMS
    is_framed: bool = False
    has_timestamp: bool = False
    is_nested: bool = False


SHAPES = {
    "flat": Shape(),
    "framed": Shape(is_framed=True),
    "timestamp": Shape(has_timestamp=True),
    "hourly": Shape("select sum(amount) as total from {} window 1h on at", has_timestamp=True),
    "nested": Shape("select buyer.user, sum(amount) as total from {} group by buyer.user", is_nested=True),
}
Sums = Callable[[], Counter[Any]]


def rows_of(shape: Shape, numbers: range) -> Iterator[dict[str, Any]]:
    for n in numbers:
        at = START_MS + 10 * n + n * 7919 % 1000
        user = {"user": n * 7919 % 997}
        row = {"id": n, "k": n, "at": at, "amount": n * 31 % 1000, **({"buyer": user} if shape.is_nested else user)}
        yield row | {"at": datetime.fromtimestamp(at / 1000, UTC)} if shape.has_timestamp else row


def summed(shape: Shape, rows: Iterable[tuple[Any, ...]], seconds: Callable[[Any], float]) -> Counter[Any]:
    """Sum rows of ``(id, k, at, user, amount)``, by user or by hour."""
    totals: dict[Any, int] = {}
    if "window" in shape.query:
        for _, _, at, _, amount in rows:
            hour = seconds(at) // HOUR_S
            totals[hour] = totals.get(hour, 0) + amount
    else:
        for _, _, _, user, amount in rows:
            totals[user] = totals.get(user, 0) + amount
    return Counter(totals)


def as_avro(shape: Shape, numbers: range) -> tuple[str, list[bytes], Sums]:
    """Return the schema, the values, and the plain loop, which reads them from an Avro file."""
    types: dict[str, Any] = dict.fromkeys(("id", "k", "at", "amount", "user"), "long")
    if shape.has_timestamp:
        types["at"] = {"type": "long", "logicalType": "timestamp-millis"}
    if shape.is_nested:
        types["buyer"] = {"type": "record", "name": "Buyer", "fields": [{"name": "user", "type": types.pop("user")}]}
    schema = {"type": "record", "name": "R", "fields": [{"name": name, "type": kind} for name, kind in types.items()]}
    parsed = fastavro.parse_schema(schema)
    values = []
    for row in rows_of(shape, numbers):
        fastavro.schemaless_writer(value := io.BytesIO(), parsed, row)
        values.append(value.getvalue())
    fastavro.writer(file := io.BytesIO(), parsed, rows_of(shape, numbers))

    def loop() -> Counter[Any]:
        rows: Any = fastavro.reader(io.BytesIO(file.getvalue()))
        if shape.is_nested:
            fields = ((row["id"], row["k"], row["at"], row["buyer"]["user"], row["amount"]) for row in rows)
        else:
            fields = ((row["id"], row["k"], row["at"], row["user"], row["amount"]) for row in rows)
        return summed(shape, fields, datetime.timestamp)

    return json.dumps(schema), values, loop


def as_protobuf(shape: Shape, numbers: range) -> tuple[str, list[bytes], Sums]:
    """Return the schema, the values, and the plain loop, which reads them from a file in which each has its length."""
    at = "google.protobuf.Timestamp" if shape.has_timestamp else "int64"
    user = "message Buyer { int64 user = 1; } Buyer buyer" if shape.is_nested else "int64 user"
    schema = f"""syntax = "proto3"; import "google/protobuf/timestamp.proto";
        message R {{ int64 id = 1; int64 k = 2; {at} at = 3; {user} = 4; int64 amount = 5; }}"""
    files = files_of(trio.run(compiled, schema))
    message: Any = message_classes(pool_of(files).FindFileByName(files[-1].name))["R"]
    values = [message(**row).SerializeToString() for row in rows_of(shape, numbers)]
    data = b"".join([bytes([len(value)]) + value for value in values])

    def loop() -> Counter[Any]:
        read = io.BytesIO(data).read
        rows = (message.FromString(read(size[0])) for size in iter(lambda: read(1), b""))
        if shape.is_nested:
            fields = ((row.id, row.k, row.at, row.buyer.user, row.amount) for row in rows)
        else:
            fields = ((row.id, row.k, row.at, row.user, row.amount) for row in rows)
        return summed(shape, fields, attrgetter("seconds"))

    return schema, values, loop


FORMATS = {"avro": as_avro, "proto": as_protobuf}


def load(nodes: list[Node], topic: str, kind: str, shape: Shape, numbers: range) -> Sums:
    """Give each node a topic with these records, and return the plain loop."""
    schema, values, loop = FORMATS[kind](shape, numbers)
    for node in nodes:
        with Client(node.url, token="dev") as client:
            schema_id = client.api("PUT", f"/schemas/{topic}", {"type": kind, "schema": schema}).json()["id"]
            framing = "confluent" if shape.is_framed else "none"
            client.topic(topic).create(PARTITIONS, schema={"name": topic, "encoding": "binary", "framing": framing})
        header = header_for(schema_id) + b"\0" * (kind == "proto") if shape.is_framed else b""
        for number, first in enumerate(range(0, len(values), BATCH)):
            lines = [b'{"value_b64":"%b"}\n' % base64.b64encode(header + value) for value in values[first : first + BATCH]]
            node.call(
                "POST", f"/broker/topics/{topic}/produce-ndjson?format=records&partition={number % PARTITIONS}", b"".join(lines)
            )
    return loop


def time_loop(loop: Sums) -> tuple[float, list[int]]:
    began = time.process_time()
    totals = loop()
    return time.process_time() - began, sorted(totals.values())


def time_query(node: Node, query: str) -> tuple[float, list[int]]:
    with Client(node.url, token="dev") as client:
        began = node.cpu_s()
        groups = client.query(query, timeout=200)["aggregates"]
        return node.cpu_s() - began, sorted(group["total"] for group in groups)


def time_join(node: Node) -> tuple[float, list[int]]:
    body: dict[str, Any] = {
        "left": {"topic": "orders"},
        "right": {"topic": "refunds"},
        "on": {"left_key": "k", "right_key": "k"},
        "window": {"size_ms": SIZE_MS, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["id"], "right_fields": ["id"], "max_rows": 20_000},
        "max_bytes": 32 << 20,
    }
    ids = []
    began = node.cpu_s()
    while True:
        page = json.loads(node.call("POST", "/broker/join", json.dumps(body).encode())[0])
        ids += [row["right"]["id"] for row in page["rows"]]
        if not page["truncated"]:
            return node.cpu_s() - began, sorted(ids)
        for side in ("left", "right"):
            body[side]["offsets"] = page["next_offsets"][side]
        body["emit"]["skip_rows"] = page["next_skip_rows"]


def report(name: str, records: int, turns: int, contestants: dict[str, Callable[[], tuple[float, list[int]]]]) -> None:
    """Print the median time of each contestant, and the median of the first one's time divided by it."""
    rounds = [[run() for run in contestants.values()] for _ in range(turns)]
    assert len({tuple(result) for turn in rounds for _, result in turn}) == 1, f"{name}: the results differ"
    cells = []
    for index, label in enumerate(contestants):
        microseconds = 1e6 * median(turn[index][0] for turn in rounds) / records
        ratio = median(turn[0][0] / turn[index][0] for turn in rounds)
        cells.append(f"{label} {microseconds:5.1f} µs" + (f" (× {ratio:.2f})" if index else ""))
    print(f"{name:16}", *cells, sep="   ", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    numbers = range(1, options.records + 1)
    with ExitStack() as stack:
        node = stack.enter_context(Node(stack.enter_context(fresh_directory(options.data_root))))
        with running(stack.enter_context(checkout(options.data_root, PREVIOUS_RELEASE))):
            previous = stack.enter_context(Node(stack.enter_context(fresh_directory(options.data_root))))
        for kind in FORMATS:
            for name, shape in SHAPES.items():
                topic = f"{kind}_{name}"
                loop = load([node], topic, kind, shape, numbers)
                contestants = {"query": partial(time_query, node, shape.query.format(topic)), "loop": partial(time_loop, loop)}
                report(topic, len(numbers), options.turns, {**contestants})
        load([node, previous], "orders", "avro", Shape(), numbers)
        load([node, previous], "refunds", "proto", Shape(), numbers[::10])
        report("join", len(numbers), options.turns, {"previous": partial(time_join, previous), "this": partial(time_join, node)})


if __name__ == "__main__":
    main()
