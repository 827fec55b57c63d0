"""The cost of reading wide topics from disk: ``python -m bench.wide_topics [--partitions 64,1024] [--reads page,export]``.

Prints the CPU time per record for a topic of 8 partitions, and that of each wider topic as a multiple of it. The node runs in
this process without sockets, so the fixed cost of a request is lower than in a server, which makes the ratios higher.

The records have keys and 100 bytes. They were stored one at a time (``single``), in batches of 500 for one partition
(``batched``), or in batches of 1,000 that their keys spread over all partitions (``spread``).
"""

from __future__ import annotations

import argparse
import itertools
import random
import re
import time
from collections.abc import Iterator
from pathlib import Path

import trio

from ayder.model.records import Record
from ayder.model.runs import encode_records
from bench.node import fresh_directory, interpreter_line
from tests.support.in_process import Client, running
from tests.support.waiters import Waiter

NARROW = 8
STORED = {"single": 64_000, "batched": 512_000, "spread": 128_000}
READ = {"single": 24_000, "batched": 64_000, "spread": 48_000}
RECORD = Record(b'{"user":7,"text":"%b"}' % (b"x" * 70), b"user-00007")
_groups = (f"g{number}" for number in itertools.count())
_uncounted_s = 0.0


def batches(shape: str, partitions: int) -> Iterator[tuple[int, int]]:
    """Yield the partition and the record count of each stored batch."""
    chance = random.Random(1)
    if shape == "single":
        yield from ((chance.randrange(partitions), 1) for _ in range(STORED[shape]))
    elif shape == "batched":
        yield from ((number % partitions, 500) for number in range(STORED[shape] // 500))
    else:
        for _ in range(STORED[shape] // 1000):
            chosen = sorted(chance.choices(range(partitions), k=1000))
            yield from ((number, len(list(same))) for number, same in itertools.groupby(chosen))


async def load(client: Client, shape: str, partitions: int) -> None:
    await client.post("/broker/topics", {"name": "t", "partitions": partitions})
    broker, unsynced = client.node.broker, 0
    topic = broker.topic("t")
    for number, count in batches(shape, partitions):
        run = encode_records(topic.topic_id, number, [RECORD] * count)
        broker.produce_run(topic.partitions[number].uid, run, Waiter())
        if (unsynced := unsynced + count) >= 1000:
            await client.produce("other", b"x")
            unsynced = 0
    await client.produce("other", b"x")
    await client.post("/admin/sealed/gc", {})
    broker.store.end_segment()
    await client.produce("other", b"x")
    await client.post("/admin/snapshot")


def field(name: bytes, body: bytes) -> str:
    """Return a field that follows the messages, without the cost of decoding those."""
    return re.match(rb'"\w+":"?([\w-]+)', body[body.rindex(b'"%b":' % name) :])[1].decode()


async def page(client: Client, wanted: int, limit: int = 100, cursor: str = "") -> int:
    count = 0
    while count < wanted:
        body = (await client.call("GET", f"/broker/topics/t/records?limit={limit}&cursor={cursor}", ok=200)).body
        count, cursor = count + int(field(b"count", body)), field(b"next_cursor", body)
    return count


async def page_1000(client: Client, wanted: int) -> int:
    return await page(client, wanted, 1000)


async def three_readers(client: Client, wanted: int) -> int:
    """Read default pages from three different positions at once."""
    retained = client.node.broker.topic("t").partitions[0].next_offset
    starts = [f"tail:{retained * quarters // 4}" for quarters in (4, 3, 2)]
    cursors = [(await client.get(f"/broker/topics/t/records?limit=1&from={start}"))["next_cursor"] for start in starts]
    async with trio.open_nursery() as nursery:
        for cursor in cursors:
            nursery.start_soon(page, client, wanted * 2 // 3, 100, cursor)
    return wanted * 2


async def group(client: Client, wanted: int) -> int:
    """Read default pages from the committed offsets, and commit each. The commits are not counted."""
    global _uncounted_s
    count, name = 0, next(_groups)
    while count < wanted // 2:
        body = (await client.call("GET", f"/broker/topics/t/records?group={name}", ok=200)).body
        began = time.process_time()
        await client.post("/broker/commit", {"topic": "t", "group": name, "cursor": field(b"next_cursor", body)})
        _uncounted_s += time.process_time() - began
        count += int(field(b"count", body))
    return count


async def export(client: Client, wanted: int) -> int:
    return (await client.call("GET", f"/broker/topics/t/export?limit={wanted}", ok=200)).body.count(b"\n")


async def events(client: Client, wanted: int) -> int:
    response, count = await client.ask("GET", "/broker/topics/t/records", headers={b"accept": b"text/event-stream"}), 0

    async def send(chunk: bytes) -> None:
        nonlocal count
        count += chunk.count(b"\n\n")
        if count >= wanted:
            scope.cancel()
        await trio.lowlevel.checkpoint()

    with trio.CancelScope() as scope:
        await response.stream(send)
    return count


async def receive(client: Client, wanted: int, limit: int = 100) -> int:
    count, name = 0, next(_groups)
    while count < wanted // 2:
        reply = await client.call("POST", f"/broker/queue/t/{name}/receive?limit={limit}&lease_ms=600000", ok=200)
        count += int(field(b"count", reply.body))
    return count


async def receive_10(client: Client, wanted: int) -> int:
    return await receive(client, 16_000, 10)


async def aggregate(client: Client, _wanted: int) -> int:
    return (await client.post("/broker/query", {"query": "t group by user select count(*)"}))["source"]["consumed"]


async def filter_query(client: Client, _wanted: int) -> int:
    """Scan the partitions merged by time."""
    return (await client.post("/broker/query", {"query": "t where user = 0", "max_ms": 60_000}))["source"]["consumed"]


async def query_pages(client: Client, _wanted: int) -> int:
    """Continue a query of 1,000 records from its next offsets."""
    source = {"topic": "t", "partitions": "all", "limit": 1000}
    for _ in range(8):
        source["offsets"] = (await client.post("/broker/query", {"source": source}))["source"]["next_offsets"]
    return 8000


READS = (page, page_1000, three_readers, group, export, events, receive, receive_10, aggregate, filter_query, query_pages)


async def measure(directory: Path, shape: str, partitions: int, names: list[str]) -> dict[str, float]:
    """Return the CPU time of each kind of read, in microseconds per record."""
    costs = {}
    async with running(storage__log="aof", storage__data_dir=str(directory), storage__tail_cache_bytes=0) as client:
        await load(client, shape, partitions)
        for read in (one for one in READS if one.__name__ in names):
            cache = client.node.fetcher.read_cache
            cache.forget_all([partition.uid for partition in client.node.broker.topic("t").partitions])
            while cache.free_some():
                pass
            began = time.process_time() - _uncounted_s
            count = await read(client, READ[shape])
            costs[read.__name__] = (time.process_time() - _uncounted_s - began) / count * 1e6
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--partitions", default="64,1024")
    parser.add_argument("--shapes", default=",".join(STORED))
    parser.add_argument("--reads", default=",".join(read.__name__ for read in READS))
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    widths = [int(one) for one in options.partitions.split(",") if one]
    for shape in options.shapes.split(","):
        costs = {}
        for partitions in (NARROW, *widths):
            with fresh_directory(options.data_root) as directory:
                costs[partitions] = trio.run(measure, directory, shape, partitions, options.reads.split(","))
        for name, narrow in costs[NARROW].items():
            ratios = "".join(f"; {width} partitions {costs[width][name] / narrow:4.1f} times" for width in widths)
            print(f"{shape:8}{name:14}{narrow:6.1f} µs per record{ratios}", flush=True)


if __name__ == "__main__":
    main()
