"""CPU time against the previous release: ``python -m tests.bench.previous_release [--only webhooks,join] [--rounds 5]``.

The two versions take turns, in an order that alternates, and the result is the median of the ratios within each round. These
ratios are usable even on a busy machine, although work that is batched gets cheaper there, because its batches grow.

* webhooks: the node's CPU time per record of a backlog that is delivered to nginx.
* bursts: the async client's CPU time per send, in bursts of 100.
* client: the blocking client's instructions per send and per batched record, counted by Valgrind.
* join: the node's CPU time for a join of Avro with Protobuf.
* start: the CPU time of a node until it listens.
* requests: the node's CPU time for produce requests and reads.
* queues: the node's CPU time for each request of workers, on a queue without limits, priorities or a filter.
* raft: the CPU time of three nodes for a request that has a Raft round to itself.
"""

from __future__ import annotations

import argparse
import itertools
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench import commits, webhooks, whole_topics, wrk
from tests.bench.cluster import cluster
from tests.bench.node import PREVIOUS_RELEASE, REPOSITORY, Node, checkout, fresh_directory, interpreter_line, running
from tests.bench.records import Loader
from tests.bench.requirements import require

Measurements = dict[str, Callable[[], float]]
"""Functions that each run one round of a workload and return its cost, by name."""
Benchmark = Callable[[Path], AbstractContextManager[Measurements]]
"""Prepares measurements in an empty directory."""


@contextmanager
def outbound_webhooks(directory: Path) -> Iterator[Measurements]:
    with webhooks.backlog(directory, 50_000) as deliver:
        yield {f"webhook at concurrency {n}, µs": lambda n=n: deliver(n, 1).cpu_us for n in (8, 64)}


@contextmanager
def client_process(directory: Path, *wrapper: str) -> Iterator[tuple[int, Callable[[str, int], float]]]:
    """Yield the id of a client's process, and a function that runs a workload in it and returns the microseconds per record."""
    with Node(directory) as node:
        command = [*wrapper, sys.executable, "-m", "tests.bench.client_loads", node.url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

            def run(name: str, count: int) -> float:
                print(name, count, file=process.stdin, flush=True)
                return float(process.stdout.readline()) / count * 1e6

            yield process.pid, run


@contextmanager
def bursts(directory: Path) -> Iterator[Measurements]:
    with client_process(directory) as (_, run):
        run("bursts", 200)
        yield {"async send in bursts of 100, µs": partial(run, "bursts", 1000)}


@contextmanager
def client(directory: Path) -> Iterator[Measurements]:
    require("valgrind", "callgrind_control")
    options = ("-q", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={directory}/callgrind.out")
    with client_process(directory, "valgrind", *options) as (pid, run):

        def control(option: str) -> None:
            subprocess.run(["callgrind_control", option, str(pid)], capture_output=True, check=True)

        def instructions(name: str, count: int) -> float:
            control("--zero")
            run(name, count)
            control("--dump")
            dump = max(directory.glob("callgrind.out.*"), key=lambda path: int(path.suffix[1:]))
            return int(re.findall(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[0]) / count

        run("send", 100)
        run("batched", 1000)
        control("--instr=on")
        yield {
            "blocking send, instructions": partial(instructions, "send", 100),
            "batched record, instructions": partial(instructions, "batched", 2000),
        }


@contextmanager
def join(directory: Path) -> Iterator[Measurements]:
    records, encodings = 100_000, ("avro", "proto")
    with Node(directory) as node:
        whole_topics.load_join(node, directory, records, encodings)
        measure = partial(whole_topics.measure_join, node, directory, encodings)
        measure()  # imports the codecs
        yield {"join of Avro with Protobuf, µs": lambda: measure().cpu_s / records * 1e6}


@contextmanager
def start(directory: Path) -> Iterator[Measurements]:
    def cpu_ms() -> float:
        with fresh_directory(directory) as empty, ExitStack() as stack:
            node = Node(empty)
            node.spawn()
            stack.callback(node.kill)
            while time.perf_counter() < node.started_at + 60:
                with socket.socket() as probe:
                    if not probe.connect_ex(("127.0.0.1", node.port)):
                        return 1000 * node.cpu_s()
                time.sleep(0.005)
            raise RuntimeError(f"the node does not listen: {node.log}")

    yield {"start until listening, ms": cpu_ms}


def cpu_us(nodes: list[Node], load: Callable[[], wrk.Seen]) -> float:
    """Return the nodes' CPU time per request."""
    before = sum(node.cpu_s() for node in nodes)
    seen = load().checked()
    return (sum(node.cpu_s() for node in nodes) - before) / seen.requests * 1e6


@contextmanager
def requests(directory: Path) -> Iterator[Measurements]:
    with Node(directory) as node:
        node.create_topic("bench", 1)
        node.create_topic("pages", 1)
        node.call("POST", "/broker/topics/pages/produce-ndjson", f"{wrk.LINE}\n".encode() * 1000)
        app = partial(wrk.produce_app, node.url, connections=64, seconds=1)
        loads = {
            "page of 100, µs": partial(commits.page, node.url, 1),
            "app request, µs": app,
            "idempotent app request, µs": partial(app, is_idempotent=True),
            "batch of 100, µs": partial(wrk.ndjson, node.url, lines=100, connections=8, seconds=1),
        }
        yield {name: partial(cpu_us, [node], load) for name, load in loads.items()}


@contextmanager
def queues(directory: Path) -> Iterator[Measurements]:
    groups = itertools.count()
    with Node(directory) as node:
        node.create_topic("jobs", 8)
        Loader(node.port, "jobs", range(8), lines=1000, connections=8).load(1_000_000)  # more than a second's worth

        def work(**options: Any) -> wrk.Seen:
            return wrk.queue(node.url, f"/broker/queue/jobs/g{next(groups)}", seconds=1, **options)

        loads = {
            "receive or ack of 1, µs": partial(work, limit=1, connections=64),
            "receive with ack of 1, µs": partial(work, limit=1, connections=64, together=True),
            "receive or ack of 100, µs": partial(work, limit=100, connections=16),
        }
        yield {name: partial(cpu_us, [node], load) for name, load in loads.items()}


@contextmanager
def raft(directory: Path) -> Iterator[Measurements]:
    with cluster(directory) as nodes:

        def load() -> wrk.Seen:
            return wrk.produce_app(nodes.nodes[nodes.leader()].url, connections=1, seconds=1)

        yield {"Raft round, µs": partial(cpu_us, list(nodes.nodes.values()), load)}


BENCHMARKS: dict[str, Benchmark] = {
    "webhooks": outbound_webhooks,
    "bursts": bursts,
    "client": client,
    "join": join,
    "start": start,
    "requests": requests,
    "queues": queues,
    "raft": raft,
}


def compare(benchmark: Benchmark, root: Path, earlier: Path, rounds: int) -> None:
    with ExitStack() as stack:
        prepared = {}
        for source in (earlier, REPOSITORY):
            with running(source):
                prepared[source] = stack.enter_context(benchmark(stack.enter_context(fresh_directory(root))))
        for name in prepared[earlier]:
            costs: dict[Path, list[float]] = {source: [] for source in prepared}
            for number in range(rounds):
                for source in list(prepared)[:: 1 if number % 2 else -1]:
                    with running(source):
                        costs[source].append(prepared[source][name]())
            ratios = [now / before for before, now in zip(*costs.values(), strict=True)]
            before, now = map(median, costs.values())
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{name:34} {now:9,.1f} against {before:9,.1f}: {median(ratios):.2f} x ({spread})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default=PREVIOUS_RELEASE)
    parser.add_argument("--only", default=",".join(BENCHMARKS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    root = options.data_root.resolve()
    print(interpreter_line(), flush=True)
    with checkout(root, options.commit) as earlier:
        subprocess.run([sys.executable, "-m", "compileall", "-q", earlier / "ayder", REPOSITORY / "ayder"], check=True)
        for name in options.only.split(","):
            compare(BENCHMARKS[name], root, earlier, options.rounds)


if __name__ == "__main__":
    main()
