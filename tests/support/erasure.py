"""Write a recognisable key and value, erase them, and search the files for them."""

from __future__ import annotations

import json
from pathlib import Path

import trio

from tests.support.in_process import Client
from tests.support.stored_bytes import revealed

KEY, VALUE = b"customer-4711-key", b"lives-in-elm-street"


def holding(directory: Path, *texts: bytes) -> list[str]:
    """Return the files that contain any of these strings."""
    found = []
    for path in directory.rglob("*"):
        if path.is_file() and any(text in revealed(path.read_bytes()) for text in texts):
            found.append(str(path.relative_to(directory)))
    return found


async def fill(client: Client) -> None:
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    lines = [{"key": key, "value": value, "timestamp_ms": at} for at, (key, value) in enumerate(
        [("a", "1"), (KEY.decode(), VALUE.decode()), ("b", "2")], 1000
    )]  # fmt: skip
    await client.call(
        "POST", "/broker/topics/t/produce-ndjson?partition=0", b"\n".join(json.dumps(line).encode() for line in lines),
        headers={b"content-type": b"application/vnd.ayder.records+ndjson"}, ok=200,
    )  # fmt: skip
    await client.call("POST", f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", VALUE, ok=200)


async def values(client: Client) -> list[tuple[str, str]]:
    page = await client.get("/broker/topics/t/0/records?consistency=local")
    return [(one["key"], one["value"]) for one in page["messages"]]


async def erased(client: Client, number: int) -> None:
    with trio.fail_after(60):
        while not (await client.get(f"/broker/erase/{number}"))["done"]:
            await trio.sleep(0.02)


SHOWN = [("a", "1"), ("", ""), ("b", "2"), ("", "")]
