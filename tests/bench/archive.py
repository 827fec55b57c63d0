"""The cost of an archive: ``python -m tests.bench.archive [--records 8000000] [--rounds 5]``.

Compares produce throughput (one record per request, 64 connections) with and without an archive, in alternating rounds. Then
times a full restore, and the erasure of one key from the node and from the archive. The records have 64 bytes and are spread
over 4 partitions, with another eighth that have keys. The archive is a directory on the same disk.

On a busy machine only the CPU times are meaningful.
"""

from __future__ import annotations

import argparse
import json
import resource
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.bench import wrk
from tests.bench.node import Node, fresh_directory, interpreter_line
from tests.bench.records import line
from tests.bench.restart import PARTITIONS, fill


@contextmanager
def measured(what: str) -> Iterator[None]:
    """Print the block's duration and the CPU time of the child processes that exited during it."""
    began, before = time.perf_counter(), resource.getrusage(resource.RUSAGE_CHILDREN)
    yield
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    processor = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    print(f"{what}: {time.perf_counter() - began:.1f} s, CPU {processor:.1f} s", flush=True)


def beside_producers(root: Path, rounds: int) -> None:
    rates: dict[str, list[float]] = {"without an archive": [], "with one": []}
    with fresh_directory(root) as one, fresh_directory(root) as other, Node(one) as plain:
        settings = {"archive__url": f"file://{other}/archive", "archive__interval_ms": 1000}
        (other / "archive").mkdir()
        with Node(other, **settings) as copied:
            nodes = dict(zip(rates, (plain, copied), strict=True))
            for node in nodes.values():
                node.create_topic("bench", 1)
                wrk.produce(node.url, connections=64, seconds=1)
            for number in range(rounds):
                for name in list(rates)[:: 1 if number % 2 else -1]:
                    rates[name].append(wrk.produce(nodes[name].url, connections=64, seconds=3).records_per_s)
                    archived(copied)
    ratios = [with_one / without for without, with_one in zip(*rates.values(), strict=True)]
    for name, found in rates.items():
        print(f"one record per request {name}: {statistics.median(found):,.0f}/s")
    print(f"  ratio {statistics.median(ratios):.2f}", flush=True)


def archived(node: Node) -> None:
    """Wait until the archive has caught up."""
    lags = (b"\nayder_archive_lag_entries 0", b"\nayder_archive_lag_seconds 0")
    time.sleep(2.0)
    while not all(lag in node.call("GET", "/metrics")[0] for lag in lags):
        time.sleep(0.2)


def fill_keyed(node: Node, records: int) -> None:
    """Records of 64 bytes with 10 000 different keys."""
    node.create_topic("keyed", PARTITIONS)
    kind = {"Content-Type": "application/vnd.ayder.records+ndjson"}
    for first in range(0, records, 1000):
        lines = [
            b'{"key":"customer-%d","value":%b}' % (n % 10_000, json.dumps(line(n).decode()).encode())
            for n in range(first, first + 1000)
        ]
        node.call(
            "POST", f"/broker/topics/keyed/produce-ndjson?partition={first // 1000 % PARTITIONS}", b"\n".join(lines), **kind
        )


def erase(node: Node) -> None:
    """Erase one key, and wait until the nodes and the archive have finished."""
    began, before = time.perf_counter(), node.cpu_s()
    body, _ = node.call("POST", "/broker/erase", b'{"keys":["customer-4711"],"topics":"*"}')
    number = json.loads(body)["id"]
    for what in ("done", "archive_done"):
        while not json.loads(node.call("GET", f"/broker/erase/{number}")[0])[what]:
            time.sleep(0.2)
        seconds, processor = time.perf_counter() - began, node.cpu_s() - before
        print(f"erased, {what}: after {seconds:.1f} s, CPU {processor:.1f} s, peak {node.peak_rss_mb():.0f} MB", flush=True)


def restore(archive: Path, directory: Path) -> None:
    command = [sys.executable, "-m", "ayder", "restore", f"file://{archive}", "--data", str(directory), "--new-cluster"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    shutil.rmtree(directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=8_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    beside_producers(options.data_root.resolve(), options.rounds)
    with fresh_directory(options.data_root.resolve()) as directory:
        archive = directory / "archive"
        archive.mkdir()
        with Node(directory, archive__url=f"file://{archive}", archive__interval_ms=1000) as node:
            fill(node, options.records)
            fill_keyed(node, options.records // 8)
            archived(node)
            size = sum(path.stat().st_size for path in archive.rglob("*") if path.is_file())
            print(f"  log {node.disk_mb():,.0f} MB, archive {size / 1e6:,.0f} MB", flush=True)
            with measured("restore of all"):
                restore(archive, directory / "restored")
            print(f"  memory {node.rss_mb():.0f} MB, peak {node.peak_rss_mb():.0f} MB", flush=True)
            erase(node)


if __name__ == "__main__":
    main()
