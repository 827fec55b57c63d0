"""Cost of operations against the number of schedules: ``python -m tests.bench.schedules [--schedules 1000] [--rounds 5]``.

Measures the event loop's CPU time on an in-process node with the memory store, with ten schedules that are not due and with
many. Each figure is the lowest of its rounds. The target is a ratio of at most 1.5 for every operation.
"""

import argparse
import sys
import time

import pytest
import trio

from tests.support.clocks import Clocks
from tests.support.in_process import running

CALLS = 100
FEW = 10
MAX_RATIO = 1.5
YEARLY = {"topic": "t", "value": "v", "cron": "@yearly", "time_zone": "Europe/Berlin"}


async def cpu_seconds(operation):
    began = time.thread_time()
    for number in range(CALLS):
        await operation(number)
    return (time.thread_time() - began) / CALLS


async def measure(count, clocks):
    async with running(topics__default_partitions=1) as client:
        scheduler = client.node.schedules.scheduler

        async def put(name, **fields):
            await client.call("PUT", f"/schedules/{name}", YEARLY | fields, ok=200)

        async def create_and_delete(_number):
            await put("new")
            await client.call("DELETE", "/schedules/new", ok=200)

        async def fire(_number):
            grown = client.node.broker.wakeups.topic_grown(client.node.broker.topic("t").topic_id)
            clocks.pass_ms(1000)
            scheduler.wake()
            await grown.wait()

        async def idle_check(_number):
            scheduler.wake()
            await trio.lowlevel.checkpoint()

        async def receive(_number):
            (job,) = (await client.post("/broker/queue/t/g/receive?limit=1"))["messages"]
            await client.post("/broker/queue/t/g/ack", {"receipts": [job["receipt"]]})

        for number in range(count - 1):
            await put(f"s{number}")
        await put("busy", cron="* * * * * *")
        operations = {
            "identical put": lambda _number: put("s1"),
            "replacing put": lambda number: put("s1", value=str(number)),
            "create and delete": create_and_delete,
            "get": lambda _number: client.get("/schedules/s1"),
            "list ten": lambda _number: client.get(f"/schedules?limit={FEW}"),
            "one occurrence": fire,
            "check with nothing due": idle_check,
            "produce": lambda _number: client.post("/broker/topics/t/produce", b"v"),
            "receive and ack": receive,
        }
        return {name: await cpu_seconds(operation) for name, operation in operations.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--schedules", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    rounds = {FEW: [], options.schedules: []}
    for _ in range(options.rounds):
        for count, results in rounds.items():
            with pytest.MonkeyPatch.context() as monkeypatch:
                results.append(trio.run(measure, count, Clocks().use(monkeypatch)))
    ratios = []
    for name in rounds[FEW][0]:
        few, many = (min(result[name] for result in results) for results in rounds.values())
        ratios.append(many / few)
        print(f"{name:24} {FEW} schedules: {few * 1e6:5.0f} µs; {options.schedules:,}: {many * 1e6:5.0f} µs, {many / few:.2f} ×")
    return int(max(ratios) > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
