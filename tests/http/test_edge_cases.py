"""Unusual requests: edge cases of conditions, content negotiation and epochs, and their error messages."""

from __future__ import annotations

import pytest

from ayder.http.parsing.params import accepted, wants_stream
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import three_nodes

RAW = b"application/octet-stream"


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["PUT", "POST", "DELETE"])
@pytest.mark.parametrize("query", ["?cas=", "?cas", "?cas=&ttl_ms=5", "?ack=all&cas="])
async def test_an_empty_condition_is_not_treated_as_absent(method: str, query: str) -> None:
    """``?cas=$VERSION`` with an unset variable must not overwrite the current value."""
    async with running() as client:
        await client.post("/kv/app/k", b"precious")
        reply = await client.call(method, f"/kv/app/k{query}", b"", ok=400)
        assert (reply.json()["parameter"], reply.json()["outcome"]) == ("cas", "not_applied")
        assert (await client.get("/kv/app/k"))["cas"] == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    "etag", [b'"9223372036854775808"', b'"9999999999999999999"', b'W/"1"', b"*", b'"1", "2"', b"1", b'""', b""]
)
async def test_an_impossible_version_is_rejected(etag: bytes) -> None:
    async with running() as client:
        await client.post("/kv/app/k", b"precious")
        for method in ("PUT", "DELETE"):
            reply = await client.call(method, "/kv/app/k", b"", headers={b"if-match": etag}, ok=400)
            assert reply.json()["parameter"] == "If-Match"
        largest = await client.call("PUT", "/kv/app/k", b"", headers={b"if-match": b'"9223372036854775807"'}, ok=409)
        assert largest.json()["current"] == 1


async def test_an_etag_weakened_by_a_proxy_still_matches() -> None:
    async with running() as client:
        await client.post("/kv/app/k", b"v")
        for tags, status in ((b'W/"1"', 304), (b'"7", W/"1"', 304), (b'W/"7"', 200), (b'w/"1"', 200)):
            assert (await client.call("GET", "/kv/app/k", headers={b"if-none-match": tags})).status == status


# -- error messages ---------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("target", "body", "parameter", "expected"),
    [
        ("/broker/topics/t/produce?key=a+b%2Bc%zz", b"v", "key", "key: a % must be followed by two hexadecimal digits"),
        ("/broker/topics", b'{"name":"x","partitions":0}', "partitions", "partitions: must be an integer >= 1"),
        ("/broker/topics", b'{"name":"x","nmae":1}', "nmae", "nmae: unknown field; did you mean name?"),
        ("/broker/topics", b'{"name":"x","colour":1}', "colour", "colour: unknown field"),
        ("/broker/commit", b'[{"ofset":1}]', "[0].ofset", "[0].ofset: unknown field; did you mean offset?"),
        ("/broker/topics", b'{"partitions":1}', "name", "name: is required"),
        ("/broker/topics", b"[]", "body", "body: must be an object, not an array"),
        (
            "/broker/topics",
            b'{"name":"x","retention":{"ttl_ms":-1}}',
            "retention.ttl_ms",
            "retention.ttl_ms: must be an integer >= 0",
        ),
        (
            "/broker/topics",
            b'{"name":"x","retention":{"ttl":1}}',
            "retention.ttl",
            "retention.ttl: unknown field; did you mean ttl_ms?",
        ),
        ("/broker/commit", b'[{"topic":"t"}]', "[0].group", "[0].group: is required"),
    ],
)
async def test_an_error_names_the_parameter_or_field(target: str, body: bytes, parameter: str, expected: str) -> None:
    async with running() as client:
        reply = await client.post(target, body, ok=400)
        assert (reply["parameter"], reply["message"]) == (parameter, expected)


@pytest.mark.parametrize("target", ["/broker/topics", "/broker/commit", "/broker/query", "/broker/retention"])
async def test_a_missing_body_is_reported_as_empty(target: str) -> None:
    async with running() as client:
        reply = await client.post(target, b"", ok=400)
        assert (reply["error"], reply["message"]) == ("invalid_json", "the request body is empty; send a JSON document")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b'{"value":1}', "line 2: value: must be a string, not an integer"),
        (b'{"valeu":"a"}', "line 2: valeu: unknown field; did you mean value?"),
        (b"nonsense", "line 2: JSON is malformed: invalid character (byte 4)"),
    ],
)
async def test_a_rejected_line_names_its_field(line: bytes, expected: str) -> None:
    async with running() as client:
        headers = {b"content-type": b"application/vnd.ayder.records+ndjson"}
        body = b'{"value":"fine"}\n' + line
        reply = await client.call("POST", "/broker/topics/t/produce-ndjson", body, headers=headers, ok=400)
        assert (reply.json()["message"], reply.json()["line"]) == (expected, 2)


@pytest.mark.parametrize(("path", "name"), [("/schemas/ids/x", "id"), ("/schemas/a/versions/0", "version")])
async def test_an_invalid_number_in_a_path_is_reported_by_name(path: str, name: str) -> None:
    async with running() as client:
        reply = await client.get(path, ok=400)
        assert reply["parameter"] == name and reply["message"].startswith(f"{name}: must be a number")


async def test_an_unescaped_plus_in_a_time_zone_gets_a_hint() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        reply = await client.get("/broker/topics/t/0/records?from=time:2020-01-01T00:00:00+01:00", ok=400)
        assert reply["parameter"] == "from" and "%2B" in reply["message"]


# -- formats ------------------------------------------------------------------------------------------------------
def test_accept_is_ordered_by_weight_and_excludes_refused_types() -> None:
    assert accepted(b"a/b, C/D") == [b"a/b", b"c/d"]
    assert accepted(b"a/b;q=0.5, c/d;level=1;Q=0.75 ,e/f; q=0, g/h;q=0.000") == [b"c/d", b"a/b"]
    assert accepted(b"a/b;q=nonsense, c/d;q=0.999") == [b"a/b", b"c/d"]
    assert accepted(b"") == [b""]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("accept", "wanted"),
    [
        (b"text/event-stream", True),
        (b"Text/Event-Stream", True),
        (b"text/event-stream, */*", True),
        (b"application/json;q=0.9, text/event-stream", True),
        (b"text/event-stream, application/json", True),
        (b"application/json, text/event-stream", False),
        (b"application/x-ndjson, text/event-stream", False),
        (b"*/*, text/event-stream", False),
        (b"application/json;q=0, text/event-stream", True),
        (b"text/html, text/event-stream;q=0.9", True),
        (b"text/event-stream;q=0, application/json", False),
        (b"text/event-stream;q=0.5, application/json", False),
        (b"text/event-stream;q=0", False),
        (b"text/event-streams", False),
        (b"", False),
    ],
)
def test_a_stream_is_sent_only_if_the_client_accepts_it(accept: bytes, wanted: bool) -> None:
    assert wants_stream(accept) is wanted


async def test_accept_weights_select_the_format_of_values_and_pages() -> None:
    async with running() as client:
        await client.post("/kv/app/k", b"\xff")
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.produce("t", b"one")
        for accept, raw in ((b"application/json;q=0.1, " + RAW, True), (RAW + b";q=0, application/json", False)):
            value = await client.call("GET", "/kv/app/k", headers={b"accept": accept}, ok=200)
            assert (value.body == b"\xff") is raw
            page = await client.call("GET", "/broker/topics/t/0/records", headers={b"accept": accept}, ok=200)
            assert page.body.startswith(b'{"messages"') is not raw
            assert (await client.call("GET", "/kv/app?watch=1", headers={b"accept": b"text/event-stream;q=0, */*"})).status == 200
        refused = await client.call("GET", "/kv/app/k", headers={b"accept": RAW + b";q=0"}, ok=406)
        assert refused.json()["error"] == "not_acceptable"


# -- side effects of rejected requests --------------------------------------------------------------------------
@pytest.mark.parametrize("call", ["produce", "produce-ndjson"])
async def test_a_produce_with_an_epoch_never_auto_creates_the_topic(call: str) -> None:
    """Otherwise the producer of a deleted rocket topic would create a sealed topic of the same name."""
    async with running() as client:
        await client.post("/broker/topics", {"name": "gone", "partitions": 1, "storage": "rocket"})
        epoch = (await client.post(f"/broker/topics/gone/{call}?partition=0", b"v"))["epoch"]
        await client.call("DELETE", "/broker/topics/gone", ok=200)
        reply = await client.call("POST", f"/broker/topics/gone/{call}?partition=0&epoch={epoch}", b"v", ok=404)
        assert (reply.json()["error"], reply.json()["outcome"]) == ("topic_not_found", "not_applied")
        assert (await client.get("/broker/topics"))["topics"] == []


@pytest.mark.slow
async def test_a_tail_on_a_follower_reports_the_leader() -> None:
    """Otherwise the stream would end before its first record, and the client would reconnect every second."""
    async with three_nodes(cluster__forward=False) as cluster:
        leader = cluster.leader
        await leader.post("/broker/topics", {"name": "t", "partitions": 1})
        await leader.produce("t", b"one")
        await cluster.settle()
        for query in ("", "?consistency=local"):
            reply = await cluster.followers[0].call(
                "GET", f"/broker/topics/t/0/records{query}", headers={b"accept": b"text/event-stream"}, ok=503
            )
            assert reply.json()["error"] == "not_leader" and reply.json()["leader_url"]
        assert (await cluster.followers[0].get("/broker/topics/t/0/records?consistency=local"))["count"] == 1


# -- browsers -----------------------------------------------------------------------------------------------------
async def test_cors_allows_conditional_headers_and_exposes_etag() -> None:
    """A compare-and-set from a page of another origin: its headers pass the preflight, and ``ETag`` can be read."""
    origin = {b"origin": b"https://a.example"}
    async with running(scoped_tokens(), http__cors_origins="https://a.example") as client:
        asked = await client.call("OPTIONS", "/kv/app/k", headers=origin, ok=204)
        named = asked.headers[b"access-control-allow-headers"].decode().split(", ")
        assert {"authorization", "if-match", "if-none-match", "idempotency-key", "*"} <= set(named)
        assert b"PUT" in asked.headers[b"access-control-allow-methods"]
        await client.post("/kv/app/k", b"v")
        read = await client.call("GET", "/kv/app/k", headers={**origin, b"accept": RAW}, ok=200)
        assert read.headers[b"access-control-expose-headers"] == b"*" and read.headers[b"etag"] == b'"1"'
        stranger = await client.call("GET", "/kv/app/k", headers={b"origin": b"https://b.example", b"accept": RAW}, ok=200)
        assert not any(name.startswith(b"access-control") for name in stranger.headers)
