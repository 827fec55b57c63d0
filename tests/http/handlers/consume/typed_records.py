"""Produce records with keys and headers."""

from __future__ import annotations

import base64
import json

TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}


async def send(client, *records, topic="t", partition=0):
    """Produce records given as values or as the lines of a typed batch."""
    lines = [one if isinstance(one, dict) else {"value_b64": base64.b64encode(one).decode()} for one in records]
    body = "\n".join(map(json.dumps, lines)).encode()
    await client.call("POST", f"/broker/topics/{topic}/produce-ndjson?partition={partition}", body, headers=TYPED, ok=200)


def numbered(count):
    return [b'{"n":%d}' % n for n in range(count)]
