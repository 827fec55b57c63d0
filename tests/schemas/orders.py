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
