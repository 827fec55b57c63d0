"""Queue cost against backlog and number of queues: ``python -m tests.bench.queue_scaling [--records 100000] [--queues 1000]``.

Measures the event loop's CPU time for a receive and its acknowledgement on an in-process node, at the given size and at ten
times that size. A ratio near 1 means that the cost is flat. With ``--controls``, it compares pausing, cancelling and the other
operations on single jobs between 1,000 delayed jobs and the given number, both before and after a worker has read them.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

import msgspec
import trio

from ayder.broker.queues.job_list import STATES
from ayder.model.commands import PutQueue, QueueSettings
from tests.support.in_process import Client, running

T = TypeVar("T")
ROUNDS = 30
QUEUE = "/broker/queue/t/g"
CALLS = 500
CONCURRENCY = 100
BATCH = 10_000
TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}


async def produce(client: Client, count: int, **fields: object) -> None:
    line = msgspec.json.encode({"value": "v", "partition": 0, **fields})
    for done in range(0, count, BATCH):
        body = b"\n".join([line] * min(BATCH, count - done))
        await client.call("POST", "/broker/topics/t/produce-ndjson", body, headers=TYPED, ok=200)


async def receive(client: Client, queue: str = QUEUE, limit: int = 1) -> list[str]:
    while (page := await client.post(f"{queue}/receive?limit={limit}&worker=w&lease_ms=3600000")).get("incomplete"):
        pass
    return [message["receipt"] for message in page["messages"]]


async def cycles(client: Client, queues: list[str]) -> float:
    """Receive and acknowledge one record in each of ``queues``, and return the CPU seconds per cycle."""
    began = time.thread_time()
    for queue in queues:
        await client.post(f"{queue}/ack", {"receipts": await receive(client, queue)})
    return (time.thread_time() - began) / len(queues)


async def delayed(client: Client, count: int) -> float:
    await produce(client, count, headers={"ayder-deliver-after-ms": "86400000"})
    assert not await receive(client)
    await produce(client, CALLS)
    return await cycles(client, [QUEUE] * CALLS)


async def one_key(client: Client, count: int) -> float:
    await produce(client, count, key="k")
    await client.call("PUT", QUEUE, {"order": "key"}, ok=200)
    first = await receive(client)
    assert not await receive(client)
    await client.post(f"{QUEUE}/ack", {"receipts": first})
    return await cycles(client, [QUEUE] * CALLS)


async def one_partition(client: Client, count: int) -> float:
    await produce(client, count)
    await client.call("PUT", QUEUE, {"order": "partition"}, ok=200)
    first = await receive(client)
    while await receive(client, limit=BATCH - 1) and (await client.get(f"{QUEUE}?limit=1"))["ready"]:
        pass
    await client.post(f"{QUEUE}/nack", {"receipts": first, "delay_ms": 0})
    return await cycles(client, [QUEUE] * CALLS)


async def many_queues(client: Client, count: int) -> float:
    await produce(client, 1)
    await client.call("PUT", QUEUE, {}, ok=200)  # raises the feature level
    broker = client.node.broker

    async def use(group: str) -> None:
        await broker.proposer.execute(PutQueue(broker.topic("t").topic_id, group, QueueSettings()))
        await cycles(client, [f"/broker/queue/t/{group}"])

    began = time.thread_time()
    for first in range(0, count, CONCURRENCY):  # concurrently, or most of the time would be spent waiting for the disk
        async with trio.open_nursery() as nursery:
            for number in range(first, min(first + CONCURRENCY, count)):
                nursery.start_soon(use, f"g{number}")
    return (time.thread_time() - began) / count


async def controls(client: Client, count: int, *, is_read: bool) -> dict[str, float]:
    """Return the CPU seconds of each operation on single jobs, in a queue with ``count`` delayed jobs."""
    await produce(client, count, headers={"ayder-deliver-after-ms": "86400000"})
    await client.call("PUT", QUEUE, {"dead_letter": "dead"}, ok=200)
    if is_read:
        assert not await receive(client)
    seconds = defaultdict[str, list[float]](list)

    async def timed(name: str, method: str, path: str, body: object = b"") -> None:
        began = time.thread_time()
        await client.call(method, QUEUE + path, body, ok=200)
        seconds[name].append(time.thread_time() - began)

    for number in range(ROUNDS):
        first, second = ({"jobs": [{"partition": 0, "offset": count * number // ROUNDS + nth}]} for nth in (1, 2))
        await timed("pause", "POST", "/pause")
        await timed("resume", "POST", "/resume")
        await timed("cancel", "POST", "/cancel", first)
        await timed("run-now", "POST", "/run-now", second)
        if is_read:
            await timed("nack with reason", "POST", "/nack", {"receipts": await receive(client), "reason": "r"})
        for state in STATES:
            await timed(f"list {state}", "GET", f"/jobs?state={state}")
        await timed("describe", "GET", "")
        if is_read:
            await client.post(f"{QUEUE}/run-now", second)
            await timed("dead-letter", "POST", "/dead-letter", {"receipts": await receive(client)})
            await timed("discard", "POST", "/discard", second)
    return {name: statistics.median(times) for name, times in seconds.items()}


async def measure(scenario: Callable[[Client, int], Awaitable[T]], size: int) -> T:
    limits = {"topics__max_groups": 100_000, "topics__max_in_flight": 10_000_000}
    with tempfile.TemporaryDirectory() as directory:
        async with running(storage__log="aof", storage__data_dir=directory, **limits) as client:
            return await scenario(client, size)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=100_000)
    parser.add_argument("--queues", type=int, default=1_000)
    parser.add_argument("--controls", action="store_true")
    options = parser.parse_args()
    if options.controls:
        for is_read in (False, True):
            few, many = (trio.run(measure, partial(controls, is_read=is_read), count) for count in (1_000, options.records))
            for name, seconds in few.items():
                label = f"{name}, {'read' if is_read else 'unread'}"
                print(f"{label:28} {seconds * 1e6:6.0f} µs; with {options.records:,} jobs: {many[name] / seconds:.2f} ×")
        return
    for name, scenario, size in (
        ("delayed records", delayed, options.records),
        ("records of one key", one_key, options.records),
        ("records of one partition", one_partition, options.records),
        ("new queues", many_queues, options.queues),
    ):
        small, large = (trio.run(partial(measure, scenario, count)) for count in (size, 10 * size))
        print(f"{size:>9,} {name:26} {small * 1e6:6.0f} µs; ten times as many: {large * 1e6:6.0f} µs, {large / small:.2f} ×")


if __name__ == "__main__":
    main()
