"""The calls of the Python client, and their counterparts in redis-py."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from typing import Any

from ayder.client import AsyncClient, Client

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
