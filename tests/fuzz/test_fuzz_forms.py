"""The parsers of forms, SQS bodies and chunked bodies agree with independent implementations, and raise only their own errors."""

import hmac
import json
from contextlib import suppress
from unittest.mock import patch
from urllib.parse import parse_qsl, quote_plus, unquote_to_bytes

import h11
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.config.webhook_settings import InboundHookConfig
from ayder.http.handlers import webhooks
from ayder.http.messages import Request
from ayder.http.parsing import forms
from ayder.http.sqs import json_protocol, query_protocol
from ayder.http.sqs.errors import SqsError
from ayder.http.webhooks.signatures import Message
from ayder.model.errors import AyderError
from ayder.model.work_meter import UNMETERED
from tests.http.toy import Client
from tests.support.drawn import drawn


def joined(*pieces):
    return st.lists(st.sampled_from(pieces) | st.binary(max_size=2), max_size=30).map(b"".join)


FIELD = joined(b"%", b"%", b"=", b"+", b"_", b"4", b"1", b"f", b"G", b"%3D", b"%25", b"%C3%A9", b"\r\n", b" ", b"=\n", b"\0")
JSON = st.recursive(
    st.none() | st.integers(-9, 9) | st.text('",[{\\é&=+%', max_size=5),
    lambda inner: st.lists(inner, min_size=1) | st.dictionaries(st.text('",\\', max_size=2), inner, min_size=1),
    max_leaves=12,
)


def parse_form(body):
    return query_protocol.parse_request(Request("POST", b"/", b"", {}, body), UNMETERED)


@pytest.mark.slow
@drawn(400)
@given(FIELD, st.integers(3, 12))
def test_a_field_is_decoded_as_urllib_does_wherever_it_is_sliced(field, slice_bytes):
    with patch.object(forms, "_SLICE_BYTES", slice_bytes):
        assert forms.form_decoded(field, UNMETERED) == unquote_to_bytes(field.replace(b"+", b" "))


@pytest.mark.slow
@drawn(200)
@given(st.lists(FIELD.map(lambda field: field.replace(b"&", b"").decode("ascii", "ignore")), max_size=3))
def test_an_sqs_form_has_the_parameters_that_urllib_finds(values):
    form = "&&".join(["Action=SendMessage", *(f"N%61me+{at}={value}" for at, value in enumerate(values))])
    try:
        expected = "SendMessage", dict(parse_qsl(form, keep_blank_values=True, errors="strict"))
    except UnicodeDecodeError:
        expected = "MalformedQueryString"
    try:
        assert parse_form(form.encode()) == expected
    except SqsError as error:
        assert error.name == expected


@pytest.mark.slow
@drawn(400)
@given(joined(b"&", b"&", b"=", b".", b".1", b".2", b"&Tag", b"&Attribute", b"&TagKey", b"Entries", b".Name", b".Value", b"%FF"))
def test_any_sqs_form_is_parsed_or_gets_an_sqs_error(form):
    with suppress(SqsError):
        assert parse_form(b"Action=SendMessageBatch&" + form)[0] == "SendMessageBatch"


def values_in(value):
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return len(inner) + sum(map(values_in, inner))


@pytest.mark.slow
@drawn(100)
@given(JSON, st.integers(1, 12))
def test_the_limit_on_json_values_ignores_the_content_of_strings(value, limit):
    with patch.object(json_protocol, "_MAX_VALUES", limit):
        assert json_protocol._has_too_many_values(json.dumps(value).encode()) == (values_in(value) > limit)


@pytest.mark.slow
@drawn(100)
@given(JSON, st.booleans(), st.integers(0, 2))
def test_form_as_json_stores_the_payload_unchanged_or_rejects_it(value, ascii_only, cut):
    text = json.dumps([value], ensure_ascii=ascii_only)
    text = text[: len(text) - cut]
    body = b"payload=" + quote_plus(text).encode()
    signature = b"sha256=" + hmac.new(b"key", body, "sha256").hexdigest().encode()
    headers = {b"content-type": b"application/x-www-form-urlencoded", b"x-hub-signature-256": signature}
    config = InboundHookConfig(name="a", topic="t", scheme="github", secret_files=("unused",), form_as_json=True)
    try:
        stored = webhooks._verify([b"key"], Message(config, headers, body, b"", 0), UNMETERED).value
    except AyderError:
        stored = None
    assert stored == (None if cut else text.encode())


CHUNKED_HEAD = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
CHUNK = st.builds(
    lambda size_line, content: size_line % len(content) + b"\r\n" + content + b"\r\n",
    st.sampled_from([b"%x", b"%X", b"00%x", b"%x;a=b"]),
    joined(b"\r\n", b"0\r\n\r\n", b"abc").filter(bool),
)
CHUNKED = st.builds(lambda chunks, trailer: b"".join(chunks) + b"0\r\n" + trailer + b"\r\n", st.lists(CHUNK, max_size=4),
                    st.sampled_from([b"", b"A: b\r\n"]))  # fmt: skip


def first_body(wire, piece_bytes):
    client = Client.open()
    client.send(CHUNKED_HEAD)
    for at in range(0, len(wire), piece_bytes):
        client.send(wire[at : at + piece_bytes])
    return next((request.body for request in client.application.seen), None)


def body_by_h11(wire):
    connection, body = h11.Connection(h11.SERVER), b""
    connection.receive_data(CHUNKED_HEAD + wire)
    while not isinstance(event := connection.next_event(), h11.EndOfMessage):
        assert event is not h11.NEED_DATA
        body += getattr(event, "data", b"")
    return body


@pytest.mark.slow
@drawn(100)
@given(CHUNKED, st.integers(1, 40))
def test_a_chunked_body_is_read_as_h11_reads_it_however_it_arrives(wire, piece_bytes):
    assert first_body(wire, piece_bytes) == body_by_h11(wire)


@pytest.mark.slow
@drawn(200)
@given(CHUNKED, st.integers(1, 40), st.integers(0, 999), st.sampled_from([b"", b"\n", b"\r", b"0", b"1", b" ", b";", b"-", b"x"]))
def test_a_damaged_chunked_body_is_accepted_only_if_h11_reads_the_same(wire, piece_bytes, at, replacement):
    at %= len(wire)
    wire = wire[:at] + replacement + wire[at + 1 :]
    body = first_body(wire, piece_bytes)
    assert body == first_body(wire, len(wire))
    assert body is None or body == body_by_h11(wire)
