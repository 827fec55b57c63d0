"""Builds chains of queries, pipelines and queues on an in-process node, and reads everything that they have written."""

from __future__ import annotations

import json

from tests.http.handlers.queues.queue_requests import receipts, receive, send
from tests.streams.stream_requests import put, table, until_read
from tests.support.erasure import erased

START_MS = 1_700_000_000_000


def order(user, shop, number, **more):
    """Return a record whose owner can be recognised in any copy."""
    value = {"user": user, "shop": shop, "owner": f"person-{user}.", "n": number}
    return {"key": str(user), "value": json.dumps(value), "timestamp_ms": START_MS + number, **more}


async def records_of(client, topic):
    """Return the records that have not been erased."""
    messages = (await client.get(f"/broker/topics/{topic}/records?from=earliest&limit=10000"))["messages"]
    return [message for message in messages if "ayder-erased" not in message.get("headers", {})]


async def owners(client, topic):
    return sorted(json.loads(record["value"])["user"] for record in await records_of(client, topic))


async def contents(client, topics, tables):
    """Return each row as ``(place, position, text)``."""
    rows = set()
    for topic in topics:
        rows |= {(topic, (row["partition"], row["offset"]), row["value"]) for row in await records_of(client, topic)}
    for namespace in tables:
        rows |= {(f"kv.{namespace}", key, json.dumps(row)) for key, row in (await table(client, namespace)).items()}
    return rows


async def query(client, name, source, into, **more):
    await put(client, name, {"source": {"topic": source}, "into": into, **more})
    await until_read(client, name)


async def pipeline(client, source, into, *, key_field=None, described="tombstones=skipped&owners=1", checks=(), ok=200):
    """Send the transaction with which a pipeline would copy a topic. Without ``owners=1``, it is of an earlier release."""
    await client.post("/broker/topics", {"name": into, "partitions": 1})
    produced = []
    partition = 0
    for record in await records_of(client, source):
        partition = record["partition"]
        row = {"topic": into, "key": record["key"], "value": record["value"], "timestamp_ms": record["timestamp_ms"]}
        if key_field:
            row["key"] = str(key_field(json.loads(record["value"])))
        if key_field or ("owners=1" in described and "ayder-owner" in record.get("headers", {})):
            row["headers"] = {"sql-source": f"{source} {record['partition']} {record['offset']}"}
        produced.append({"produce": row})
    if not produced:
        return None
    commit = {"commit": {"topic": source, "group": into, "partition": partition, "offset": 0}}
    last_erasures = {topic: (await client.get(f"/broker/topics/{topic}")).get("last_erasure", 0) for topic in checks}
    operations = [
        *produced,
        commit,
        *({"check": {"topic": topic, "last_erasure": last}} for topic, last in last_erasures.items()),
    ]
    rows = "labelled" if key_field else "same-key-and-time"
    headers = {b"ayder-pipeline": f"into={into}&rows={rows}&{described}".encode()} if described else {}
    body = {"operations": operations, "pipeline": {"records": len(produced), "dead_letters": 0}}
    return (await client.call("POST", "/broker/transaction", body, headers=headers, ok=ok)).json()


async def dead_letters(client, source, into):
    """Let every record of a topic fail in a queue, and return the queue's path."""
    queue = f"/broker/queue/{source}/{into}"
    await client.call("PUT", queue, {"max_attempts": 1, "dead_letter": into}, ok=200)
    while jobs := await receive(client, "limit=100", queue):
        await client.post(f"{queue}/nack", receipts(jobs))
    return queue


async def begin(client, key, *names, topics=None):
    return await client.post("/broker/erase", {"keys": [str(key)], "topics": topics or names or ["orders"]})


async def refused(client, key, *names, topics=None):
    """Return the remedy for each output that stops an erasure."""
    error = await client.post("/broker/erase", {"keys": [str(key)], "topics": topics or names or ["orders"]}, ok=409)
    assert error["error"] == "undeclared_output"
    return {output.get("topic") or f"kv.{output['table']}": output["remedy"] for output in error["outputs"]}


async def declare(client, person, ok=200, **output):
    return (await client.call("PUT", "/broker/erase/outputs", {**output, "person": person}, ok=ok)).json()


async def expire(client, topic, *, keep=0):
    """Delete all but the last ``keep`` records of each partition, as retention would."""
    for partition in (await client.get(f"/broker/topics/{topic}"))["partitions"]:
        before = max(0, partition["high_watermark"] - keep)
        await client.post("/broker/delete-before", {"topic": topic, "partition": partition["partition"], "before_offset": before})


async def erase(client, key, *names, topics=None):
    status = await begin(client, key, *names, topics=topics)
    assert "incomplete" not in status
    await erased(client, status["id"])


async def colliding_orders(client):
    """User 1 buys at shop 7, user 7 at shop 2, and user 3 there too."""
    await client.post("/broker/topics", {"name": "orders", "partitions": 1})
    await send(client, order(1, 7, 0), order(7, 2, 1), order(3, 2, 2), topic="orders")
