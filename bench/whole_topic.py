"""An aggregate over a whole topic, which sums a field by group and returns the top ten groups, in ayder and in DuckDB."""

from __future__ import annotations

import random
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import duckdb

from ayder.client import Client
from bench.node import Node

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
