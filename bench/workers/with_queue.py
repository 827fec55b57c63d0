"""A worker with ``Queue.run``: ``python -m bench.workers.with_queue threads|processes|async CONCURRENCY``."""

import asyncio
import sys

from ayder.client import AsyncClient, Client
from bench.workers.common import ADDRESS, QUEUE, mark_done


def handle(job) -> None:
    mark_done(job.json()["args"][0])


async def run_async(concurrency: int) -> None:
    async def handle_async(job) -> None:
        handle(job)

    async with AsyncClient(ADDRESS, token="dev") as client:
        await client.queue(QUEUE, "workers").run(handle_async, concurrency=concurrency)


if __name__ == "__main__":
    mode, concurrency = sys.argv[1], int(sys.argv[2])
    if mode == "async":
        asyncio.run(run_async(concurrency))
    else:
        queue = Client(ADDRESS, token="dev").queue(QUEUE, "workers")
        queue.run(handle, concurrency=concurrency, processes=mode == "processes")
