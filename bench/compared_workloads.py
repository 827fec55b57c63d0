"""The table of workloads that ``compare.py`` runs. To add one, write a context manager that yields its loads, and list it."""

from __future__ import annotations

import itertools
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from bench import (
    calls,
    delivery_latency,
    instructions,
    jobs,
    kv,
    large_state,
    modes,
    packing_cost,
    produce,
    queries,
    saturation,
    three_nodes,
    webhooks,
    wrk,
)
from bench.cluster import cluster
from bench.node import Node, fresh_directory, running_source
from bench.real_clients import Release
from bench.records import Loader

Figures = dict[str, float]
"""The results of one round, by their units."""
Loads = dict[str, Callable[[], Figures]]
"""Functions that each run one round, by name."""


class Workload(NamedTuple):
    prepare: Callable[[Path], AbstractContextManager[Loads]]
    """Starts what the loads need in an empty directory."""
    rounds: int = 3
    baseline: str = ""
    """The load of the earlier commit that all loads are divided by. By default each is divided by its own counterpart."""


def _cost(nodes: Sequence[Node], load: Callable[[], wrk.Seen]) -> Figures:
    before = sum(node.cpu_s() for node in nodes)
    seen = load().checked()
    cpu_s = sum(node.cpu_s() for node in nodes) - before
    return {"records/s": seen.records_per_s, "µs a request": 1e6 * cpu_s / seen.requests}


def _memory(node: Node) -> Figures:
    return {"MB": node.peak_rss_mb()}


@contextmanager
def workers(directory: Path) -> Iterator[Loads]:
    """Queue.run draining a backlog, with the client and the node of the same version."""
    modes = {
        "threads, concurrency 64": jobs.Options(64),
        "threads, concurrency 8": jobs.Options(8),
        "threads, concurrency 1": jobs.Options(1),
        "AsyncClient, concurrency 64": jobs.Options(64, "async"),
        "processes, concurrency 8": jobs.Options(8, "processes"),
    }
    with Node(directory) as node, ExitStack() as stack:
        started = {name: stack.enter_context(jobs.queue_run(node, options)) for name, options in modes.items()}
        yield {name: lambda worker=worker: {"jobs/s": worker.drain(0.6)} for name, worker in started.items()}


@contextmanager
def tasks(directory: Path) -> Iterator[Loads]:
    """Tasks draining a backlog, eight at once, with the worker and the node of the same version."""
    modes = {
        "processes": jobs.Options(8, "processes"),
        "processes, with results": jobs.Options(8, "processes", keeps_results=True),
        "threads": jobs.Options(8),
    }
    with Node(directory) as node, ExitStack() as stack:
        started = {name: stack.enter_context(jobs.tasks(node, options)) for name, options in modes.items()}
        yield {name: lambda worker=worker: {"jobs/s": worker.drain(0.3)} for name, worker in started.items()}


@contextmanager
def workflows(directory: Path) -> Iterator[Loads]:
    """The time until the sender has the result of a task or a workflow."""
    options = jobs.Options(8, "processes", keeps_results=True)
    with Node(directory) as node, jobs.tasks(node, options, has_workflows=True) as worker:
        worker.run_workflow("chord", 16)  # the sender connects
        yield {
            "enqueue().get()": lambda: {"ms": 1000 * worker.run_workflow("calls", 20) / 20},
            "a chain of ten steps of 100 ms": lambda: {"s": worker.run_workflow("slow_chain", 10)},
            "a chord of 300": lambda: {"s": worker.run_workflow("chord", 300)},
        }


@contextmanager
def delivery(directory: Path) -> Iterator[Loads]:
    """The time from sending a record until a waiting consumer has it, on three nodes."""
    values = (b"%064d" % number for number in itertools.count())

    def measure(trial: Callable[[bytes], float]) -> Figures:
        return {"ms at p50": 1000 * median(trial(next(values)) for _ in range(20))}

    with cluster(directory) as nodes, delivery_latency.ayder_trials(nodes.nodes[nodes.leader()]) as trials:
        yield {name: partial(measure, trial) for name, trial in trials.items()}


@contextmanager
def packing(directory: Path) -> Iterator[Loads]:
    """The CPU time to pack a record of the production case, outside a node."""
    with three_nodes.ayder_cluster(directory, is_production=True) as (nodes, load):
        name = nodes.leader()
        leader = nodes.nodes[name]
        # With few records, the fixed cost of each partition would count for more than it does in a real segment.
        while (records := sum(produce.record_counts(leader))) < 60_000:
            load(64, 5)
        leader.call("POST", "/admin/snapshot")  # this seals the segment
        for node in nodes.nodes.values():
            node.kill()
        pack = partial(packing_cost.seconds_to_pack, leader.data / "log", name, running_source())
        yield {"packing": lambda: {"µs a record": 1e6 * pack() / records}}


@contextmanager
def sizing(directory: Path) -> Iterator[Loads]:
    """Memory, start time and stalls with each kind of large state. This takes about ten minutes."""

    def measure(label: str) -> Figures:
        size = large_state.measure(directory, *large_state.STATES[label])
        stall_s = max(size.turn_s, size.collection_s)
        return {"MB": size.running_mb, "MB to start": size.start_mb, "s to start": size.start_s, "s of a stall": stall_s}

    yield {label: partial(measure, label) for label in large_state.STATES}


@contextmanager
def large_operations(directory: Path) -> Iterator[Loads]:
    """A scrape, reading one key, and the expiry of KV keys, with large state."""

    def measure(operation: Callable[[Path, int], tuple[float, float]], count: int) -> Figures:
        seconds, _ = operation(directory, count)
        return {"s": seconds}

    yield {operation.__name__: partial(measure, operation, count) for operation, count in large_state.OPERATIONS.items()}


@contextmanager
def production(directory: Path) -> Iterator[Loads]:
    """The client's request to 20 topics on three nodes with TLS, on 64 connections."""
    with three_nodes.ayder_cluster(directory, is_production=True) as (nodes, load):

        def measure() -> Figures:
            result = load(64, 1)
            return {"requests/s": result.requests_per_s, "leader's µs": result.server_us, "ms at p99": result.p99_ms}

        yield {"client's request": measure, "leader's peak memory": lambda: _memory(nodes.nodes[nodes.leader()])}


@contextmanager
def produce_instructions(directory: Path) -> Iterator[Loads]:
    """The node's instructions for a produce request, alone or as one of 64 that arrive together."""
    cases = {
        "default": (modes.DEFAULT, 64),
        "default, alone": (modes.DEFAULT, 1),
        "keys, 20 topics": (modes.Mode("", query="key=USER", topics=20), 64),
        "client's request, 20 topics": (modes.Mode("", query="key=USER", headers=modes.IDEMPOTENCY_KEY, topics=20), 64),
        "client's request, alone": (modes.Mode("", query="partition=0&key=USER", headers=modes.IDEMPOTENCY_KEY), 1),
        "rocket": (modes.ROCKET, 64),
        "rocket, alone": (modes.ROCKET, 1),
    }
    with instructions.produce_counter(directory, list(cases.values())) as per_request:
        yield {name: lambda case=case: {"instructions": per_request(*case)} for name, case in cases.items()}


@contextmanager
def one_producer(directory: Path) -> Iterator[Loads]:
    """The latency of a single connection to one node, which gains nothing from coalescing."""
    kinds = {"default": modes.DEFAULT, "rocket": modes.ROCKET, "ack=leader": modes.Mode("", query="ack=leader")}
    generator = saturation.Generator(directory)
    with Node(directory) as node:

        def measure(requests: list[bytes]) -> Figures:
            turn = generator.run(saturation.Load(node.port, requests, 1), 0.3, node.cpu_s)
            return {"ms at p50": turn.p50_ms, "µs": turn.server_us}

        yield {name: partial(measure, modes.prepare(node, mode)) for name, mode in kinds.items()}


@contextmanager
def job_instructions(directory: Path) -> Iterator[Loads]:
    """The node's instructions for a job, each against a plain job in the earlier commit."""
    features = ("plain", "header", "limit", "priority")
    with instructions.job_counter(directory, features) as per_job:
        yield {name: lambda name=name: {"instructions": per_job(name)} for name in features}


@contextmanager
def requests(directory: Path) -> Iterator[Loads]:
    """Reads, produce requests and KV requests on one node, and its memory after them."""
    with Node(directory) as node:
        node.create_topic("bench", 1)
        node.create_topic("pages", 1)
        node.call("POST", "/broker/topics/pages/produce-ndjson", f"{wrk.LINE}\n".encode() * 1000)
        keys = kv.targets(1000)
        # Pages come before the writes, which would evict their records from the cache.
        loads = {
            "pages of 100": partial(wrk.pages, node.url, seconds=1),
            '"app" requests': partial(wrk.produce_app, node.url, connections=64, seconds=1),
            "batches of 100": partial(wrk.ndjson, node.url, lines=100, connections=8, seconds=1),
            "KV put": partial(kv.put, node, keys, 1),
            "KV get": partial(kv.get, node, keys[:100], 1),
        }
        yield {name: partial(_cost, [node], load) for name, load in loads.items()} | {"peak memory": partial(_memory, node)}


@contextmanager
def queues(directory: Path) -> Iterator[Loads]:
    """Receives and acknowledgements from wrk, on a queue without limits, priorities or a filter."""
    groups = itertools.count()
    with Node(directory) as node:
        node.create_topic("jobs", 8)
        Loader(node.port, "jobs", range(8), lines=1000, connections=8).load(1_000_000)  # more than a second's worth

        def work(**options: Any) -> wrk.Seen:
            return wrk.queue(node.url, f"/broker/queue/jobs/g{next(groups)}", seconds=1, **options)

        loads = {
            "single records": partial(work, limit=1, connections=64),
            "batches of 100": partial(work, limit=100, connections=16),
        }
        yield {name: partial(_cost, [node], load) for name, load in loads.items()}


@contextmanager
def raft(directory: Path) -> Iterator[Loads]:
    """Typical requests to three nodes without TLS, with the CPU time of all three."""
    with cluster(directory) as nodes:

        def load(connections: int) -> wrk.Seen:
            return wrk.produce_app(nodes.nodes[nodes.leader()].url, connections=connections, seconds=1)

        members = list(nodes.nodes.values())
        loads = {"1 connection": partial(load, 1), "64 connections": partial(load, 64)}
        yield {name: partial(_cost, members, load) for name, load in loads.items()}


@contextmanager
def outbound_webhooks(directory: Path) -> Iterator[Loads]:
    """The node's CPU time for each record of a backlog that it delivers to nginx."""
    with webhooks.backlog(directory, 50_000) as deliver:
        yield {f"concurrency {n}": lambda n=n: {"µs a record": deliver(n, 1).cpu_us} for n in (8, 64)}


@contextmanager
def _client_process(directory: Path, *wrapper: str) -> Iterator[tuple[int, Callable[[str, int], float]]]:
    """Yield the id of a client's process, and a function that runs a load in it and returns the microseconds per record."""
    with Node(directory) as node:
        command = [*wrapper, sys.executable, "-m", "bench.client_loads", node.url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

            def run(name: str, count: int) -> float:
                print(name, count, file=process.stdin, flush=True)
                return float(process.stdout.readline()) / count * 1e6

            yield process.pid, run


@contextmanager
def bursts(directory: Path) -> Iterator[Loads]:
    """The async client's CPU time for a send, in bursts of 100."""
    with _client_process(directory) as (_, run):
        run("bursts", 200)
        yield {"send": lambda: {"µs a record": run("bursts", 1000)}}


@contextmanager
def client(directory: Path) -> Iterator[Loads]:
    """The blocking client's instructions for each record that it sends."""
    with _client_process(directory, *instructions.callgrind(directory)) as (pid, run):

        def measure(name: str, count: int) -> Figures:
            return {"instructions": instructions.count(pid, directory, partial(run, name, count)) / count}

        run("send", 100)
        run("batched", 1000)
        instructions.control(pid, "instrumentation on")
        yield {"send": partial(measure, "send", 100), "producer.send": partial(measure, "batched", 2000)}


@contextmanager
def join(directory: Path) -> Iterator[Loads]:
    """The node's CPU time for joins of JSON, Avro and Protobuf."""
    records = 100_000
    with Node(directory) as node:

        def measure(encodings: tuple[str, str]) -> Figures:
            seconds, _ = queries.measure_join(node, directory, encodings)
            return {"µs a record": seconds / records * 1e6}

        for encodings in queries.JOINS.values():
            queries.load_join(node, directory, records, encodings)
            measure(encodings)  # imports the codecs
        yield {label: partial(measure, encodings) for label, encodings in queries.JOINS.items()}


@contextmanager
def concurrent_calls(directory: Path) -> Iterator[Loads]:
    """Single calls from concurrent tasks to three nodes, with the clients and the nodes of the same version."""
    with cluster(directory) as nodes:
        release = Release(running_source(), nodes)

        def measure(case: calls.Case) -> Figures:
            unit, seconds = ("ms", 2) if case.jobs_per_s else ("calls/s", 0.7)
            return dict(zip((unit, "µs, client", "µs, leader"), calls.on_ayder(release, case, seconds), strict=True))

        yield {f"{case.label} ({case.tasks})": partial(measure, case) for case in (*calls.CASES, *calls.LIVE)}


@contextmanager
def start(directory: Path) -> Iterator[Loads]:
    """The CPU time and memory of a new node when it begins to listen."""

    def measure() -> Figures:
        with fresh_directory(directory) as empty, ExitStack() as stack:
            node = Node(empty)
            node.spawn()
            stack.callback(node.kill)
            while time.perf_counter() < node.started_at + 60:
                with socket.socket() as probe:
                    if not probe.connect_ex(("127.0.0.1", node.port)):
                        return {"ms of CPU": 1000 * node.cpu_s(), "MB": node.rss_mb()}
                time.sleep(0.005)
            raise RuntimeError(f"the node does not listen: {node.log}")

    yield {"start": measure}


@contextmanager
def pauses(directory: Path) -> Iterator[Loads]:
    """The slowest of about 5,000 idempotent requests a second, in a minute that includes a checkpoint on three nodes."""

    def measure() -> Figures:
        features = produce.WORKLOADS['"app" with an idempotency key'].features
        request = {"METHOD": "POST", "BODY_LINE": wrk.VALUE, "FEATURES": features, "DELAY_MS": 40}
        with cluster(directory) as nodes:
            url = nodes.nodes[nodes.leader()].url
            return {
                "ms": wrk.fire(url, ["/broker/topics/bench/produce"], connections=256, seconds=60, **request).checked().max_ms
            }

    yield {"slowest request": measure}


WORKLOADS = {
    "workers": Workload(workers),
    "calls": Workload(concurrent_calls, rounds=5),
    "tasks": Workload(tasks, rounds=9),
    "workflows": Workload(workflows),
    "delivery": Workload(delivery, rounds=9),
    "packing": Workload(packing, rounds=5),
    "production": Workload(production, rounds=5),
    "job-instructions": Workload(job_instructions, rounds=1, baseline="plain"),
    "produce-instructions": Workload(produce_instructions, rounds=1),
    "one-producer": Workload(one_producer, rounds=15),
    "requests": Workload(requests),
    "queues": Workload(queues),
    "raft": Workload(raft),
    "start": Workload(start),
    "webhooks": Workload(outbound_webhooks),
    "bursts": Workload(bursts, rounds=5),
    "client": Workload(client, rounds=1),
    "join": Workload(join),
    "pauses": Workload(pauses, rounds=1),
    "sizing": Workload(sizing, rounds=1),
    "large-operations": Workload(large_operations, rounds=1),
}
