"""What log shippers need: large batches, raw lines and optional keys."""

import gc
import os
import random

import pytest
import trio

from ayder.cli.parsing.record_input import batches as cli_batches
from ayder.http.handlers.produce import batches
from ayder.http.handlers.produce.ndjson import KeyField, keyed_records, raw_lines
from tests.http.handlers.produce.stored_records import values, with_topic
from tests.support.in_process import running

BATCH = "/broker/topics/t/produce-ndjson"
JSON = {b"content-type": b"application/json"}
FORMS = {
    "lines": ("", lambda count: b"{}\n" * count),
    "raw": ("format=lines", lambda count: b"\xff\r\n" * count),
    "array": ("", lambda count: b"[%b{}]" % (b"{}," * (count - 1))),
    "keyed": ("key_field=k", lambda count: b'{"k":1}\n' * count),
    "typed": ("format=records", lambda count: b'{"value":""}\n' * count),
    "csv": ("format=csv", lambda count: b"a,b\n" + b"1,2\n" * count),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("settings", "limit"), [({}, 100_000), ({"topics__max_batch_records": 10_000}, 10_000)])
async def test_a_batch_may_have_100000_records_unless_the_limit_is_set(form, settings, limit):
    query, body_of = FORMS[form]
    async with running(**settings) as client:
        refused = await client.call("POST", f"{BATCH}?partition=0&{query}", body_of(limit + 1), headers=JSON, ok=413)
        assert refused.json()["max_records"] == limit
        stored = await client.call("POST", f"{BATCH}?partition=0&{query}", body_of(limit), headers=JSON, ok=200)
        assert (stored.json()["first_offset"], stored.json()["count"]) == (0, limit)


@pytest.mark.parametrize("storage", [None, "sealed", "rocket"], ids=["new topic", "sealed", "rocket"])
async def test_many_records_are_not_prepared_on_the_event_loop(storage, monkeypatch):
    calls = []

    def watch(function):
        def watched(*arguments):
            calls.append((function.__name__, trio.lowlevel.in_trio_task()))
            return function(*arguments)

        monkeypatch.setattr(batches, function.__name__, watched)

    watch(batches.with_defaults)
    watch(batches.by_partition)
    monkeypatch.setattr(batches, "_MAX_RECORDS_ENCODED_INLINE", 2)
    async with running() as client:
        if storage:
            await client.post("/broker/topics", {"name": "t", "storage": storage})
        await client.post(f"{BATCH}?key_field=k", b'{"k":1}\n' * 3)
    assert calls == [("with_defaults", False), ("by_partition", False)]


def test_parsed_records_do_not_lengthen_garbage_collections():
    (line,) = keyed_records(raw_lines(b'{"k":1}', 1), KeyField("k", False), 10)
    assert not gc.is_tracked(line)
    assert not gc.is_tracked(line.record)


def test_raw_lines_are_those_that_the_command_line_sends():
    chance = random.Random(1)
    for _ in range(200):
        body = b"".join(chance.choices([b"\n", b"\r", b" ", b'"', b"{", b"\0", b"\xef\xbb\xbf", b"\xff\xfe"], k=12))
        with open(os.devnull, "rb") as rest:
            sent = [line for batch in cli_batches(rest.fileno(), 100, None, body) for line in batch.lines]
        assert raw_lines(body, 100).each() == sent


@pytest.mark.parametrize(
    ("body", "content_type"),
    [
        (b'{"a":"caf\xe9"}', b"text/plain"),
        (b'{\n  "a": 1,\n  "b": 2,', b"text/plain"),
        (b'// a comment\n[\n{"a":1}\n]', b"application/json"),
        (b'[{"a":1}]', b"application/x-www-form-urlencoded"),
        (b"\xff\xfe{", b"text/plain"),
        (b"\x1b[0m\nnext", b"application/msgpack"),
    ],
)
async def test_an_error_that_raw_lines_avoid_names_them(body, content_type):
    headers = {b"content-type": content_type}
    async with running() as client:
        refused = await client.call("POST", BATCH, body, headers=headers)
        assert "format=lines" in refused.json()["message"]
        await client.call("POST", f"{BATCH}?partition=0&format=lines", body, headers=headers, ok=200)
        assert await values(client) == body.split(b"\n")


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_a_batch_of_only_empty_raw_lines_succeeds(storage):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        await client.produce("t", b"first")
        for query, body in (("", b""), ("", b"\n\r\n"), ("&key_field=k", b"\n")):
            stored = await client.post(f"{BATCH}?format=lines{query}", body)
            assert (stored["first_offset"], stored["count"]) == (1, 0)
        assert await values(client) == [b"first"]


@pytest.mark.parametrize("line", [b"{}", b"text", b'{"k":null}', b'{"k":[1]}', b'{"k":"\xe9"}', b'{"k":"too long"}'])
async def test_an_optional_key_is_left_out_if_it_is_missing_or_invalid(line):
    target = f"{BATCH}?partition=0&format=lines&key_field=k"
    lines = [b'{"k":"a"}', line]
    async with running(topics__max_key_bytes=4) as client:
        await with_topic(client)
        assert "key_optional=1" in (await client.post(target, b"\n".join(lines), ok=400))["message"]
        await client.post(f"{target}&key_optional=1", b"\n".join(lines))
        assert await values(client) == lines
        assert [record.get("key") for record in (await client.get("/broker/topics/t/0/records"))["messages"]] == ["a", ""]


async def test_a_compressed_file_is_not_cut_into_raw_lines():
    async with running() as client:
        assert "Content-Encoding" in (await client.post(f"{BATCH}?format=lines", b"\x1f\x8b\x08 a\nb", ok=400))["message"]
