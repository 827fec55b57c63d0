"""Compares ``ayder sql`` with DuckDB on the same records in an NDJSON file, and reports the node's memory as the topic grows.

Both run as new processes that sum by group and write CSV. The CPU time of ``ayder sql`` includes the node's. Each figure is the
minimum over the rounds. The node is restarted before each size is measured, so that its peak memory reflects only reading.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

from tests.bench.node import AUTH, Node, fresh_directory, interpreter_line

_BATCH = 10_000
_PARTITIONS = 4
_QUERY = "select user, sum(amount) from {} group by 1"
_DUCKDB = "import duckdb, sys; duckdb.sql(sys.argv[1]).write_csv(sys.argv[2])"


def _grow(node: Node, file: Path, first: int, last: int, groups: int) -> None:
    """Append the same records to the topic and the file."""
    with file.open("ab") as out:
        for start in range(first, last, _BATCH):
            lines = b"".join(
                b'{"user":"u%d","amount":%d,"city":"c%d","seq":%d}\n' % (n * 7919 % groups, n % 977, n % 50, n)
                for n in range(start, min(last, start + _BATCH))
            )
            out.write(lines)
            node.call("POST", f"/broker/topics/orders/produce-ndjson?partition={start // _BATCH % _PARTITIONS}", lines)


def _timed(node: Node, arguments: list[str], output: Path) -> tuple[float, float]:
    """Run Python, and return the elapsed seconds and the CPU seconds that it and the node used."""

    def cpu_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime + node.cpu_s()

    began, cpu_before = time.perf_counter(), cpu_s()
    with output.open("wb") as out:
        subprocess.run([sys.executable, *arguments], stdout=out, check=True, env=os.environ | {"AYDER_TOKEN": "dev"})
    return time.perf_counter() - began, cpu_s() - cpu_before


def compare(node: Node, file: Path) -> tuple[tuple[float, float], tuple[float, float]]:
    """Return the elapsed and CPU seconds of ``ayder sql``, and those of DuckDB."""
    ours_csv, theirs_csv = file.with_name("ayder.csv"), file.with_name("duckdb.csv")
    ours = _timed(node, ["-m", "ayder", "sql", _QUERY.format("orders"), "-o", "csv", "-s", node.url], ours_csv)
    theirs = _timed(node, ["-c", _DUCKDB, _QUERY.format(f"'{file}'"), str(theirs_csv)], Path(os.devnull))
    assert sorted(ours_csv.read_bytes().splitlines()) == sorted(theirs_csv.read_bytes().splitlines()), "the results differ"
    return ours, theirs


def _measure(node: Node, file: Path, records: int, rounds: int) -> None:
    ours, theirs = zip(*(compare(node, file) for _ in range(rounds)), strict=True)
    (wall, cpu), (their_wall, their_cpu) = (map(min, zip(*times, strict=True)) for times in (ours, theirs))
    print(
        f"{records:,} records: ayder sql {wall:.2f} s ({cpu:.2f} CPU s), DuckDB {their_wall:.2f} s ({their_cpu:.2f} CPU s); "
        f"ratio {wall / their_wall:.2f} (CPU {cpu / their_cpu:.2f}); node peak {node.peak_rss_mb():.0f} MB"
    )
    cpu_before = node.cpu_s()
    with urllib.request.urlopen(urllib.request.Request(f"{node.url}/broker/topics/orders/export", headers=AUTH)) as response:
        assert sum(map(len, iter(lambda: response.read(1 << 20), b""))) == file.stat().st_size
    print(f"  export: {node.cpu_s() - cpu_before:.2f} CPU s; node peak {node.peak_rss_mb():.0f} MB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", default="1000000,10000000", help="topic sizes, in increasing order")
    parser.add_argument("--groups", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line())
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        node.create_topic("orders", _PARTITIONS)
        file, stored = directory / "orders.ndjson", 0
        for records in map(int, options.records.split(",")):
            _grow(node, file, stored, records, options.groups)
            stored = records
            node.kill()
            node.start()
            _measure(node, file, records, options.rounds)


if __name__ == "__main__":
    main()
