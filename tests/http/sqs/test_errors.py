"""Errors have the request's protocol wherever they are raised, and a forbidden character fails only its own batch entry."""

import json
from xml.etree import ElementTree

import pytest

from ayder.config.settings import HttpConfig
from ayder.http.connection.http1 import Connection
from ayder.http.connection.server_state import ServerState
from ayder.http.messages import Request
from ayder.http.router import Match
from ayder.http.sqs import dispatch
from ayder.http.sqs.route import ROUTES
from tests.http.toy import MemoryTransport, read_answers
from tests.support.sqs import error_name, signed_headers

PROTOCOLS = {
    "json": b"POST / HTTP/1.1\r\nX-Amz-Target: AmazonSQS.SendMessage\r\n",
    "form": b"POST / HTTP/1.1\r\nContent-Type: application/x-www-form-urlencoded\r\n",
    "queue URL": b"POST /123456789012/q HTTP/1.1\r\nAuthorization: AWS4-HMAC-SHA256 x\r\n",
    "neither": b"POST / HTTP/1.1\r\n",
}


def format_of(body):
    if body.startswith(b"<"):
        return "xml" if ElementTree.fromstring(body).findtext(".//{*}Code") else None
    return "json" if "__type" in json.loads(body) else "native"


def rejection(sqs, wire):
    server, transport = ServerState(sqs.client.application, HttpConfig()), MemoryTransport()
    server.bodies.add(server.bodies.limit)
    Connection(server, transport, "127.0.0.1", takes_over=False).data_received(wire)
    (response,) = read_answers(transport.output)
    return response.status, format_of(response.body)


async def test_an_error_before_the_handler_has_the_protocol_of_the_request(sqs):
    for protocol, expected in {"json": "json", "form": "xml", "queue URL": "xml", "neither": "native"}.items():
        for status, rest in [
            (413, b"Content-Length: 99999999\r\n\r\n"),
            (503, b"Content-Length: 900000\r\n\r\n" + b"x" * 200_000),
            (415, b"Content-Encoding: unknown\r\nContent-Length: 1\r\n\r\nx"),
            (400, b"Transfer-Encoding: chunked\r\n\r\nx\r\n"),
            (400, b"Content-Length: x\r\n\r\n"),
            (431, b"Long: " + b"x" * 20_000 + b"\r\n\r\n"),
        ]:
            assert rejection(sqs, PROTOCOLS[protocol] + b"Host: localhost\r\n" + rest) == (status, expected), protocol
    assert rejection(sqs, b"GET /?Action=SendMessage&MessageBody=%b HTTP/1.1\r\n\r\n" % (b"x" * 9000)) == (414, "xml")


@pytest.mark.contained_failures
async def test_an_internal_error_has_the_protocol_of_the_request(sqs, monkeypatch):
    monkeypatch.setattr(dispatch, "verify", None)
    assert error_name(await sqs.request("ListQueues", {})) == "InternalFailure"
    assert b"<Code>InternalFailure</Code>" in (await sqs.query("ListQueues", {})).body


async def test_an_error_from_the_parsing_thread_keeps_its_name(sqs):
    assert await sqs.error("SendMessageBatch", "q", Entries=[{}] * 100_000) == "TooManyEntriesInBatchRequest"
    assert b"<Code>MalformedQueryString</Code>" in (await sqs.query("SendMessage", {"MessageBody": b"\xff" * 50_000})).body


@pytest.mark.sampled
@pytest.mark.parametrize("character", [rb"\u0000", rb"\ud800", rb"\udc00\ud800", rb"\uffff", b"\1", b"\xff", b"\xed\xa0\x80"])
async def test_a_forbidden_character_in_json_fails_only_its_entry(sqs, character):
    await sqs.create("q")
    attributes = [{"a": {"DataType": "String", "StringValue": "@"}}, {"a": {"DataType": "String.@", "StringValue": "v"}}]
    attributes.append({"@": {"DataType": "String", "StringValue": "v"}})
    messages = [{"MessageBody": "😀\ufffd\\ud800"}, {"MessageBody": "a@"}, {"MessageBody": "m", "MessageGroupId": "@"}]
    messages += [{"MessageBody": "m", "MessageAttributes": one} for one in attributes]
    entries = [{"Id": str(at), **message} for at, message in enumerate(messages)]
    body = json.dumps({"QueueUrl": "q", "Entries": entries}).encode().replace(b"@", character)
    result = (await sqs.post(body, signed_headers("SendMessageBatch", body))).json()
    assert [entry["Id"] for entry in result["Failed"]] == [*"12345"]
    assert result["Failed"][0]["Code"] == "InvalidMessageContents"
    assert await sqs.bodies("q") == ["😀\ufffd\\ud800"]


@pytest.mark.sampled
@pytest.mark.parametrize("character", [b"\0", b"\xff", b"\xed\xa0\x80", b"\xef\xbf\xbe"])
async def test_a_forbidden_character_in_a_form_fails_only_its_entry(sqs, character):
    await sqs.create("q")
    fields = {"1.Id": "bad", "1.MessageBody": b"a" + character, "2.Id": "good", "2.MessageBody": "é"}
    entries = {f"SendMessageBatchRequestEntry.{name}": value for name, value in fields.items()}
    reply = await sqs.query("SendMessageBatch", {"QueueUrl": "q", **entries})
    failed = ElementTree.fromstring(reply.body).find(".//{*}BatchResultErrorEntry")
    assert (failed.findtext("{*}Id"), failed.findtext("{*}Code")) == ("bad", "InvalidMessageContents")
    assert await sqs.bodies("q") == ["é"]


@pytest.mark.parametrize("size", [200_000, 600_000])
async def test_a_verified_request_is_not_limited_to_the_share_of_public_endpoints(sqs, size):
    await sqs.create("q")
    budget = sqs.client.application.bodies
    share = budget.for_request(Request("POST", b"/", b"", {}, route=Match(ROUTES[0], ())))
    share.add(share.limit)
    await sqs.send("q", "x" * size)
    assert budget.held == share.held == share.limit
