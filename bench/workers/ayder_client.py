"""Workers with ayder's Python client, which have its defaults except for their concurrency."""

import asyncio
import time

from ayder.client import AsyncClient, Client
from bench.workers.meter import Meter, arguments

CONCURRENCY = 8
SLOW_HANDLER_S = 0.02


async def run_async(url: str, topic: str, group: str, meter: Meter) -> None:
    async def handle(_job) -> None:
        meter.count()

    async with AsyncClient(url, token="dev") as client:
        await client.queue(topic, group).run(handle, concurrency=CONCURRENCY)


def main() -> None:
    mode, url, topic, group, seconds, max_jobs = arguments()
    meter = Meter(seconds, max_jobs)
    client = Client(url, token="dev")
    queue = client.queue(topic, group)

    def wait(_job) -> None:
        time.sleep(SLOW_HANDLER_S)
        meter.count()

    match mode:
        case "empty":
            queue.run(lambda _job: meter.count())
        case "async":
            asyncio.run(run_async(url, topic, group, meter))
        case "slow":
            queue.run(wait, concurrency=CONCURRENCY)
        case "live":
            print("ready", flush=True)
            queue.run(lambda job: meter.count_delivery(float(job.value)), concurrency=CONCURRENCY)
        case "producing":
            with client.topic("output").producer() as producer:

                def forward(job) -> None:
                    producer.send(job.value)
                    meter.count()

                queue.run(forward)
        case _:
            raise ValueError(f"unknown mode {mode!r}")


if __name__ == "__main__":
    main()
