"""Topic exports: contents, filters, decoding, and changes to the topic during the transfer."""

from __future__ import annotations

import json

import pytest

from ayder.model.errors import AyderError
from tests.http.handlers.consume.typed_records import numbered, send
from tests.support.in_process import running, scoped_tokens

ORDER = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}


async def export(client, query="", *, after_first_chunk=None, chunks=None):
    response = await client.ask("GET", f"/broker/topics/t/export?{query}")
    assert response.status == 200, response.body
    chunks = [] if chunks is None else chunks

    async def receive(chunk):
        chunks.append(chunk)
        if len(chunks) == 1 and after_first_chunk:
            await after_first_chunk()

    await response.stream(receive)
    return [json.loads(line) for line in b"".join(chunks).splitlines()]


@pytest.mark.slow
async def test_export_covers_all_partitions_up_to_a_fixed_end_in_small_chunks():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        await client.produce("t", *numbered(7000)[:5000])
        await client.produce("t", *numbered(7000)[5000:], partition=2)
        chunks = []
        rows = await export(client, after_first_chunk=lambda: client.produce("t", b'{"n":-1}'), chunks=chunks)
        assert sorted(row["n"] for row in rows) == list(range(7000))
        assert max(chunk.count(b"\n") for chunk in chunks) <= 2000
        assert len(await export(client, "limit=2500")) == 2500
        assert await export(client, "partition=2&offset=1&end_offset=3") == [{"n": 5001}, {"n": 5002}]
        cursor = dict((await client.ask("GET", "/broker/topics/t/export")).headers)[b"ayder-next-cursor"].decode()
        await client.produce("t", b'{"n":-2}', partition=1)
        assert await export(client, f"cursor={cursor}") == [{"n": -2}]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("value", "line"),
    [
        (b'{\r\n  "a": [1,\n 2.50]\n}\n', {"a": [1, 2.5]}),
        (b'\xef\xbb\xbf{"a":NaN}', {"a": None}),
        (b"7", 7),
        (b"plain\ntext", {"_value": "plain\ntext"}),
        (b"1 2", {"_value": "1 2"}),
        (b"", {"_value": ""}),
        (b'"\xff"', {"_value_b64": "Iv8i"}),
    ],
)
async def test_every_value_becomes_one_line(value, line):
    async with running() as client:
        await send(client, b"{}", value, b"[]")
        before, found, after = await export(client)
        if isinstance(line, dict) and "a" not in line:
            assert found.pop("_error").startswith("not JSON")
        assert (before, found, after) == ({}, line, [])


async def test_metadata_key_and_time_range():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        day = 86_400_000
        await send(
            client, {"value": "1", "key": "a", "timestamp_ms": 2 * day, "headers": {"h": "v"}}, {"value": "2", "key": "ab"}
        )
        await send(client, {"value": "x", "key": "a", "timestamp_ms": day}, {"value": "4", "key_b64": "/w=="}, partition=1)
        first, second = sorted(await export(client, "key=a&metadata=1"), key=lambda line: line["partition"])
        assert first == {"partition": 0, "offset": 0, "timestamp_ms": 2 * day, "key": "a", "value": 1, "headers": {"h": "v"}}
        assert (second["value_text"], "value" in second, "error" in second) == ("x", False, True)
        assert [(line["key"], line["key_b64"]) for line in await export(client, "key=%FF&metadata=1")] == [(None, "/w==")]
        assert [line["value"] for line in await export(client, "until=1970-01-03&raw=1")] == ["x"]
        assert await export(client, "since=1970-01-03T00:00:00Z&until=1000000000000") == [1]
        assert sorted(await export(client, "since=2001-01-01")) == [2, 4]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "query", ["key=", "since=1767225600", "until=2026-01-01T00:00:00", "offset=1", "format=csv", "metdata=1", "to=2026-01-01"]
)
async def test_invalid_parameters_are_rejected(query):
    async with running() as client:
        await client.produce("t", b"1")
        await client.get(f"/broker/topics/t/export?{query}", ok=400)


async def test_export_needs_the_consume_scope():
    async with running(scoped_tokens(other="consume:u")) as client:
        await client.produce("t", b"1")
        for path in ("export", "value-type"):
            await client.holding("other").get(f"/broker/topics/t/{path}", ok=403)


async def test_avro_is_decoded_across_versions_and_records_older_than_the_schema():
    async with running() as client:
        await send(client, b'{"old":true}', b"\xff")
        await client.call("PUT", "/schemas/o", {"type": "avro", "schema": json.dumps(ORDER)}, ok=200)
        await client.call("PUT", "/broker/topics/t/schema", {"name": "o", "encoding": "binary"}, ok=200)
        await send(client, b"0")
        newer = {**ORDER, "fields": [*ORDER["fields"], {"name": "note", "type": "string", "default": "none"}]}
        await client.call("PUT", "/schemas/o", {"type": "avro", "schema": json.dumps(newer)}, ok=200)
        await send(client, b"\x02\x02x")
        old, bad, *rows = await export(client)
        assert (old, bad["_value_b64"]) == ({"old": True}, "/w==")
        assert rows == [{"id": 24, "note": "none"}, {"id": 1, "note": "x"}]
        assert (await client.get("/broker/topics/t/value-type"))["type"] == {"struct": {"id": "int64", "note": "string"}}


async def test_framed_protobuf_is_decoded_without_a_topic_schema():
    async with running() as client:
        text = 'syntax = "proto3"; message M { int64 user_id = 1; string note = 2; }'
        await client.call("PUT", "/schemas/m", {"type": "proto", "schema": text}, ok=200)
        await send(client, b"\0\0\0\0\1\0\x08\x05", b"\0\0\0\0\x09\0\x08\x05")
        known, unknown = await export(client)
        assert known == {"user_id": 5, "note": ""}
        assert "_error" in unknown


async def test_records_erased_during_the_transfer_are_not_sent(tmp_path):
    async with running(storage__log="aof", storage__data_dir=tmp_path, storage__reserve_bytes=65536) as client:
        await client.produce("t", *numbered(3000))
        await send(client, {"value": '"secret"', "key": "ann"}, {"value": '"kept"', "key": "bob"})
        rows = await export(client, after_first_chunk=lambda: client.post("/broker/erase", {"keys": ["ann"], "topics": ["t"]}))
        assert rows[2999:] == [{"n": 2999}, "kept"]


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 2500}),
        ("DELETE", "/broker/topics/t", b""),
    ],
)
async def test_losing_unsent_records_aborts_the_transfer(method, path, body):
    async with running() as client:
        await client.produce("t", *numbered(3000))
        chunks = []
        with pytest.raises(AyderError):
            await export(client, after_first_chunk=lambda: client.call(method, path, body, ok=200), chunks=chunks)
        assert chunks[-1].startswith(b"ayder: the export is incomplete")


async def test_deleting_records_that_were_already_sent_is_harmless():
    async with running() as client:
        await client.produce("t", *numbered(3000))
        trim = {"topic": "t", "partition": 0, "before_offset": 2000}
        assert len(await export(client, after_first_chunk=lambda: client.post("/broker/delete-before", trim))) == 3000
        assert len(await export(client)) == 1000
        await client.get("/broker/topics/t/export?partition=0&offset=5", ok=416)
