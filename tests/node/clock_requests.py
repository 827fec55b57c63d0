"""Requests whose responses show a node's log time."""

from __future__ import annotations

from tests.support.in_process import Client

MINUTE_MS, HOUR_MS, DAY_MS = 60_000, 3_600_000, 86_400_000


async def produce(client: Client, value: bytes = b"x") -> None:
    await client.post("/broker/topics/t/produce?partition=0", value)


async def stamps(client: Client) -> list[int]:
    return [message["timestamp_ms"] for message in (await client.get("/broker/topics/t/0/records"))["messages"]]


async def left_ms(client: Client, key: str) -> int:
    """Return a key's remaining TTL. Each timestamp correction shortens it by a millisecond."""
    return int((await client.get(f"/kv/app/{key}/meta"))["ttl_ms"])


async def warnings(client: Client) -> str:
    ready = await client.get("/ready")
    assert ready["ready"] is True
    return "\n".join(ready["warnings"])
