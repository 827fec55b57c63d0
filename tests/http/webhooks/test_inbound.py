"""Inbound webhooks: verification, deduplication, stored headers, limits and secrecy."""

from __future__ import annotations

import hmac
import json
import logging
import time
from datetime import UTC, datetime, timedelta

import pytest
import trio

from ayder.http.connection.listener import HttpServer
from ayder.http.handlers import webhooks as handlers
from ayder.http.messages import Request
from ayder.http.middleware.body_budget import BodyBudget, Reservation
from ayder.http.router import Match
from ayder.model.errors import AyderError
from tests.http.sockets import connect, read_some
from tests.http.webhooks.hooks import OTHER_SECRET, SECRET, URL_SECRET, configured, entry, records, secret_file, send, signed
from tests.support.waiting import until

BODY = b'{"id": "evt_1",  "amount": 1.50, "name": "Zo\xc3\xab"}\n'


def github(delivery: str, body: bytes, secret: str = SECRET, age_s: int = 0) -> dict[str, str]:
    signature = hmac.new(secret.encode(), body, "sha256").hexdigest()
    return {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Delivery": delivery, "X-GitHub-Event": "push"}


def stripe(_delivery: str, body: bytes, secret: str = SECRET, age_s: int = 0) -> dict[str, str]:
    at = int(time.time()) - age_s
    signature = hmac.new(secret.encode(), b"%d." % at + body, "sha256").hexdigest()
    return {"Stripe-Signature": f"t={at},v1={'0' * 64},v1={signature},v0={'1' * 64}"}


def standard(delivery: str, body: bytes, secret: str = SECRET, age_s: int = 0) -> dict[str, str]:
    headers = signed(delivery, body, secret, datetime.now(UTC) - timedelta(seconds=age_s))
    return {**headers, "webhook-signature": f"v1a,AAAA v1,AAAA {headers['webhook-signature']}"}


SIGNERS = {"github": github, "stripe": stripe, "standard": standard}


@pytest.fixture
def toml(tmp_path):
    files = [secret_file(tmp_path, "secret", SECRET)]
    url = entry(
        "in",
        name="url",
        topic="url",
        scheme="url",
        secret_files=[secret_file(tmp_path, "url", URL_SECRET)],
        keep_headers=["X-Shop"],
    )
    return "".join(entry("in", name=scheme, topic=scheme, scheme=scheme, secret_files=files) for scheme in SIGNERS) + url


@pytest.mark.sampled
@pytest.mark.parametrize("scheme", SIGNERS)
@pytest.mark.parametrize("padding", [0, 300_000], ids=["small", "large"])
async def test_an_event_is_stored_once_and_a_forged_one_never(tmp_path, toml, scheme, padding):
    sign, target, body = SIGNERS[scheme], f"/hooks/{scheme}", BODY + b" " * padding
    async with configured(tmp_path, toml) as node:
        for content, headers in (
            (body.replace(b"1.50", b"1.5"), sign("d1", body)),
            (body, sign("d1", body, OTHER_SECRET)),
            (body, dict.fromkeys(sign("d1", body), "\xff,=")),
            (body, {"Authorization": "Bearer dev"}),
        ):
            reply = await send(node.client, target, content, headers)
            assert (reply.status, reply.json()["outcome"]) == (401, "not_applied")
        assert (await node.client.get("/broker/topics"))["topics"] == []
        bodies = (body, body, body + b" ")  # a redelivery may be formatted differently
        replies = [await send(node.client, f"{target}?ack=leader&key=k", one, sign("d1", one)) for one in bodies]
        assert [(one.status, one.json()["duplicate"]) for one in replies] == [(200, False), (200, True), (200, True)]
        assert [one["value"].encode() for one in await records(node.client, scheme)] == [body]
        status = await node.status("in", list(SIGNERS).index(scheme))
        assert (status["stored"], status["duplicates"]) == (1, 2)
        assert status["rejected"] == {"bad_signature": 3, "missing_signature": 1}
        metrics = (await node.client.call("GET", "/metrics")).body.decode()
        assert f'ayder_webhook_rejections_total{{hook="{scheme}",reason="bad_signature"}} 3.0' in metrics
        assert f'ayder_webhook_events_total{{hook="{scheme}",result="duplicate"}} 2.0' in metrics


@pytest.mark.parametrize("scheme", ["stripe", "standard"])
async def test_the_timestamp_may_differ_by_five_minutes(tmp_path, toml, scheme):
    async with configured(tmp_path, toml) as node:
        for age_s, status in ((400, 401), (-400, 401), (200, 200), (-200, 200)):
            assert (await send(node.client, f"/hooks/{scheme}", BODY, SIGNERS[scheme]("d", BODY, age_s=age_s))).status == status


async def test_svix_header_names_are_accepted(tmp_path, toml):
    async with configured(tmp_path, toml) as node:
        headers = {name.replace("webhook", "svix"): value for name, value in signed("m1", BODY).items()}
        assert (await send(node.client, "/hooks/standard", BODY, headers)).status == 200
        assert (await records(node.client, "standard"))[0]["headers"] == {"webhook-id": "m1"}


async def test_only_the_listed_headers_are_stored(tmp_path, toml):
    kept = {"content-type": "multipart/form-data; boundary=b", "ce-type": "order", "x-shop": "7", "x-github-event": "push"}
    dropped = {
        "authorization": "Basic eDp5",
        "cookie": "a=b",
        "ayder-header-ayder-only-for": "g",
        "ayder-erased": "",
        "x-other": "1",
    }
    async with configured(tmp_path, toml) as node:
        assert (await send(node.client, f"/hooks/url/{URL_SECRET}", b"v", kept | dropped)).status == 200
        assert (await records(node.client, "url"))[0]["headers"] == kept


async def test_a_secret_url_deduplicates_cloud_events_by_source_id_and_data(tmp_path, toml):
    structured = {"content-type": "application/cloudevents+json; charset=utf-8"}
    async with configured(tmp_path, toml) as node:
        for body, headers, duplicate in (
            (b"1", {}, False),
            (b"1", {}, False),
            (b"1", {"ce-source": "/a", "ce-id": "b1"}, False),
            (b"1", {"ce-source": "/a", "ce-id": "b1"}, True),
            (b"2", {"ce-source": "/a", "ce-id": "b1"}, False),
            (b"1", {"ce-source": "/ab", "ce-id": "1"}, False),
            (b'{"source":"/a","id":"b1","data":1}', structured, True),
            (b"[" * 100_000, structured, False),
        ):
            assert (await send(node.client, f"/hooks/url/{URL_SECRET}", body, headers)).json()["duplicate"] is duplicate


async def test_hooks_that_share_a_topic_do_not_share_delivery_ids(tmp_path):
    files = [secret_file(tmp_path, "secret", SECRET)]
    async with configured(
        tmp_path, "".join(entry("in", name=n, topic="t", scheme="standard", secret_files=files) for n in "ab")
    ) as node:
        for name in "ab":
            assert (await send(node.client, f"/hooks/{name}", BODY, signed("1", BODY))).json()["duplicate"] is False


async def test_the_url_secret_is_required_and_never_repeated(tmp_path, toml, caplog, monkeypatch):
    caplog.set_level(logging.DEBUG)
    async with configured(tmp_path, toml) as node:
        replies = []
        for target, status in (
            ("/hooks/url", 401),
            (f"/hooks/url/{URL_SECRET}x", 401),
            (f"/hooks/uri/{URL_SECRET}", 404),
            (f"/hooks/github/{URL_SECRET}", 404),
            (f"/hook/url/{URL_SECRET}", 404),
            (f"/hooks/url/{URL_SECRET}/more", 404),
            (f"/hooks//{URL_SECRET}", 400),
        ):
            replies.append(await node.client.call("POST", target, b"v", ok=status))
        monkeypatch.setattr(handlers, "_produce", lambda *_: 1 / 0)
        for prefix in ("/hooks/url", "//%68ooks/url"):
            replies.append(await node.client.call("POST", f"{prefix}/{URL_SECRET}", b"v", ok=500))
        replies += [await node.client.call("GET", target) for target in ("/metrics", "/broker/webhooks", "/ready")]
        assert await records(node.client, "url") == []
    assert [record.path for record in caplog.records if hasattr(record, "error_id")] == ["/hooks/url/..."] * 2
    assert URL_SECRET not in repr(replies) + repr([vars(record) for record in caplog.records])


async def test_a_response_means_durable_whatever_the_defaults(tmp_path, toml):
    async with configured(tmp_path, toml, cluster__write_mode="async", topics__default_storage="rocket") as node:
        receipt = (await send(node.client, "/hooks/github", BODY, github("1", BODY))).json()
        assert "ack" not in receipt and receipt["batch_id"] > 0
        assert node.client.node.warnings == []
        await node.client.post("/broker/topics", {"name": "stripe"})
        assert (await send(node.client, "/hooks/stripe", BODY, stripe("1", BODY))).json()["error"] == "not_supported"
        assert node.client.node.warnings == ["inbound webhooks that cannot store events: 1; `ayder webhook ls` shows why"]
        await node.client.call("DELETE", "/broker/topics/stripe", ok=200)
        assert node.client.node.warnings == []


async def test_the_topic_schema_applies(tmp_path, toml):
    schema = {"type": "record", "name": "E", "fields": [{"name": "n", "type": "long"}]}
    async with configured(tmp_path, toml) as node:
        await node.client.call("PUT", "/schemas/e", {"type": "avro", "schema": json.dumps(schema)}, ok=200)
        await node.client.post("/broker/topics", {"name": "github", "schema": {"name": "e"}})
        assert (await send(node.client, "/hooks/github", BODY, github("1", BODY))).status == 422
        assert (await node.status("in"))["rejected"] == {"schema_mismatch": 1}


async def test_unfinished_hook_bodies_leave_memory_for_authenticated_clients(tmp_path, toml):
    size = 200_000
    head = b"POST %b HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer dev\r\nContent-Length: %d\r\n\r\n"
    limits = {"http__max_bodies_in_flight_bytes": 1 << 20, "http__max_produce_body_bytes": 1 << 20, "http__port": 0}
    async with configured(tmp_path, toml, **limits) as node, trio.open_nursery() as nursery:
        application = node.served.application
        server = HttpServer(application, node.client.node.config.http, node.served.poller)
        await nursery.start(server.serve)
        node.served.add_server(server.state)
        async with await connect(server) as first, await connect(server) as second, await connect(server) as producer:
            await first.send_all(head % (b"/hooks/github", size) + bytes(size - 1))
            await until(lambda: application.bodies.held == size - 1)
            await second.send_all(head % (b"/hooks/github", size))
            assert (await read_some(second, 1))[0].status == 503
            await producer.send_all(head % (b"/broker/topics/t/produce", 3 * size) + bytes(3 * size))
            assert (await read_some(producer, 1))[0].status == 200
        await until(lambda: application.bodies.held == 0)
        nursery.cancel_scope.cancel()


def test_one_hook_body_may_exceed_the_share_but_two_may_not():
    whole = BodyBudget(1000)
    share = whole.for_request(Request("POST", b"", b"", {}, route=Match(handlers.ROUTES[0], ())))
    assert share.fits(900, 0) and not share.fits(1001, 0)
    first, second = Reservation(share), Reservation(share)
    first.grow(600)
    with pytest.raises(AyderError):
        second.grow(1)
    assert whole.held == 600 and whole.fits(400, 0)
    first.resize(0)
    assert (whole.held, share.held) == (0, 0)


async def test_other_methods_get_405_without_a_token_whether_or_not_the_hook_exists(tmp_path):
    hook = entry("in", name="a", topic="t", scheme="standard", secret_files=[secret_file(tmp_path, "secret", SECRET)])
    async with configured(tmp_path, hook) as node:
        stranger = node.client.holding("wrong")
        for method, path in (("GET", "/hooks/a"), ("HEAD", "/hooks/a"), ("PUT", "/hooks/a/secret"), ("GET", "/hooks/unknown")):
            response = await stranger.ask(method, path)
            assert (response.status, dict(response.headers)[b"allow"]) == (405, b"OPTIONS, POST")
        for path in ("/hooks/", "/hooks/a/b/c", "/broker/topics/t/produce"):
            assert (await stranger.ask("GET", path)).status == 401
