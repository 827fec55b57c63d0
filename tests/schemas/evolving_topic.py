"""Writes to a topic ``t`` with a schema ``s``, and reads it through every path."""

import base64
import json

from tests.schemas.orders import put as register
from tests.schemas.orders import record

PRICED, SWAPPED = record(("qty", "long"), ("cents", "long")), record(("cents", "long"), ("qty", "long"))
ORDER = {"qty": 3, "cents": 1999}
COPY = {"source": {"topic": "t"}, "into": {"topic": "out"}}
SOLD = {**COPY, "filter": [{"field": "qty", "op": "gt", "value": 0}]}


async def create(client, schema, kind="avro", storage="sealed", **setting):
    await register(client, "s", schema, kind=kind)
    body = {"name": "t", "partitions": 1, "storage": storage, "schema": {"name": "s", "encoding": "binary", **setting}}
    await client.post("/broker/topics", body)


async def send(client, value):
    if not isinstance(value, bytes):
        value = base64.b64decode((await client.post("/broker/topics/t/encode?plain=1", value))["value_b64"])
    await client.call("POST", "/broker/topics/t/produce?partition=0", value, ok=200)
    return value


async def exported(client, topic="t"):
    pieces = []

    async def receive(data):
        pieces.append(data)

    await (await client.ask("GET", f"/broker/topics/{topic}/export")).stream(receive)
    return list(map(json.loads, b"".join(pieces).splitlines()))


async def check_every_path(client, stored, expected):
    assert await exported(client) == expected
    assert (await client.post("/broker/query", {"query": "t limit 1000"}))["rows"] == expected
    positions = [[0, offset] for offset in range(len(stored))]
    body = {"values_b64": [base64.b64encode(value).decode() for value in stored], "positions": positions}
    assert [json.loads(one["json"]) for one in (await client.post("/broker/topics/t/decode", body))["values"]] == expected
    (total,) = (await client.post("/broker/query", {"query": "t select sum(qty)"}))["aggregates"]
    assert total["sum_qty"] == sum(row["qty"] for row in expected)
