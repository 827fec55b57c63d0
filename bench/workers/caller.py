"""Makes single calls from concurrent tasks, with ayder's Python client or with nats-py. ``caller.mjs`` is its JavaScript twin.

``python -m bench.workers.caller MODE URL NAME TASKS SECONDS`` prints its figure, its CPU microseconds for a call, and the
number of calls including the warm-up. The figure is calls a second, or in the mode ``live`` the median delivery in milliseconds.
In that mode, TASKS is the number of jobs a second.
"""

import asyncio
import itertools
import math
import os
import sys
import time
from statistics import median

VALUE = b"x" * 100
HEADERS = {"type": "created"}
KEYS = 64
WARM_UP_SHARE = 0.5


async def ayder_calls(_mode: str, url: str, name: str, arrived):
    from ayder.client import AsyncClient

    async def handle(job) -> None:
        arrived(job.value)

    client = AsyncClient(url, token="dev")
    topic = client.topic(name)
    keys = client.kv(name)
    return {
        "send": lambda _key: topic.send(VALUE),
        "headers": lambda key: topic.send(VALUE, key=key, headers=HEADERS),
        "put": lambda key: keys.put(key, VALUE),
        "get": keys.get,
        "live": topic.send,
        "work": lambda: client.queue(name, "g").run(handle),
    }


async def nats_calls(mode: str, url: str, name: str, arrived):
    import nats

    async def handle(message) -> None:
        arrived(message.data)

    async def work() -> None:
        await stream.subscribe(f"{name}.a", queue="g", cb=handle)

    stream = (await nats.connect(url)).jetstream()
    keys = await stream.key_value(name) if mode in ("put", "get") else None
    return {
        "send": lambda _key: stream.publish(f"{name}.a", VALUE),
        "headers": lambda key: stream.publish(f"{name}.{key}", VALUE, headers=HEADERS),
        "put": lambda key: keys.put(key, VALUE),
        "get": lambda key: keys.get(key),
        "live": lambda value: stream.publish(f"{name}.a", value),
        "work": work,
    }


async def in_loops(call, tasks: int, seconds: float) -> int:
    """Return how many calls were made."""
    numbers = itertools.count()
    until = time.monotonic() + seconds

    async def loop() -> None:
        while time.monotonic() < until:
            await call(f"k{next(numbers) % KEYS}")

    await asyncio.gather(*(loop() for _ in range(tasks)))
    return next(numbers)


async def at_live_rate(send, rate: int, seconds: float) -> int:
    """Send the current time ``rate`` times a second, whether or not earlier calls have finished."""
    began = time.monotonic()
    count = math.ceil(rate * seconds)
    async with asyncio.TaskGroup() as sends:
        for number in range(count):
            await asyncio.sleep(began + number / rate - time.monotonic())
            sends.create_task(send((b"%f" % time.monotonic()).ljust(len(VALUE))))
    return count


async def main() -> None:
    mode, url, name, tasks, seconds = sys.argv[1:]
    delays_s = []
    connect = nats_calls if url.startswith("nats:") else ayder_calls
    calls = await connect(mode, url, name, lambda value: delays_s.append(time.monotonic() - float(value)))
    load = at_live_rate if mode == "live" else in_loops
    if mode == "live":
        worker = asyncio.ensure_future(calls["work"]())
        while not delays_s and not (worker.done() and worker.result()):
            await load(calls[mode], int(tasks), 0.1)
    if mode == "get":
        await asyncio.gather(*(calls["put"](f"k{number}") for number in range(KEYS)))

    warm_up = await load(calls[mode], int(tasks), WARM_UP_SHARE * float(seconds))
    delays_s.clear()
    began = time.monotonic()
    cpu_began = time.process_time()
    count = await load(calls[mode], int(tasks), float(seconds))
    figure = 1000 * median(delays_s) if mode == "live" else count / (time.monotonic() - began)
    print(figure, 1e6 * (time.process_time() - cpu_began) / count, warm_up + count, flush=True)
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main())
