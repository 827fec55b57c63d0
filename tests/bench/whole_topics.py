"""Joins and windowed aggregates over whole topics: ``python -m tests.bench.whole_topics [--records 10000000]``.

* join: an inner join of ``--records`` JSON records with a tenth as many, on eight partitions each, within ten seconds of a time
  field. It is read in pages, and must have DuckDB's rows. The target is at most 15 times the CPU time that DuckDB needs for the
  same records in NDJSON files, and memory that does not grow with ``--records``.
* binary: the same join of Avro with Protobuf. It has no target for CPU time.
* window: an aggregate by hour of an RFC 3339 time, against the same aggregate without a window. The target is 1.5 times.

Prints the node's CPU time. Memory is the highest growth of its resident size after any page, with small record caches.
"""

from __future__ import annotations

import argparse
import base64
import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import duckdb

from tests.bench.node import Node, fresh_directory, interpreter_line
from tests.streams.join_formats import AVRO, ENCODERS, PROTO, START_MS

PARTITIONS = 8
BATCH = 2_000
SIZE_MS = 10_000
SMALL_CACHES: dict[str, Any] = {"storage__tail_cache_bytes": 2 << 20, "storage__read_cache_bytes": 4 << 20}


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


def measure_window(node: Node, records: int) -> None:
    """Compare an aggregate by hour with the same aggregate without a window."""
    node.create_topic("sales", PARTITIONS)
    for number, rows in enumerate(rows_of(records, 1)):
        times = [datetime.fromtimestamp(at / 1000, UTC).isoformat(timespec="milliseconds")[:-6] for _, _, at in rows]
        lines = [f'{{"shop":"s{n % 100}","amount":{n % 997},"at":"{at}Z"}}' for (n, _, _), at in zip(rows, times, strict=True)]
        node.call("POST", f"/broker/topics/sales/produce-ndjson?partition={number % PARTITIONS}", "\n".join(lines).encode())

    def cpu_s(window: str) -> float:
        before, query = node.cpu_s(), {"query": f"sales {window} group by shop select sum(amount)"}
        response = json.loads(node.call("POST", "/broker/query", json.dumps(query).encode())[0])
        assert sum(group["count"] for group in response["aggregates"]) == records
        return node.cpu_s() - before

    rounds = [(cpu_s(""), cpu_s("window 1h on at")) for _ in range(3)]
    plain_s, windowed_s = map(min, zip(*rounds, strict=True))
    print(f"window: CPU {windowed_s:.2f} s, {windowed_s / plain_s:.2f} times the {plain_s:.2f} s without a window", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=10_000_000)
    parser.add_argument("--only", default="join,binary,window")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    for name in options.only.split(","):
        with fresh_directory(options.data_root) as directory, Node(directory, **SMALL_CACHES) as node:
            if name == "window":
                measure_window(node, options.records)
                continue
            encodings = ("json", "json") if name == "join" else ("avro", "proto")
            load_join(node, directory, options.records, encodings)
            rows, ours_s, theirs_s, added_mb = measure_join(node, directory, encodings)
            print(f"{name}: {rows:,} rows, CPU {ours_s:.2f} s, {ours_s / theirs_s:.1f} times DuckDB's; memory +{added_mb:.0f} MB")


if __name__ == "__main__":
    main()
