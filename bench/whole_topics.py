"""An inner join of two whole topics, in ayder and in DuckDB.

One side has a tenth of the other's records, and rows match within ten seconds of a time field. The result is read in pages, and
must have the rows that DuckDB finds in NDJSON files.
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import duckdb

from bench.node import Node
from tests.streams.join_formats import AVRO, ENCODERS, PROTO, START_MS

PARTITIONS = 8
BATCH = 2_000
SIZE_MS = 10_000


def rows_of(records: int, step: int) -> Iterator[list[tuple[int, int, int]]]:
    """Yield batches of ``(id, key, time)`` for every ``step``-th order. Times are up to a second out of order."""
    for first in range(1, records + 1, BATCH * step):
        numbers = range(first, min(first + BATCH * step, records + 1), step)
        yield [(n, n, START_MS + 10 * n + n * 7919 * step % 1000) for n in numbers]


def load_join(node: Node, directory: Path, records: int, encodings: tuple[str, str]) -> None:
    """Produce both sides of the join, and write them as NDJSON files for DuckDB."""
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
                    body = b"".join([b'{"value_b64":"%b"}\n' % base64.b64encode(ENCODERS[encoding](row)) for row in rows])
                node.call("POST", target, body)


class Joined(NamedTuple):
    rows: int
    cpu_s: float
    duckdb_cpu_s: float
    added_mb: float


def measure_join(node: Node, directory: Path, encodings: tuple[str, str]) -> Joined:
    """Read the join in pages, and compare it with DuckDB."""
    body: dict[str, Any] = {
        "on": {"left_key": "k", "right_key": "k"},
        "window": {"size_ms": SIZE_MS, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["id"], "right_fields": ["id"], "max_rows": 20_000},
        "max_bytes": 32 << 20,
    }
    decodes = {"json": {}, "avro": {"schema_text": AVRO}, "proto": {"schema_text": PROTO}}
    for side, encoding in zip(("left", "right"), encodings, strict=True):
        body[side] = {"topic": f"{side}-{encoding}", "decode": {"type": encoding, **decodes[encoding]}}
    pairs, memory = [], []
    cpu_before, memory_before = node.cpu_s(), node.rss_mb()
    while True:
        page = json.loads(node.call("POST", "/broker/join", json.dumps(body).encode())[0])
        assert "incomplete" not in page, page["incomplete"]
        pairs += [(row["left"]["id"], row["right"]["id"]) for row in page["rows"]]
        memory.append(node.rss_mb() - memory_before)
        if not page["truncated"]:
            break
        for side in ("left", "right"):
            body[side]["offsets"] = page["next_offsets"][side]
        body["emit"]["skip_rows"] = page["next_skip_rows"]
    ours_s = node.cpu_s() - cpu_before
    with duckdb.connect() as connection:
        began = time.process_time()
        expected = connection.execute(
            f"select l.id, r.id from '{directory}/left.ndjson' l join '{directory}/right.ndjson' r "
            f'on l.k = r.k and abs(l."at" - r."at") <= {SIZE_MS}'
        ).fetchall()
        theirs_s = time.process_time() - began
    assert sorted(pairs) == sorted(expected)
    return Joined(len(pairs), ours_s, theirs_s, max(memory))
