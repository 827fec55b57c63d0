"""Versions of an example schema in Avro and Protobuf, and a helper to register them."""

from __future__ import annotations

from typing import Any

import msgspec

from tests.support.in_process import Client


def record(*fields: tuple[str, object] | tuple[str, object, object]) -> str:
    """An Avro record; a third item is a default."""
    listed = [dict(zip(("name", "type", "default"), field, strict=False)) for field in fields]
    return msgspec.json.encode({"type": "record", "name": "Order", "fields": listed}).decode()


V1 = record(("id", "long"), ("item", "string"))

V2 = record(("id", "long"), ("item", "string"), ("note", "string", ""))

PROTO = 'syntax = "proto3"; message Order { int64 id = 1; string item = 2; }'


async def put(client: Client, name: str, schema: str, *, kind: str = "avro", ok: int = 200, **more: object) -> Any:
    return (await client.call("PUT", f"/schemas/{name}", {"type": kind, "schema": schema, **more}, ok=ok)).json()


async def put_while_pinned(client: Client, name: str, schema: str, **more: Any) -> Any:
    """Register a version that may need the topics which follow the latest one to be pinned, and then let them follow again."""
    reply = await client.call("PUT", f"/schemas/{name}", {"type": more.pop("kind", "avro"), "schema": schema, **more})
    if reply.status != 409 or b"pin it" not in reply.body:
        assert reply.status == 200, reply
        return reply.json()

    async def pin(topics: list[str], version: int | None) -> None:
        for topic in topics:
            await client.call("PUT", f"/broker/topics/{topic}/schema", following | {"version": version}, ok=200)

    following = {"name": name, "version": None, "encoding": "binary", "framing": "none"}
    topics = [topic["topic"] for topic in (await client.get("/broker/topics"))["topics"] if topic.get("schema") == following]
    await pin(topics, reply.json()["latest_version"])
    response = await put(client, name, schema, **more)
    await pin(topics, None)
    return response
