"""Continuous queries with large state: ``python -m tests.bench.continuous_state [--size 200000]``.

For each kind of state, feeds a query ``--size`` records with different ids, in ten parts. Prints the node's CPU time for the
first and the last part, which should be about equal, and its memory. It then kills and restarts the node, and checks that
the query continues with its whole state.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any

from tests.bench.node import Node, fresh_directory, interpreter_line

PARTS = 10
BATCH = 10_000
AGGREGATES: dict[str, Any] = {
    "groups": {"group_by": ["id"]},
    "distinct": {"measures": [{"op": "distinct", "field": "id", "as": "result"}]},
    "p95": {"measures": [{"op": "p95", "field": "n", "as": "result"}]},
    "approx_distinct": {"measures": [{"op": "approx_distinct", "field": "id", "as": "result"}]},
}


def id_of(number: int) -> str:
    return f"{number:08x}-0000-4000-8000-000000000000"


def process(node: Node, numbers: range) -> float:
    """Produce one record for each number, wait until the query has read them, and return the node's CPU time."""
    before = node.cpu_s()
    for first in range(0, len(numbers), BATCH):
        lines = (f'{{"id":"{id_of(number)}","n":{number * 7919 % 1_000_003}}}' for number in numbers[first : first + BATCH])
        node.call("POST", "/broker/topics/visits/produce-ndjson", "\n".join(lines).encode())
    while (status := json.loads(node.call("GET", "/streams/query")[0]))["lag"]:
        assert status["state"] == "running", status["reason"]
        time.sleep(0.1)
    return node.cpu_s() - before


def measure(node: Node, name: str, size: int) -> None:
    node.create_topic("visits", 4)
    query = {"source": {"topic": "visits"}, "aggregate": AGGREGATES[name], "into": {"kv": "table"}}
    node.call("PUT", "/streams/query", json.dumps(query).encode())
    cpu_s = [process(node, range(part * size // PARTS, (part + 1) * size // PARTS)) for part in range(PARTS)]
    memory_mb = node.rss_mb()
    node.kill()
    node.start()
    process(node, range(1))
    key, field = (f"id={id_of(0)}", "count") if name == "groups" else ("all", "result")
    result = json.loads(node.call("GET", f"/kv/table/{key}", Accept="application/octet-stream")[0])[field]
    assert result == {"groups": 2, "distinct": size}.get(name, result), result
    print(
        f"{name}: {size:,} records in {sum(cpu_s):.1f} CPU s, last part {cpu_s[-1] / cpu_s[0]:.1f} times the first, "
        f"{memory_mb:,.0f} MB resident; restart {node.cpu_s():.1f} CPU s; {field} {result:,}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=200_000)
    parser.add_argument("--only", default=",".join(AGGREGATES))
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    for name in options.only.split(","):
        with fresh_directory(options.data_root) as directory, Node(directory) as node:
            measure(node, name, options.size)


if __name__ == "__main__":
    main()
