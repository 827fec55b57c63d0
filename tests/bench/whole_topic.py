"""An aggregate over a whole topic, against DuckDB: ``python -m tests.bench.whole_topic [--records 2000000] [--groups 200000]``.

One request sums a field by group and returns the top ten groups. DuckDB runs the same query on the same records in an NDJSON
file, and must give the same result. The topic is measured at a tenth of its size and then at full size.

Prints the CPU time of both, the node's memory while it scans, and the slowest response to a ``/health`` probe that a separate
process sends every 5 ms. The probe's figure is invalid on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import duckdb

from ayder.client import Client
from tests.bench.node import Node, fresh_directory, interpreter_line

PARTITIONS = 8
BATCH = 5000
QUERY = "select user, sum(amount) as total from {} group by user order by total desc, user limit 10"


def load(node: Node, file: Path, first: int, last: int, groups: int) -> None:
    """Append the same records to the topic and to the file."""
    chance = random.Random(first)
    with file.open("ab") as out:
        for start in range(first, last, BATCH):
            body = b"".join(
                b'{"user":"user-%d","amount":%d,"seq":%d,"kind":"click"}\n'
                % (chance.randrange(groups), chance.randrange(1000), at)
                for at in range(start, min(start + BATCH, last))
            )
            out.write(body)
            node.call("POST", f"/broker/topics/orders/produce-ndjson?partition={start // BATCH % PARTITIONS}", body)


def in_duckdb(file: Path) -> tuple[float, list[Any]]:
    """Return DuckDB's CPU time in seconds, and its rows."""
    with duckdb.connect() as connection:
        began = time.process_time()
        rows = connection.execute(QUERY.format(f"read_ndjson('{file}')")).fetchall()
        return time.process_time() - began, rows


def in_ayder(node: Node) -> tuple[float, float, list[Any]]:
    """Return the node's CPU time in seconds, its highest resident memory in megabytes, and its rows."""
    with Client(node.url, token="dev") as client, ThreadPoolExecutor(1) as pool:
        began, memory_mb = node.cpu_s(), 0.0
        running = pool.submit(client.query, QUERY.format("orders"))
        while wait([running], timeout=0.02).not_done:
            memory_mb = max(memory_mb, node.rss_mb())
        rows = [(one["group"]["user"], one["total"]) for one in running.result()["aggregates"]]
        return node.cpu_s() - began, memory_mb, rows


def longest_wait_ms(node: Node, seconds: float) -> float:
    """Run the query while probing the node, and return the slowest probe."""
    command = [sys.executable, "-m", "tests.bench.streams", "--probe", str(node.port), "--seconds", str(seconds + 1)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as probe:
        time.sleep(0.5)
        in_ayder(node)
        return float(max(json.loads(probe.communicate(timeout=seconds + 60)[0])))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=2_000_000)
    parser.add_argument("--groups", type=int, default=200_000)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(f"{interpreter_line()}; DuckDB {duckdb.__version__}", flush=True)
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        node.create_topic("orders", PARTITIONS)
        file, loaded = directory / "orders.ndjson", 0
        for records in (options.records // 10, options.records):
            load(node, file, loaded, records, options.groups)
            loaded = records
            theirs_s, expected = in_duckdb(file)
            before_mb = node.rss_mb()
            ours_s, memory_mb, rows = in_ayder(node)
            assert rows == expected, (rows, expected)
            print(
                f"{records:,} records: CPU {ours_s:.2f} s, {ours_s / theirs_s:.1f} times DuckDB's {theirs_s:.2f} s; "
                f"memory {before_mb:.0f} MB before, {memory_mb:.0f} MB at most",
                flush=True,
            )
        print(f"longest wait of another request: {longest_wait_ms(node, ours_s):.1f} ms", flush=True)


if __name__ == "__main__":
    main()
