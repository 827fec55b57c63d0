"""Query and join speed: ``python -m tests.bench.streams [--records 100000] [--rounds 5]``.

Times these requests over JSON records of about 65 bytes, while a separate process probes ``/health`` every 5 ms:

* query: a filter, 100 groups, tumbling windows, and ``sum``, ``min`` and ``max``;
* join: an inner join with a topic a tenth of the size;
* outer: the same as a left join, which returns a row for every record;
* merge: the query over 8 partitions, merged by log time;
* percentiles: ``p50``, ``p95``, ``p99`` and ``distinct`` over one group.

Prints each request's duration, the node's CPU time and the slowest probe. The probe's figure is invalid if it is as slow on
an idle node. If ``duckdb`` is installed, it runs the same queries and must give the same results.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from tests.bench.duckdb_queries import Duck, installed
from tests.bench.node import Node, fresh_directory, interpreter_line
from tests.bench.stalls import probe

USERS = 100
BATCH = 10_000
MEASURES = ("sum", "min", "max")


def load(node: Node, topic: str, records: int, *, partitions: int, users: int) -> None:
    """Produce JSON records, the same every time."""
    chance = random.Random(7)
    node.create_topic(topic, partitions)
    for first in range(0, records, BATCH):
        lines = [
            json.dumps({"user": f"user-{chance.randrange(users)}", "amount": chance.randrange(1000), "seq": at, "kind": "click"})
            for at in range(first, min(first + BATCH, records))
        ]
        for partition in range(partitions):
            body = "\n".join(lines[partition::partitions]).encode()
            node.call("POST", f"/broker/topics/{topic}/produce-ndjson?partition={partition}", body)


def requests(records: int) -> dict[str, tuple[str, dict[str, Any]]]:
    """Return the path and body of each request, by name."""
    source = {"topic": "clicks", "partition": 0, "offset": 0, "limit": records}
    measures = [{"op": op, "field": "amount"} for op in MEASURES]
    grouped = {
        "filter": [{"field": "amount", "op": "ge", "value": 10}],
        "aggregate": {"group_by": ["user"], "measures": measures},
        "window": {"type": "tumbling", "size_ms": 1000},
    }
    joined = {
        "left": source, "right": {"topic": "users", "partition": 0, "offset": 0, "limit": records},
        "on": {"left_key": "seq", "right_key": "seq"}, "window": {"size_ms": 3_600_000},
        "emit": {"left_fields": ["amount"], "right_fields": ["user"], "max_rows": 100_000}, "max_bytes": 32 << 20,
    }  # fmt: skip
    ranks = [{"op": op, "field": "amount"} for op in ("p50", "p95", "p99")]
    return {
        "query": ("/broker/query", {"source": source, **grouped}),
        "merge": ("/broker/query", {"source": {"topic": "spread", "partitions": "all", "limit": records}, **grouped}),
        "percentiles": (
            "/broker/query",
            {"source": source, "aggregate": {"measures": [*ranks, {"op": "distinct", "field": "seq"}]}},
        ),
        "join": ("/broker/join", joined),
        "outer": ("/broker/join", {**joined, "join": {"type": "left"}}),
    }  # fmt: skip


def check(name: str, answer: dict[str, Any], records: int) -> str:
    """Check that the response is complete, and summarise it."""
    assert not answer["truncated"], answer["stopped_by"]
    if name in ("join", "outer"):
        rows, partners = len(answer["rows"]), sum(1 for row in answer["rows"] if row["right"] is not None)
        assert rows == answer["stats"]["rows"] == (records if name == "outer" else records // 10), answer["stats"]
        assert partners == records // 10, partners
        return f"{rows:,} rows, {partners:,} with a partner"
    assert answer["stats"]["scanned"] == records
    return f"{answer['stats']['matched']:,} matched, {len(answer['aggregates'])} groups"


def measure(node: Node, name: str, path: str, body: bytes, rounds: int, records: int) -> None:
    """Time several rounds of one request while the probe runs."""
    words = [sys.executable, "-m", "tests.bench.streams", "--probe", str(node.port), "--seconds", "2"]
    seconds, cpu, waits, said = list[float](), list[float](), list[float](), ""
    for _ in range(rounds):
        process = subprocess.Popen(words, stdout=subprocess.PIPE)
        time.sleep(0.5)
        began, cpu_before = time.perf_counter(), node.cpu_s()
        answer, _ = node.call("POST", path, body)
        seconds.append(time.perf_counter() - began)
        cpu.append(node.cpu_s() - cpu_before)
        waits.append(max(json.loads(process.communicate(timeout=60)[0])))
        said = check(name, json.loads(answer), records)
    times = f"{min(seconds):.2f} / {statistics.median(seconds):.2f} / {max(seconds):.2f} s"
    waited = f"longest wait {min(waits):.1f} / {statistics.median(waits):.1f} / {max(waits):.1f} ms"
    print(f"{name}: {times}, CPU {min(cpu):.2f} s, {waited} ({said})", flush=True)


def quiet(node: Node) -> None:
    """Measure the slowest probe on an idle node."""
    words = [sys.executable, "-m", "tests.bench.streams", "--probe", str(node.port), "--seconds", "2"]
    taken = json.loads(subprocess.run(words, stdout=subprocess.PIPE, check=True, timeout=60).stdout)
    print(f"nothing: longest wait {max(taken):.1f} ms", flush=True)


def same_as(name: str, answer: dict[str, Any]) -> Any:
    """Return a function that compares DuckDB's rows with ayder's response."""

    def check_rows(rows: list[Any]) -> str:
        if name == "query":
            ours = {
                (one["group"]["user"], one["window"]["start_ms"] // 1000): (
                    one["count"],
                    *(one[f"{op}_amount"] for op in MEASURES),
                )
                for one in answer["aggregates"]
            }
            assert {(user, second): tuple(rest) for user, second, *rest in rows} == ours
        elif name == "percentiles":
            (group,) = answer["aggregates"]
            ((count, ranks, distinct),) = rows
            assert (count, distinct) == (group["count"], group["distinct_seq"])
            assert ranks == [group[f"{op}_amount"] for op in ("p50", "p95", "p99")]
        else:
            assert sorted((amount, user) for _, amount, user in rows) == sorted(
                (row["left"]["amount"], row["right"]["user"]) for row in answer["rows"]
            )
        return f"{len(rows):,} rows, the same as ours"

    return check_rows


def beside(node: Node, directory: Path, options: argparse.Namespace) -> None:
    """Run the same queries in DuckDB."""
    if not installed():
        print("DuckDB: not installed", flush=True)
        return
    duck = Duck(node, directory, threads=options.duckdb_threads)
    print(duck.version, flush=True)
    for name, (path, body) in requests(options.records).items():
        if name in options.only.split(",") and name in ("query", "percentiles", "join"):
            answer = json.loads(node.call("POST", path, json.dumps(body).encode())[0])
            duck.measure(name, options.rounds, same_as(name, answer))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="query,merge,percentiles,join,outer")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--duckdb-threads", type=int, help="as many as there are CPUs unless given")
    parser.add_argument("--probe", type=int, metavar="PORT", help=argparse.SUPPRESS)
    parser.add_argument("--seconds", type=float, default=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.probe:
        probe(options.probe, options.seconds)
        return
    print(interpreter_line(), flush=True)
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        load(node, "clicks", options.records, partitions=1, users=USERS)
        load(node, "spread", options.records, partitions=8, users=USERS)
        load(node, "users", options.records // 10, partitions=1, users=USERS)
        quiet(node)
        for name, (path, body) in requests(options.records).items():
            if name in options.only.split(","):
                measure(node, name, path, json.dumps(body).encode(), options.rounds, options.records)
        beside(node, directory, options)


if __name__ == "__main__":
    main()
