"""Requests that create, feed and read a table of each key's latest record."""

import json
from base64 import b64decode, b64encode
from urllib.parse import quote

TABLE = {"source": {"topic": "t"}, "into": {"kv": "latest", "by_record_key": True}}
TOMBSTONE = {"ayder-tombstone": "1"}


def record(key, value, **fields):
    """Return a line of a typed batch. A ``value`` of ``None`` makes it a tombstone."""
    line = {"value_b64": b64encode(value or b"").decode()}
    if key:
        line["key_b64"] = b64encode(key).decode()
    if value is None:
        line["headers"] = TOMBSTONE
    return line | fields


async def send(client, *lines, topic="t"):
    await client.post(f"/broker/topics/{topic}/produce-ndjson?format=records", "\n".join(map(json.dumps, lines)).encode())


def key_in(fields, name="key"):
    """Return a key from a response, where it is text or base64, or ``None``."""
    if f"{name}_b64" in fields:
        return b64decode(fields[f"{name}_b64"])
    return None if fields[name] is None else fields[name].encode()


def listing_path(after, limit, namespace="latest"):
    position = f"&after_b64={quote(b64encode(after), safe='')}" if after else ""
    return f"/kv/{namespace}?values=1&limit={limit}{position}"


async def rows(client, namespace="latest"):
    found, after = {}, b""
    while after is not None:
        page = await client.get(listing_path(after, 1000, namespace))
        found |= {key_in(item): b64decode(item["value"]) for item in page["items"]}
        after = key_in(page, "next_after")
    return found
