"""Two example continuous queries, and request helpers to start, feed and read them."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import msgspec
import trio

from ayder.model.commands import PutStream
from tests.support.in_process import Client
from tests.support.waiting import until

COUNT: dict[str, Any] = {
    "source": {"topic": "clicks", "partition": 0},
    "aggregate": {"group_by": ["user"]},
    "window": {"type": "tumbling", "size_ms": 100, "time_field": "at", "allowed_lateness_ms": 0},
    "into": {"topic": "counts", "kv": "counts"},
}
DECLARED_COUNT = {**COUNT, "person": ["user"]}


async def produce(client: Client, topic: str, *values: Any, partition: int = 0) -> None:
    await client.produce(topic, *(json.dumps(value).encode() for value in values), partition=partition)


async def records(client: Client, topic: str) -> list[Any]:
    """Return all records of a topic that were not erased, in order within each partition."""
    found = []
    for partition in (await client.get(f"/broker/topics/{topic}"))["partitions"]:
        page = await client.get(f"/broker/topics/{topic}/{partition['partition']}/records?offset=-1&limit=10000")
        found += [json.loads(message["value"]) for message in page["messages"] if message["value"]]
    return found


async def put(client: Client, name: str, body: Any, *, ok: int = 200, query: str = "") -> Any:
    return (await client.call("PUT", f"/streams/{name}{query}", body, ok=ok)).json()


async def put_stored(client: Client, name: str, body: Any) -> None:
    """Write a definition to the log without the handler's checks, as an earlier release may have. Its topics must exist."""
    text = json.dumps(body, sort_keys=True, separators=(",", ":")).encode()
    await client.node.broker.proposer.execute(PutStream(name, zlib.crc32(name.encode()), text))
    client.node.streams.poke()


async def until_read(client: Client, name: str, done: Callable[[Any], bool] = lambda _status: True) -> Any:
    """Wait until the query has read all input and satisfies ``done``, and return its status."""
    with trio.fail_after(20):
        while True:
            status = await client.get(f"/streams/{name}")
            if status["steps"] and status["lag"] == 0 and done(status):
                return status
            await trio.sleep(0.02)


@asynccontextmanager
async def suspended(client):
    """Keep the node from running any query's task."""
    streams = client.node.streams
    with patch.object(type(streams), "_has_work", return_value=False):
        streams.poke()
        await until(lambda: not streams.running)
        yield
    streams.poke()


async def table(client: Client, namespace: str) -> dict[str, Any]:
    page = await client.get(f"/kv/{namespace}?values=1&limit=1000")
    return {item["key"]: json.loads(msgspec.json.decode(f'"{item["value"]}"', type=bytes)) for item in page["items"]}


JOIN: dict[str, Any] = {
    "left": {"topic": "l", "partition": 0},
    "right": {"topic": "r", "partition": 0},
    "on": {"left_key": "k", "right_key": "k"},
    "join": {"type": "left"},
    "window": {"size_ms": 50, "left_time_field": "at", "right_time_field": "at"},
    "emit": {"left_fields": ["n"], "right_fields": ["n"]},
    "into": {"topic": "joined"},
}
