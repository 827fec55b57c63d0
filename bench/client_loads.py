"""The workloads of the client that ``compare.py`` measures, in a process that imports only one release's client.

Usage: ``python -m bench.client_loads URL``. Each line of input names a workload and a number of records. The process runs
it, and prints its own CPU time in seconds. OpenTelemetry is imported, as many libraries do, but has no tracer provider.
"""

import asyncio
import sys
import time

import opentelemetry.trace  # noqa: F401

from ayder.client import AsyncClient, Client

VALUE = b"x" * 64
BURST = 100


def main(url: str) -> None:
    blocking, awaiting, loop = Client(url, token="dev"), AsyncClient(url, token="dev"), asyncio.new_event_loop()

    def send(count: int) -> None:
        topic = blocking.topic("sent")
        for _ in range(count):
            topic.send(VALUE)

    def batched(count: int) -> None:
        with blocking.topic("sent").producer() as producer:
            for _ in range(count):
                producer.send(VALUE)

    async def bursts(count: int) -> None:
        topic = awaiting.topic("sent")
        for _ in range(count // BURST):
            await asyncio.gather(*(topic.send(VALUE) for _ in range(BURST)))

    workloads = {"send": send, "batched": batched, "bursts": lambda count: loop.run_until_complete(bursts(count))}
    for line in sys.stdin:
        name, count = line.split()
        before = time.process_time()
        workloads[name](int(count))
        print(time.process_time() - before, flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
