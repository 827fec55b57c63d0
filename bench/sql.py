"""Compares ``ayder sql`` with DuckDB on the same records in an NDJSON file.

Both run as new processes that sum by group and write CSV. The CPU time of ``ayder sql`` includes the node's.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from pathlib import Path

from bench.node import Node

_QUERY = "select user, sum(amount) from {} group by 1"
_DUCKDB = "import duckdb, sys; duckdb.sql(sys.argv[1]).write_csv(sys.argv[2])"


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
