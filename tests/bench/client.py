"""The Python client compared with redis-py: ``python -m tests.bench.client``. It needs ``pip install redis hiredis``.

One thread makes one call at a time, with 64-byte records, against a node and against Redis Streams with ``appendfsync always``.
Each workload alternates with its Redis counterpart. The output is the median rate, the median CPU time of the client per record,
and the median ratio of the rates within a round. The async workloads are compared with blocking redis-py, and the Redis worker
acknowledges each record with its own XACK.

The results are meaningless if the data directory is on a RAM disk. Other load distorts the rates more than the CPU times.
"""

from __future__ import annotations

import argparse
import importlib
import statistics
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import anyio

from ayder.client import AsyncClient, Client
from tests.bench import baselines
from tests.bench.node import Node, fresh_directory, interpreter_line
from tests.bench.requirements import require

VALUE = b"x" * 64
Workload = Callable[[int], object]


def send(client: Client, count: int) -> None:
    topic = client.topic("sent")
    for _ in range(count):
        topic.send(VALUE)


def send_batched(client: Client, count: int) -> None:
    with client.topic("sent").producer() as producer:
        for _ in range(count):
            producer.send(VALUE)


async def send_async(url: str, count: int) -> None:
    async with AsyncClient(url, token="dev") as client:
        topic = client.topic("sent")
        for _ in range(count):
            await topic.send(VALUE)


def jobs(client: Client, batch: int, _count: int) -> None:
    for job in client.queue("jobs", uuid.uuid4().hex).jobs(follow=False, batch=batch):
        with job:
            pass


def run_handler(client: Client, concurrency: int, _count: int) -> None:
    client.queue("jobs", uuid.uuid4().hex).run(lambda job: None, concurrency=concurrency, follow=False, signals=False)


def worker(client: Client, batch: int, _count: int) -> None:
    with client.queue("jobs", uuid.uuid4().hex).worker() as batching:
        for job in batching.jobs(follow=False, batch=batch):
            with job:
                pass


def xadd(redis: Any, stream: str, count: int) -> None:
    for _ in range(count):
        redis.xadd(stream, {"v": VALUE})


def xadd_pipelined(redis: Any, count: int) -> None:
    for first in range(0, count, 1000):
        pipeline = redis.pipeline(transaction=False)
        xadd(pipeline, "sent", min(1000, count - first))
        pipeline.execute()


def xreadgroup(redis: Any, batch: int, _count: int) -> None:
    group = uuid.uuid4().hex
    redis.xgroup_create("jobs", group, "0")
    while found := redis.xreadgroup(group, "worker", {"jobs": ">"}, count=batch):
        for entry, _ in found[0][1]:
            redis.xack("jobs", group, entry)


def measure(workload: Workload, count: int) -> tuple[float, float]:
    """Return the records per second, and the client's CPU time per record in microseconds."""
    started, cpu = time.perf_counter(), time.process_time()
    workload(count)
    return count / (time.perf_counter() - started), (time.process_time() - cpu) / count * 1e6


def compare(name: str, ours: Workload, theirs: Workload, count: int, rounds: int) -> None:
    results: dict[Workload, list[tuple[float, float]]] = {ours: [], theirs: []}
    for number in range(rounds):
        for workload in (ours, theirs)[:: 1 if number % 2 else -1]:
            results[workload].append(measure(workload, count))
    ratio = statistics.median(own[0] / other[0] for own, other in zip(*results.values(), strict=True))
    medians = [[statistics.median(column) for column in zip(*found, strict=True)] for found in results.values()]
    own, other = (f"{rate:>7,.0f}/s {cpu:4.0f} us" for rate, cpu in medians)
    print(f"{name:18} {own}   redis-py {other}   {ratio:.2f} x redis-py", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="", help="run only the workloads whose name contains this text")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    require("redis-server", "redis-benchmark", packages=("redis", "hiredis"))  # redis-py is slower without hiredis
    print(interpreter_line(), flush=True)
    with (
        fresh_directory(options.data_root) as directory,
        Node(directory) as node,
        baselines.redis(directory) as server,
        Client(node.url, token="dev") as client,
        importlib.import_module("redis").Redis("127.0.0.1", server.port, protocol=2) as redis,
    ):
        client.topic("jobs").send_batch([VALUE] * options.records, partition=0)
        xadd(redis, "jobs", options.records)
        workloads: dict[str, tuple[Workload, Workload]] = {"send": (partial(send, client), partial(xadd, redis, "sent"))}
        for backend in ("asyncio", "trio"):
            run = partial(anyio.run, send_async, node.url, backend=backend)
            workloads[f"send, {backend}"] = run, partial(xadd, redis, "sent")
        workloads["run"] = partial(run_handler, client, 1), partial(xreadgroup, redis, 1)
        for loop in (jobs, worker):
            for batch in (1, 50):
                workloads[f"{loop.__name__}, batch {batch}"] = partial(loop, client, batch), partial(xreadgroup, redis, batch)
        for name, (ours, theirs) in workloads.items():
            if options.only in name:
                compare(name, ours, theirs, options.records, options.rounds)


if __name__ == "__main__":
    main()
