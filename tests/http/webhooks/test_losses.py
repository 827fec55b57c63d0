"""Keys, deletions and order through webhooks, and the warnings about those that a hook loses."""

from __future__ import annotations

import json

import pytest
import trio

from tests.http.webhooks.hooks import (
    SECRET,
    URL_SECRET,
    configured,
    drained,
    entry,
    prepare,
    receiving,
    records,
    secret_file,
    send,
)
from tests.support.waiting import until

URL = f"/hooks/in/{URL_SECRET}"
DEBEZIUM = {"source": "/debezium/postgresql/shop", "type": "io.debezium.connector.postgresql.DataChangeEvent"}
OTHER_SENDER = {"source": "/shop", "type": "order.placed"}


@pytest.fixture
def inbound(tmp_path):
    files = [secret_file(tmp_path, "url", URL_SECRET)]
    return lambda **fields: entry("in", name="in", topic="t", scheme="url", secret_files=files, **fields)


@pytest.fixture
def outbound(tmp_path):
    files = [secret_file(tmp_path, "secret", SECRET)]
    return lambda url, **fields: entry("out", topic="t", group="g", url=url, secret_files=files, **fields)


def structured(data, **attributes):
    return json.dumps({"id": "1", "data": data, **attributes}).encode(), {"content-type": "application/cloudevents+json"}


def binary(data, **attributes):
    return json.dumps(data).encode(), {f"ce-{name}": value for name, value in {"id": "1", **attributes}.items()}


def logged_losses(caplog):
    return [record for record in caplog.records if "has lost" in record.getMessage()]


async def test_key_fields_give_the_key_and_its_partition(tmp_path, inbound):
    events = [{"tenant": tenant, "row": {"id": 7}, "n": n} for n in range(3) for tenant in ("a", "b|c", "é")]
    async with configured(tmp_path, inbound(key_fields=["tenant", "row.id"])) as node:
        responses = [(await send(node.client, URL, json.dumps(event).encode(), {})).json() for event in events]
        produced = await node.client.call("POST", "/broker/topics/t/produce?key=a%7C7", b"{}", ok=200)
        stored = await records(node.client, "t")
        assert "hint" not in await node.status("in")
    assert not any("warning" in response for response in responses)
    assert {record["key"] for record in stored} == {"a|7", "b\\|c|7", "é|7"}
    assert {record["partition"] for record in stored if record["key"] == "a|7"} == {produced.json()["partition"]}


@pytest.mark.parametrize(
    ("fields", "query", "body", "headers", "words"),
    [
        (["id"], "", b'{"ts_ms":1}', {}, "without a key"),
        (["id"], "", b'{"id":null}', {}, "without a key"),
        (["id"], "", b'[{"id":1}]', {}, "without a key"),
        (["id"], "", b"\xff", {}, "without a key"),
        (["id"], "", b'{"id":"%b"}' % (b"x" * 70_000), {}, "too long"),
        ([], "?key=ann", b"{}", {}, "not a parameter"),
        ([], "?a=%zz&key_field=id", b'{"id":1}', {}, "not a parameter"),
        ([], "", b"{}", {"ayder-tombstone": "1"}, "live records"),
    ],
    ids=["missing", "null", "batch", "binary", "long", "key", "key_field", "tombstone"],
)
async def test_a_loss_is_counted_and_warned_of_once(tmp_path, inbound, caplog, fields, query, body, headers, words):
    async with configured(tmp_path, inbound(key_fields=fields)) as node:
        first, second = [(await send(node.client, URL + query, body, headers)).json() for _ in range(2)]
        assert [record["key"] for record in await records(node.client, "t")] == ["", ""]
        hint = (await node.status("in"))["hint"]
        await node.reconfigure(inbound(key_fields=["corrected"]))
        assert "hint" not in await node.status("in")
    assert words in first["warning"]
    assert "warning" not in second
    assert hint == f"{first['warning']} (2 so far)"
    assert len(logged_losses(caplog)) == 1


async def test_the_parameters_of_a_sender_cause_no_warning(tmp_path, inbound):
    async with configured(tmp_path, inbound()) as node:
        assert "warning" not in (await send(node.client, URL + "?api_key=1&keys=2&key=", b"{}", {})).json()


@pytest.mark.parametrize("mode", [structured, binary])
async def test_debezium_events_that_share_an_id_are_each_stored_once(tmp_path, inbound, mode):
    async with configured(tmp_path, inbound()) as node:
        responses = [(await send(node.client, URL, *mode({"id": row}, **DEBEZIUM))).json() for row in (1, 2, 1, 3, 2)]
        assert "hint" not in await node.status("in")
    assert [response["duplicate"] for response in responses] == [False, False, True, False, True]


@pytest.mark.parametrize("mode", [structured, binary])
@pytest.mark.parametrize(
    ("data", "attributes", "is_duplicate"),
    [
        (1, {"time": "later", "attempt": "2"}, True),
        (2, {}, False),
        (1, {"type": "order.paid"}, False),
        (1, {"subject": "another"}, False),
    ],
    ids=["retry", "data", "type", "subject"],
)
async def test_an_event_that_reuses_an_id_is_stored_once(tmp_path, inbound, mode, data, attributes, is_duplicate):
    first = mode(1, time="noon", **OTHER_SENDER)
    second = mode(data, **OTHER_SENDER | attributes)
    async with configured(tmp_path, inbound()) as node:
        responses = [(await send(node.client, URL, *event)).json() for event in (first, second, first, second)]
        assert len(await records(node.client, "t")) == (1 if is_duplicate else 2)
    assert [response["duplicate"] for response in responses] == [False, is_duplicate, True, True]


async def test_a_request_marks_a_tombstone_and_gives_the_position(tmp_path, outbound):
    marks = [{}, {"ayder-tombstone": "1"}, {"Ayder-Tombstone": ""}, {"ayder-tombstone": "\n"}, {"ayder-offset": "99"}]
    async with receiving() as receiver, configured(tmp_path, "") as node:
        await prepare(node, [{"key": "k", "value": "{}", "partition": 1, "headers": mark} for mark in marks], 2, order="key")
        await node.reconfigure(outbound(receiver.url, key_header="X-Key"))
        await drained(node)
        assert "hint" not in node.outbound()
    assert [call.headers.get("ayder-tombstone") for call in receiver.calls] == [None, "1", "1", "1", None]
    assert [call.headers["ayder-offset"] for call in receiver.calls] == ["0", "1", "2", "3", "4"]
    assert {call.headers["ayder-partition"] for call in receiver.calls} == {"1"}


@pytest.mark.parametrize(("keys", "is_lost"), [("aaa", True), ("abc", False)])
async def test_an_unordered_hook_warns_only_once_a_key_was_out_of_order(tmp_path, outbound, caplog, keys, is_lost):
    last_was_accepted = trio.Event()

    async def respond(call):
        if call.body != b"2":
            await last_was_accepted.wait()
        return 204

    async with receiving(respond) as receiver, configured(tmp_path, "") as node:
        await prepare(node, [{"key": key, "value": str(n)} for n, key in enumerate(keys)])
        await node.reconfigure(outbound(receiver.url, key_header="X-Key"))
        await until(lambda: node.outbound()["delivered"] == 1)
        last_was_accepted.set()
        await drained(node)
        assert ("--order key" in node.outbound().get("hint", "")) == is_lost
        await node.client.call("PATCH", "/broker/queue/t/g", {"order": "key"}, ok=200)
        assert "hint" not in node.outbound()
    assert len(logged_losses(caplog)) == is_lost


@pytest.mark.parametrize(
    ("key_header", "expected"),
    [
        ("", [{}, {"ayder-key": "%C3%A9%201"}, {"ayder-key": "2"}]),
        ("X-Key", [{"x-key": key} for key in ("0", "%C3%A9%201", "2")]),
    ],
    ids=["default", "key_header"],
)
async def test_a_tombstone_carries_its_key(tmp_path, outbound, key_header, expected):
    tombstone = {"headers": {"ayder-tombstone": "1"}}
    typed = [{"key": "0", "value": "{}"}, {"key": "é 1", "value": "", **tombstone}, {"key": "2", "value": "{}", **tombstone}]
    async with receiving() as receiver, configured(tmp_path, "") as node:
        await prepare(node, typed, order="partition")
        await node.reconfigure(outbound(receiver.url, key_header=key_header))
        await drained(node)
        assert "hint" not in node.outbound()
    assert [{name: value for name, value in call.headers.items() if "key" in name} for call in receiver.calls] == expected
