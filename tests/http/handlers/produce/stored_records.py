"""A node with one topic, and the records that it has stored."""

from __future__ import annotations

import base64
from typing import Any

from tests.support.in_process import Client


async def everything(client: Client, topic: str = "t", partitions: int = 2) -> list[list[dict[str, Any]]]:
    """Return all records of a topic, by partition."""
    found = []
    for number in range(partitions):
        page = await client.get(f"/broker/topics/{topic}/{number}/records?encoding=b64&limit=10000&max_bytes=16000000")
        assert not page["truncated"]
        found.append(page["messages"])
    return found


async def values(client: Client, number: int = 0, topic: str = "t") -> list[bytes]:
    page = await client.get(f"/broker/topics/{topic}/{number}/records?encoding=b64&limit=10000&max_bytes=16000000")
    return [base64.b64decode(message["value_b64"]) for message in page["messages"]]


async def with_topic(client: Client, partitions: int = 2) -> None:
    await client.post("/broker/topics", {"name": "t", "partitions": partitions})
