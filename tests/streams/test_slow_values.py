"""Slow decoding runs in a thread, with the same results, and large values make small steps."""

from __future__ import annotations

import json
import struct

import pytest

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.schemas.protobuf.codec import ProtobufCodec
from ayder.streams.continuous import grouping_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.machine import Batch
from tests.schemas.large_schemas import compact
from tests.schemas.thread_spy import calls_of
from tests.streams.stream_requests import put, records, until_read
from tests.support.in_process import running

WIDE = 'syntax="proto3";message M{repeated M a=1;int32 n=2;' + "".join(f"int32 f{at}={at};" for at in range(3, 500)) + "}"
MANY = [{}] * 120


@pytest.mark.sampled
@pytest.mark.parametrize("framing", ["none", "confluent"])
@pytest.mark.parametrize("endpoint", ["query", "join", "stream"])
async def test_slow_protobuf_json_is_decoded_in_a_thread(monkeypatch, endpoint, framing):
    objects = [{"n": 1}, {"n": 2, "a": MANY}, {"n": 2, "a": MANY}, {"n": "bad", "a": MANY}, {"n": 3}]
    async with running() as client:
        schema = (await client.call("PUT", "/schemas/s", {"type": "proto", "schema": WIDE}, ok=200)).json()
        header = struct.pack(">BIB", 0, schema["id"], 0) if framing == "confluent" else b""
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for one in objects:
            await client.post("/broker/topics/t/produce", header + compact(one).encode())
        source = {"topic": "t", "decode": {"type": "proto", "schema": "s", "encoding": "json", "framing": framing}}
        calls = calls_of(monkeypatch, ProtobufCodec, "decode")
        if endpoint == "query":
            found = await client.post("/broker/query", {"source": source, "transform": {"emit_rows": 10}})
            assert found["rows"] == objects[:3] + objects[4:]
            assert found["stats"]["undecodable"] == 1
        elif endpoint == "join":
            found = await client.post(
                "/broker/join", {"left": source, "right": source, "on": {"left_key": "n", "right_key": "n"}}
            )
            assert [row["key"] for row in found["rows"]] == ["1", "2", "2", "2", "2", "3"]
        else:
            await put(client, "s", {"source": source, "into": {"topic": "out"}})
            await until_read(client, "s")
            assert await records(client, "out") == objects[:3] + objects[4:]
    assert {(len(payload) > 100, on_loop) for payload, on_loop in calls} == {(False, True), (True, False)}


@pytest.mark.parametrize("kind", ["avro", "proto"])
async def test_the_codec_of_a_long_schema_is_built_in_a_thread(monkeypatch, kind):
    """With ``proto`` the schema is refused, for each of its values."""
    text = compact({"type": "record", "name": "R", "doc": "d" * 5000, "fields": [{"name": "n", "type": "int"}]})
    async with running() as client:
        schema = (await client.call("PUT", "/schemas/s", {"type": "avro", "schema": text}, ok=200)).json()
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for number in (schema["id"], 99, schema["id"]):
            await client.post("/broker/topics/t/produce", struct.pack(">BIB", 0, number, 2))
        calls = calls_of(monkeypatch, AvroCodec, "__init__")
        source = {"topic": "t", "decode": {"type": kind, "framing": "confluent"}}
        found = await client.post("/broker/query", {"source": source, "transform": {"emit_rows": 10}, "explain": True})
    reasons = [one["reason"] for one in found["explain"]["undecodable"]]
    if kind == "avro":
        assert (found["rows"], reasons) == ([{"n": 1}] * 2, ["no schema has the id 99"])
        assert [on_loop for _, on_loop in calls] == [False]
    else:
        refusal = "schema {0}: schema {0} has type avro, not proto".format(schema["id"])
        assert reasons == [refusal, "no schema has the id 99", refusal]


def test_a_large_value_in_many_windows_makes_small_steps(monkeypatch):
    """Scaled down by 100: values of 200 KiB in 100 windows use 20 MB of state."""
    monkeypatch.setattr(grouping_query, "MEMORY_BYTES", grouping_query.MEMORY_BYTES // 100)
    monkeypatch.setattr(grouping_query, "_MAX_STEP_GROUP_BYTES", grouping_query._MAX_STEP_GROUP_BYTES // 100)
    window = {"type": "hopping", "size_ms": 100, "slide_ms": 1, "time_field": "t", "allowed_lateness_ms": 0}
    aggregate = {"measures": [{"op": "last", "field": "v"}]}
    spec = read_stream({"source": {"topic": "t"}, "into": {"topic": "out"}, "window": window, "aggregate": aggregate})
    machine = grouping_query.GroupingQuery(spec, JsonCodec(Decode()))
    values = [json.dumps({"t": 1000 * at, "v": "v" * 2000}).encode() for at in range(1, 6)]
    starts, state = [], {}
    while values or machine.has_effects:
        del values[: machine.feed(Batch(0, 0, 0, values, [0] * len(values)))]
        effects = machine.take()
        assert len(effects.rows) <= 21
        assert sum(saved is not None for saved in effects.state.values()) <= 100
        starts += [json.loads(row.value)["window"]["start_ms"] for row in effects.rows]
        state |= effects.state
    assert starts == [1000 * at + ms for at in range(1, 5) for ms in range(-99, 1)]
    assert sum(saved is not None for saved in state.values()) == 100
