"""Compares a SQL pipeline that has a backlog with a program that copies the same topic with the client.

Both keep keys and timestamps, and the pipeline's statement keeps every record. The CPU time includes the node's. Each figure is
the minimum over the rounds.
"""

from __future__ import annotations

import argparse
import time
from itertools import islice
from pathlib import Path

from ayder.client import Client, Message
from tests.bench.node import Node, fresh_directory, interpreter_line

_BATCH = 5000
_PARTITIONS = 4


def _copy(client: Client, into: str) -> None:
    records = client.topic("bids").read()
    while batch := list(islice(records, _BATCH)):
        client.topic(into).send_batch([Message(record.value, record.key, timestamp_ms=record.timestamp_ms) for record in batch])


def _pipeline(client: Client, into: str) -> None:
    client.sql_into(
        "select auction, bidder, price * 0.908 as price from bids where price >= 0", into=into, group=into, follow=False
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=500_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line())
    with fresh_directory(options.data_root) as directory, Node(directory) as node, Client(node.url, token="dev") as client:
        client.topic("bids").create(_PARTITIONS)
        client.sql("select 1")  # imports DuckDB
        for start in range(0, options.records, _BATCH):
            numbers = range(start, min(options.records, start + _BATCH))
            client.topic("bids").send_batch(
                [Message(b'{"auction":%d,"bidder":%d,"price":%d}' % (n % 997, n % 5003, n), str(n % 997)) for n in numbers]
            )

        def measure(run, name: str) -> tuple[float, float]:
            client.topic(name).create(_PARTITIONS)
            began, cpu_before = time.perf_counter(), time.process_time() + node.cpu_s()
            run(client, name)
            seconds = time.perf_counter() - began, time.process_time() + node.cpu_s() - cpu_before
            assert sum(partition["high_watermark"] for partition in client.topic(name).info()["partitions"]) == options.records
            return seconds

        rounds = [(measure(_copy, f"copy{n}"), measure(_pipeline, f"pipeline{n}")) for n in range(options.rounds)]
    (copy_s, copy_cpu), (wall_s, cpu) = (map(min, zip(*times, strict=True)) for times in zip(*rounds, strict=True))
    print(f"copy with the client: {options.records / copy_s:,.0f} records/s, {copy_cpu:.2f} CPU s")
    print(f"SQL pipeline: {options.records / wall_s:,.0f} records/s, {cpu:.2f} CPU s")
    print(
        f"rate of the pipeline against the copy: {copy_s / wall_s:.2f} ({copy_cpu / cpu:.2f} in CPU time); target: at least 0.5"
    )


if __name__ == "__main__":
    main()
