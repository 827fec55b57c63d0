"""Runs the queries of ``streams.py`` in DuckDB, over the same records, if ``duckdb`` is installed.

Each query is timed in two ways:

* pages: downloading the records as NDJSON (10,000 per page, on one connection) into a file, plus the query over that file;
* file: only the query, including parsing the file and converting the result. Each round uses a new in-memory database.

Importing DuckDB and connecting are not timed. DuckDB uses every CPU unless ``--duckdb-threads`` is given; ayder uses one.
"""

from __future__ import annotations

import importlib.util
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.bench.node import Node

__all__ = ["Duck", "installed"]

_SHAPE = '{"user":"VARCHAR","amount":"BIGINT","seq":"BIGINT"}'
_COLUMNS = "{'offset': 'BIGINT', timestamp_ms: 'BIGINT', value: 'VARCHAR'}"
_PAGE = 10_000
_GROUPS = """
    SELECT v.user, timestamp_ms // 1000 AS second, count(*), sum(v.amount), min(v.amount), max(v.amount)
    FROM {clicks} WHERE v.amount >= 10 GROUP BY ALL ORDER BY ALL
"""
_RANKS = """
    SELECT count(*), quantile_disc(v.amount, [0.5, 0.95, 0.99]), count(DISTINCT v.seq) FROM {clicks}
"""
_JOIN = """
    SELECT l.v.seq, l.v.amount, r.v.user FROM {clicks} AS l JOIN {users} AS r ON l.v.seq = r.v.seq
    WHERE abs(l.timestamp_ms - r.timestamp_ms) <= 3600000
"""
_QUESTIONS = {"query": (_GROUPS, ("clicks",)), "percentiles": (_RANKS, ("clicks",)), "join": (_JOIN, ("clicks", "users"))}


def installed() -> bool:
    """Return whether DuckDB is installed."""
    return importlib.util.find_spec("duckdb") is not None


class Duck:
    """Queries one node's topics with DuckDB, using ``directory`` for the downloaded files."""

    def __init__(self, node: Node, directory: Path, *, threads: int | None) -> None:
        self._node = node
        self._directory = directory
        self._threads = threads
        self._duckdb: Any = importlib.import_module("duckdb")

    @property
    def version(self) -> str:
        """Describe DuckDB's version and thread count."""
        return f"DuckDB {self._duckdb.__version__}, {self._threads or 'all'} threads"

    def measure(self, name: str, rounds: int, expected: Callable[[list[Any]], str]) -> None:
        """Time one query and print the result. ``expected`` checks and summarises its rows."""
        if name not in _QUESTIONS:
            return
        text, topics = _QUESTIONS[name]
        pages, alone, said = list[float](), list[float](), ""
        for _ in range(rounds):
            began = time.perf_counter()
            files = {topic: self._fetched(topic) for topic in topics}
            fetched = time.perf_counter() - began
            taken, answer = self._asked(text, files)
            said = expected(answer)
            pages.append(fetched + taken)
            alone.append(taken)
        print(f"{name}, DuckDB: pages {_three(pages)}, file {_three(alone)} ({said})", flush=True)

    def _fetched(self, topic: str) -> Path:
        """Download a single-partition topic, one record per line."""
        path = self._directory / f"{topic}.ndjson"
        offset = 0
        with path.open("wb") as out:
            while True:
                target = f"/broker/topics/{topic}/0/records?offset={offset}&limit={_PAGE}&max_bytes={8 << 20}"
                body, headers = self._node.call("GET", target, Accept="application/x-ndjson")
                if headers["ayder-count"] == "0":
                    return path
                out.write(body)
                offset = int(headers["ayder-next-offset"])

    def _asked(self, text: str, files: dict[str, Path]) -> tuple[float, list[Any]]:
        """Return the query's duration in seconds, and its rows."""
        with self._duckdb.connect(config={} if self._threads is None else {"threads": self._threads}) as connection:
            began = time.perf_counter()
            rows = connection.execute(text.format_map({topic: _source(path) for topic, path in files.items()})).fetchall()
            return time.perf_counter() - began, rows


def _source(path: Path) -> str:
    lines = f"read_json('{path}', format = 'newline_delimited', columns = {_COLUMNS})"
    return f"(SELECT timestamp_ms, from_json(value, '{_SHAPE}') AS v FROM {lines})"


def _three(seconds: list[float]) -> str:
    return f"{min(seconds):.2f} / {statistics.median(seconds):.2f} / {max(seconds):.2f} s"
