"""A worker with nats-py. ``ack`` sends an acknowledgement, and does not wait for a confirmation."""

import asyncio

import nats

from bench.workers.meter import Meter, arguments

FETCH = 100


async def main() -> None:
    _, url, stream, consumer, seconds, max_jobs = arguments()
    meter = Meter(seconds, max_jobs)
    connection = await nats.connect(url)
    subscription = await connection.jetstream().pull_subscribe_bind(consumer, stream)
    while True:
        for message in await subscription.fetch(FETCH):
            meter.count()
            await message.ack()


if __name__ == "__main__":
    asyncio.run(main())
