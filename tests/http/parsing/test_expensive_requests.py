"""Requests that expand to much work are limited, or processed in steps with the same results."""

import gzip
import json
import random

import msgspec
import pytest

from ayder.http.errors import error_response
from ayder.http.execution.threads import parse_if_quick
from ayder.http.handlers.produce import ndjson
from ayder.http.handlers.transaction_plan import TransactionBody
from ayder.http.parsing import content_codings, large_json
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.work_meter import UNMETERED
from tests.support.in_process import running

DECODE = msgspec.json.Decoder(TransactionBody).decode
WIDE = list(range(12))


def outcome(decode, *arguments):
    try:
        return decode(*arguments)
    except msgspec.ValidationError as error:
        return str(error)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "operation",
    [
        {"produce": {"topic": "t", "json": WIDE, "headers": {"a": "," * 20}, "key_b64": "YQ=="}},
        {"nack": {"topic": "t", "group": "g", "receipts": ["a,b,c,d", "e,f,g,h"], "delay_ms": None}},
        {"produce": {"json": WIDE}},
        {"produce": {"topic": 1, "json": WIDE}},
        {"produce": {"topic": "t", "json": WIDE, "other": 1}},
        {"produce": {"topic": "t", "json": WIDE, "headers": {"a": 1}}},
        {"put": {"namespace": "n", "json": WIDE, "ttl_ms": -1}},
        {"ack": {"topic": "t", "group": "g", "receipts": WIDE}},
        {"produce": WIDE},
        {"commit": {"topic": "t"}},
        WIDE,
    ],
)
@pytest.mark.parametrize("indent", [None, 1])
def test_decoding_in_steps_gives_the_same_values_and_errors(operation, indent, monkeypatch):
    monkeypatch.setattr(large_json, "_MAX_VALUES_PER_CALL", 4)
    text = json.dumps({"operations": [{}] * 5 + [operation], "idempotency_key": "k"}, indent=indent).encode()
    assert outcome(large_json.decode_in_steps, DECODE, text, UNMETERED, 6) == outcome(DECODE, text)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("target", "body", "status"),
    [
        ("/broker/transaction", b'{"operations":[' + b"{}," * 300_000 + b"{}]}", 413),
        ("/broker/queue/t/g/ack", b'{"receipts":[' + b'"ab",' * 200_000 + b'""]}', 400),
        ("/broker/topics/t/produce-ndjson", b'{"headers":{%b"":""}}' % b"".join(b'"%x":"",' % n for n in range(99_000)), 400),
    ],
    ids=["operations", "receipts", "headers"],
)
async def test_oversized_collections_are_rejected_before_they_are_built(target, body, status, memory_peak):
    async with running(topics__max_batch_records=100) as client:
        await client.produce("t", b"x")
        with memory_peak(6 * len(body)):
            await client.call("POST", target, body, headers={b"content-type": b"application/vnd.ayder.records+ndjson"}, ok=status)


@pytest.mark.slow
async def test_a_large_acknowledgement_works():
    async with running() as client:
        await client.produce("t", b"x")
        (record,) = (await client.post("/broker/queue/t/g/receive"))["messages"]
        body = json.dumps({"receipts": [record["receipt"]]}).encode() + b" " * 500_000
        assert (await client.post("/broker/queue/t/g/ack", body))["acked"] == 1


@pytest.mark.sampled
@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_a_cursor_counts_once_for_each_partition(storage):
    async with running(topics__max_batch_records=100) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1000, "storage": storage})
        await client.produce("t", b"x")
        cursor = (await client.get("/broker/topics/t/records?from=latest"))["next_cursor"]
        commits = [{"topic": "t", "group": f"g{number}", "cursor": cursor} for number in range(11)]
        requests = {"/broker/commit": list}
        if storage == "sealed":
            requests["/broker/transaction"] = lambda some: {"operations": [{"commit": one} for one in some]}
        for target, body in requests.items():
            assert (await client.post(target, body(commits), ok=413))["max_operations"] == 10_000
        assert (await client.get("/broker/groups"))["groups"] == []
        for target, body in requests.items():
            assert len((await client.post(target, body(commits[:10])))["results"]) == 10


@pytest.mark.slow
async def test_receipts_and_cursor_length_are_limited_in_a_transaction():
    async with running() as client:
        await client.produce("t", b"x")
        (record,) = (await client.post("/broker/queue/t/g/receive"))["messages"]
        ack = {"ack": {"topic": "t", "group": "g", "receipts": [record["receipt"]] * 7000}}
        assert (await client.post("/broker/transaction", {"operations": [ack] * 3}, ok=413))["max_receipts"] == 20_000
        ack["ack"]["receipts"] = [f"{2 * number:016x}{1:016x}" for number in range(5001)]
        assert "ranges" in (await client.post("/broker/transaction", {"operations": [ack] * 2}, ok=413))["message"]
        commit = {"commit": {"topic": "t", "group": "g", "cursor": "A" * 20_000}}
        assert "too long" in (await client.post("/broker/transaction", {"operations": [commit]}, ok=400))["message"]


@pytest.mark.parametrize("body", [b"\n" * 200_000 + b"x", b"{}" * 9000], ids=["empty lines", "objects"])
def test_a_small_body_that_is_slow_to_parse_leaves_the_event_loop(body):
    assert parse_if_quick(lambda meter: ndjson.split_lines(body, 10_000, b"application/json", meter)) is None
    assert parse_if_quick(lambda meter: ndjson.split_lines(b"line\n" * 10_000, 10_000, b"", meter)).count == 10_000


def test_a_brace_before_many_empty_lines_is_a_line():
    """A pattern that backtracks over the empty lines would exceed the time limit of the test."""
    assert ndjson.split_lines(b"{" + b"\n" * 500_000 + b"x", 10).each() == [b"{", b"x"]


def test_decompression_in_small_steps_loses_nothing(monkeypatch):
    monkeypatch.setattr(content_codings, "_INPUT_CHUNK_BYTES", 7)
    monkeypatch.setattr(content_codings, "_OUTPUT_STEP_BYTES", 10)
    chance = random.Random(1)
    for _ in range(100):
        members = [chance.randbytes(chance.randrange(4)) * chance.randrange(60) for _ in range(3)]
        whole = b"".join(members)
        assert content_codings.decompress("gzip", b"".join(map(gzip.compress, members)), len(whole)) == whole


def test_errors_abbreviate_the_input_they_echo():
    echo = "x" * 1_000_000
    error = AyderError(ErrorCode.INVALID_REQUEST, f"bad {echo}: fix it", parameter=echo, refused=[{"receipt": echo}, 1])
    body = error_response(error).body
    reply = json.loads(body)
    assert len(body) < 8000 and reply["refused"][1] == 1
    assert reply["message"].startswith("bad x") and reply["message"].endswith("x: fix it")
