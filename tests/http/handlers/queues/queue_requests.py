"""Requests to the work queue endpoints."""

from __future__ import annotations

from typing import Any
from urllib.parse import parse_qsl, urlencode

import msgspec

from tests.support.in_process import Client

QUEUE = "/broker/queue/t/g"


async def receive(client: Client, query: str = "", queue: str = QUEUE) -> list[dict[str, Any]]:
    page = await client.post(f"{queue}/receive?{query}")
    assert page["count"] == len(page["messages"])
    return list(page["messages"])


async def collect(client: Client, query: str = "", queue: str = QUEUE) -> list[dict[str, Any]]:
    """Lease up to ``limit`` records, also if they come in several batches because they are on their last attempt or in order."""
    parameters = {"limit": "10", "one_batch_per_partition": "0", **dict(parse_qsl(query))}
    limit = int(parameters["limit"])
    held: list[dict[str, Any]] = []
    while len(held) < limit and (batch := await receive(client, urlencode({**parameters, "limit": limit - len(held)}), queue)):
        held += batch
    return held


def receipts(messages: list[dict[str, Any]], **fields: object) -> dict[str, Any]:
    return {"receipts": [message["receipt"] for message in messages], **fields}


def values(messages: list[dict[str, Any]]) -> list[str]:
    return [message["value"] for message in messages]


async def put(client: Client, ok: int | None = 200, **settings: object) -> Any:
    return (await client.call("PUT", QUEUE, settings, ok=ok)).json()


async def keyed(client: Client, *records: tuple[str, str], topic: str = "t") -> None:
    """Produce keyed records to partition 0."""
    lines = b"\n".join(msgspec.json.encode({"key": key, "value": value, "partition": 0}) for key, value in records)
    headers = {b"content-type": b"application/vnd.ayder.records+ndjson"}
    await client.call("POST", f"/broker/topics/{topic}/produce-ndjson", lines, headers=headers, ok=200)


TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}


async def send(client, *records, topic="t", ok=200):
    body = b"\n".join(map(msgspec.json.encode, records))
    return (await client.call("POST", f"/broker/topics/{topic}/produce-ndjson", body, headers=TYPED, ok=ok)).json()


async def create(client, partitions=1, **settings):
    await client.post("/broker/topics", {"name": "t", "partitions": partitions})
    await put(client, max_attempts=1, dead_letter="dead", **settings)


async def finish_all(client, verb, queue=QUEUE, limit=1):
    """Acknowledge or nack every record, and return the records."""
    seen = []
    while held := await receive(client, f"limit={limit}&worker=w", queue):
        await client.post(f"{queue}/{verb}", receipts(held))
        seen += held
    return seen
