"""The requests that fill a node and operate on its state. They work with a node in this process and with a real one."""

import json

import trio

BATCH = 1000
_AT_ONCE = 32


class FellBehind(Exception):
    """Background work did not finish in time."""


def batches(count, size=BATCH):
    """Divide ``range(count)`` into ranges of at most ``size`` numbers."""
    return [range(first, min(first + size, count)) for first in range(0, count, size)]


def checkpoint_bytes(data):
    """Return the size of the newest checkpoint in a data directory."""
    return max(data.glob("checkpoints/*.ckp")).stat().st_size


class Api:
    """``send(method, target, body)`` returns the body of a response, and raises an exception unless it is a success.

    ``jump(seconds)`` advances the node's clocks, which is only possible in virtual time. There, ``send`` also takes ``headers``.
    """

    def __init__(self, send, jump=None):
        self.send = send
        self.jump = jump

    @classmethod
    def in_threads(cls, send):
        """Wrap a ``send`` that blocks."""
        return cls(lambda *request: trio.to_thread.run_sync(send, *request))

    async def call(self, method, target, body=b""):
        encoded = body if isinstance(body, bytes) else json.dumps(body).encode()
        return json.loads(await self.send(method, target, encoded))

    async def get(self, target):
        return await self.call("GET", target)

    async def post(self, target, body=b""):
        return await self.call("POST", target, body)

    async def put(self, target, body=b""):
        return await self.call("PUT", target, body)

    async def delete(self, target):
        return await self.call("DELETE", target)

    async def scrape(self):
        return (await self.send("GET", "/metrics", b"")).decode()

    async def metric(self, name):
        lines = (await self.scrape()).splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    async def for_each(self, count, request):
        """Await ``request(number)`` for each number below ``count``, several at once so that they share log entries."""
        numbers = iter(range(count))

        async def work():
            for number in numbers:
                await request(number)

        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(work)

    async def create_topic(self, name, partitions=1, **options):
        await self.post("/broker/topics", {"name": name, "partitions": partitions, **options})

    async def produce(self, topic, count, record):
        """Produce ``record(number)``, in the format ``records``, for each number below ``count``."""
        for numbers in batches(count):
            lines = "\n".join(json.dumps(record(number)) for number in numbers)
            await self.post(f"/broker/topics/{topic}/produce-ndjson?format=records&timeout_ms=60000", lines.encode())

    async def transact(self, count, operation):
        for numbers in batches(count):
            await self.post("/broker/transaction?timeout_ms=60000", {"operations": [operation(number) for number in numbers]})

    async def checkpoint(self):
        await self.post("/broker/topics/other/produce?timeout_ms=60000", b"x")
        await self.post("/admin/snapshot")

    async def pack(self):
        for _ in range(3):  # a segment is packed once all checkpoints cover it
            await self.checkpoint()
        await self.post("/admin/sealed/gc", {})
        assert await self.metric("ayder_log_packed_bytes")

    async def erase(self, topic, key):
        erasure = await self.post("/broker/erase", {"keys": [key], "topics": [topic]})
        await self.wait_for(f"/broker/erase/{erasure['id']}", lambda status: status["done"])

    async def catch_up(self, query):
        """Wait until a continuous query has read all its input."""
        status = await self.wait_for(f"/streams/{query}", lambda status: not status["lag"] or status["state"] != "running")
        assert status["state"] == "running", status
        return status

    async def wait_for(self, subject, condition, seconds=600):
        """Poll a path or a metric until its value meets ``condition``, and return that value."""
        read = self.get if subject.startswith("/") else self.metric
        deadline = trio.current_time() + seconds
        while not condition(value := await read(subject)):
            if trio.current_time() > deadline:
                raise FellBehind(f"{subject} is still {value} after {seconds} s")
            await trio.sleep(0.25)
        return value
