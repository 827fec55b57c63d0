"""Aggregates, joins and pipelines over whole topics. Every result is checked, and all times are CPU seconds."""

from __future__ import annotations

import base64
import json
import os
import random
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import duckdb

from ayder.client import Client
from bench.node import Node
from tests.streams.join_formats import AVRO, ENCODERS, PROTO, START_MS
from tests.system.size.api import batches

PARTITIONS = 8
BATCH = 2_000
SIZE_MS = 10_000
SUMS = "select user, sum(amount) as total from {} group by user"
TOP_TEN = f"{SUMS} order by total desc, user limit 10"
DUCKDB_TO_CSV = "import duckdb, sys; duckdb.sql(sys.argv[1]).write_csv(sys.argv[2])"
CONFLUENT_HEADER = b"\0\0\0\0\1"
DECODES = {
    "json": {"type": "json"},
    "avro": {"type": "avro", "schema_text": AVRO},
    "framed": {"type": "avro", "schema_text": AVRO, "framing": "confluent"},
    "proto": {"type": "proto", "schema_text": PROTO},
}
JOINS = {
    "Join of JSON": ("json", "json"),
    "Join of Avro with Protobuf": ("avro", "proto"),
    "Join of Confluent-framed Avro": ("framed", "framed"),
}


def _in_duckdb(statement: str) -> tuple[float, list[Any]]:
    with duckdb.connect() as connection:
        began = time.process_time()
        rows = connection.execute(statement).fetchall()
        return time.process_time() - began, rows


# -- aggregates --
def load_orders(node: Node, file: Path, records: int, users: int) -> None:
    """Write the same records to the topic ``orders`` and to the file."""
    chance, order = random.Random(0), b'{"user":"user-%d","amount":%d,"seq":%d,"kind":"click"}\n'
    node.create_topic("orders", PARTITIONS)
    with file.open("wb") as out:
        for batch, numbers in enumerate(batches(records, 5000)):
            body = b"".join(order % (chance.randrange(users), chance.randrange(1000), number) for number in numbers)
            out.write(body)
            node.call("POST", f"/broker/topics/orders/produce-ndjson?partition={batch % PARTITIONS}", body)


def measure_aggregate(node: Node, file: Path) -> tuple[float, float]:
    """Return the node's time, and DuckDB's."""
    with Client(node.url, token="dev") as client:
        before = node.cpu_s()
        groups = client.query(TOP_TEN.format("orders"))["aggregates"]
        ours_s = node.cpu_s() - before
    theirs_s, rows = _in_duckdb(TOP_TEN.format(f"read_ndjson('{file}')"))
    assert [group["total"] for group in groups] == [total for _, total in rows]
    return ours_s, theirs_s


# -- SQL --
def _run_python(node: Node, *arguments: str) -> tuple[float, bytes]:
    """Return the time of a new process and the node together, and the process's output."""

    def cpu_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime + node.cpu_s()

    before = cpu_s()
    output = subprocess.check_output([sys.executable, *arguments], env=os.environ | {"AYDER_TOKEN": "dev"})
    return cpu_s() - before, output


def measure_sql(node: Node, file: Path) -> tuple[float, float]:
    """Return the time of ``ayder sql``, and that of DuckDB in a new process."""
    theirs = file.with_name("duckdb.csv")
    ours_s, ours = _run_python(node, "-m", "ayder", "sql", SUMS.format("orders"), "-o", "csv", "-s", node.url)
    theirs_s, _ = _run_python(node, "-c", DUCKDB_TO_CSV, SUMS.format(f"'{file}'"), str(theirs))
    assert sorted(ours.splitlines()) == sorted(theirs.read_bytes().splitlines()), "the results differ"
    return ours_s, theirs_s


# -- joins --
def _encode(encoding: str, row: tuple[int, int, int]) -> bytes:
    return CONFLUENT_HEADER + ENCODERS["avro"](row) if encoding == "framed" else ENCODERS[encoding](row)


def rows_of(records: int, step: int) -> Iterator[list[tuple[int, int, int]]]:
    """Yield batches of ``(id, key, time)`` for every ``step``-th order. Times are up to a second out of order."""
    for first in range(1, records + 1, BATCH * step):
        numbers = range(first, min(first + BATCH * step, records + 1), step)
        yield [(n, n, START_MS + 10 * n + n * 7919 * step % 1000) for n in numbers]


def load_join(node: Node, directory: Path, records: int, encodings: tuple[str, str]) -> None:
    """Produce both sides of the join, and write them as NDJSON files for DuckDB. The right has a tenth of the records."""
    for side, step, encoding in zip(("left", "right"), (1, 10), encodings, strict=True):
        topic = f"{side}-{encoding}"
        node.create_topic(topic, PARTITIONS)
        with (directory / f"{side}.ndjson").open("wb") as file:
            for number, rows in enumerate(rows_of(records, step)):
                body = b"".join([b'{"id":%d,"k":%d,"at":%d}\n' % row for row in rows])
                file.write(body)
                target = f"/broker/topics/{topic}/produce-ndjson?partition={number % PARTITIONS}"
                if encoding != "json":
                    target += "&format=records"
                    body = b"".join([b'{"value_b64":"%b"}\n' % base64.b64encode(_encode(encoding, row)) for row in rows])
                node.call("POST", target, body)


def measure_join(node: Node, directory: Path, encodings: tuple[str, str]) -> tuple[float, float]:
    """Read the join in pages. Return the node's time, and DuckDB's."""
    body: dict[str, Any] = {
        "on": {"left_key": "k", "right_key": "k"},
        "window": {"size_ms": SIZE_MS, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["id"], "right_fields": ["id"], "max_rows": 20_000},
        "max_bytes": 32 << 20,
    }
    for side, encoding in zip(("left", "right"), encodings, strict=True):
        body[side] = {"topic": f"{side}-{encoding}", "decode": DECODES[encoding]}
    pairs, cpu_before = [], node.cpu_s()
    while True:
        page = json.loads(node.call("POST", "/broker/join", json.dumps(body).encode())[0])
        assert "incomplete" not in page, page["incomplete"]
        pairs += [(row["left"]["id"], row["right"]["id"]) for row in page["rows"]]
        if not page["truncated"]:
            break
        for side in ("left", "right"):
            body[side]["offsets"] = page["next_offsets"][side]
        body["emit"]["skip_rows"] = page["next_skip_rows"]
    ours_s = node.cpu_s() - cpu_before
    theirs_s, expected = _in_duckdb(
        f"select l.id, r.id from '{directory}/left.ndjson' l join '{directory}/right.ndjson' r "
        f'on l.k = r.k and abs(l."at" - r."at") <= {SIZE_MS}'
    )
    assert sorted(pairs) == sorted(expected)
    return ours_s, theirs_s
