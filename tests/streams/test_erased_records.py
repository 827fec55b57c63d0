"""Queries and joins skip erased records, even with codecs that can decode an empty value."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.streams.stream_requests import JOIN, produce, put, records, until_read
from tests.support.in_process import Client, running

PROTO = 'syntax = "proto3"; message User { string name = 1; int64 score = 2; }'
AVRO = '{"type":"record","name":"Nothing","fields":[]}'


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with running(storage__log="aof", storage__preallocate_bytes=0, storage__data_dir=str(tmp_path)) as client:
        yield client


async def store(client: Client, topic: str, **values: bytes) -> None:
    """Produce one record per key, then erase the key ann."""
    for key, value in values.items():
        await client.call("POST", f"/broker/topics/{topic}/produce?partition=0&key={key}", value, ok=200)
    await client.post("/broker/erase", {"keys": ["ann"], "topics": [topic]})


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("decode", "value"),
    [
        ({"type": "json"}, b"{}"),
        ({"type": "proto", "schema_text": PROTO}, b"\x0a\x03eve"),
        ({"type": "avro", "schema_text": AVRO}, b""),
    ],
    ids=["json", "proto", "avro"],
)
async def test_a_query_skips_erased_records(client: Client, decode: dict[str, Any], value: bytes) -> None:
    await store(client, "t", ann=value, bob=value)
    await client.call("POST", "/broker/topics/t/produce?partition=0", value, ok=200)  # an empty value that was not erased
    source = {"topic": "t", "partition": 0, "decode": decode}
    reply = await client.post("/broker/query", {"source": source, "aggregate": {"measures": [{"op": "count", "as": "n"}]}})
    assert [row["n"] for row in reply["aggregates"]] == [2]
    assert (reply["stats"]["undecodable"], reply["stats"]["matched"]) == (0, 2)
    await put(client, "q", {"source": source, "aggregate": {"measures": [{"op": "count", "as": "n"}]}, "into": {"topic": "out"}})
    status = await until_read(client, "q")
    assert status["undecodable"] == 0 and [row["n"] for row in await records(client, "out")] == [2]


@pytest.mark.slow
async def test_joins_skip_erased_records(client: Client) -> None:
    for topic in "lr":
        await store(client, topic, ann=b'{"k":"a","n":1,"at":0}', bob=b'{"k":"b","n":2,"at":0}')
    sides = {side: {**JOIN[side], "decode": {"type": "json"}} for side in ("left", "right")}
    reply = await client.post("/broker/join", {**{name: JOIN[name] for name in ("on", "window", "emit")}, **sides})
    assert [row["key"] for row in reply["rows"]] == ["b"]
    assert reply["stats"]["left_undecodable"] == reply["stats"]["right_undecodable"] == 0
    await produce(client, "l", {"k": "c", "at": 0})
    await put(client, "j", JOIN)
    status = await until_read(client, "j", lambda status: status["rows_out"] == 1)
    assert status["undecodable"] == 0 and [row["key"] for row in await records(client, "joined")] == ["b"]


@pytest.mark.slow
async def test_copies_keep_their_key_and_are_erased_with_it(client: Client) -> None:
    for key in ("ann", "bob", "k" * 1024):
        await client.post(f"/broker/topics/t/produce?key={key}", {"u": key[:3]})
    await put(client, "new", {"source": {"topic": "t"}, "into": {"topic": "new"}})
    await until_read(client, "new")
    await client.post("/broker/erase", {"keys": ["ann", "k" * 1024], "topics": ["t"]})
    assert await records(client, "new") == [{"u": "bob"}]
