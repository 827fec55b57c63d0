"""The ``dev`` token works for requests from this machine, but not through proxies or from cross-origin pages."""

import pytest

from ayder.config.loading import load_config
from ayder.http.authentication.local_requests import non_local_reason, via_entry
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes

LOCAL = {b"host": b"127.0.0.1:1109"}
PRODUCE = "/broker/topics/t/produce?partition=0"


@pytest.mark.parametrize(
    "host", [b"localhost", b"LOCALHOST:80", b"localhost.", b"127.0.0.1", b"127.0.0.1:1109", b"127.9.9.9", b"[::1]", b"[::1]:1109"]
)
def test_loopback_host_names_are_local(host: bytes) -> None:
    assert non_local_reason({b"host": host}, frozenset()) == ""


@pytest.mark.parametrize(
    "host",
    [b"", b"events.example.com", b"localhost.example.com", b"0.0.0.0:1109", b"10.0.0.1", b"[::]:1109", b"127.0.0.1.nip.io"],
)
def test_other_or_missing_host_names_are_not_local(host: bytes) -> None:
    expected = f"this request is for host {host.decode()!r}" if host else "this request has no Host header"
    assert non_local_reason({b"host": host}, frozenset()) == expected
    assert non_local_reason({}, frozenset())


@pytest.mark.parametrize(
    "field", [b"forwarded", b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-anything", b"x-real-ip", b"via"]
)
def test_the_proxy_header_is_named_in_the_reason(field: bytes) -> None:
    assert repr(field.decode()) in non_local_reason({**LOCAL, field: b"10.0.0.9"}, frozenset())


def test_a_follower_via_entry_is_trusted_only_if_it_is_the_only_one() -> None:
    mark = via_entry("node-2")
    assert non_local_reason({**LOCAL, b"via": mark}, frozenset()) == ""
    for behind_a_proxy in (mark + b", 1.1 nginx", b"1.1 nginx, " + mark, b"1.1 node-2"):
        assert non_local_reason({**LOCAL, b"via": behind_a_proxy}, frozenset())


def test_pages_may_send_requests_from_the_same_origin_and_from_allowed_origins() -> None:
    origin = {**LOCAL, b"origin": b"http://127.0.0.1:1109"}
    assert non_local_reason(origin, frozenset()) == ""
    foreign = {**LOCAL, b"origin": b"https://evil.example"}
    assert "https://evil.example" in non_local_reason(foreign, frozenset())
    assert non_local_reason({**LOCAL, b"origin": b"null"}, frozenset({b"https://evil.example"}))
    assert non_local_reason(foreign, frozenset({b"https://evil.example"})) == ""


@pytest.mark.parametrize(
    ("origin", "status"),
    [
        (b"http://localhost:5173", 200),
        (b"https://127.0.0.1", 200),
        (b"http://[::1]:3000", 200),
        (b"https://other.example", 401),
        (b"http://localhost.other.example", 401),
        (b"null", 401),
    ],
)
async def test_the_wildcard_origin_gives_dev_only_to_pages_on_this_machine(origin, status):
    async with running(http__cors_origins="*") as client:
        reply = await client.call("GET", "/broker/topics", headers={b"origin": origin})
    assert (reply.status, reply.headers[b"access-control-allow-origin"]) == (status, origin)


async def test_dev_is_rejected_through_a_proxy_with_the_reason() -> None:
    async with running() as client:
        assert (await client.call("POST", PRODUCE, b"x")).status == 200
        for name, value, reason in (
            (b"host", b"events.example.com", "events.example.com"),
            (b"x-forwarded-for", b"10.0.0.9", "x-forwarded-for"),
            (b"origin", b"https://evil.example", "https://evil.example"),
        ):
            refused = await client.call("POST", PRODUCE, b"x", headers={name: value})
            assert refused.status == 401
            assert reason in refused.json()["message"] and "auth.tokens" in refused.json()["message"]


async def test_configured_tokens_and_insecure_dev_work_behind_a_proxy() -> None:
    proxied = {b"host": b"events.example.com", b"x-forwarded-for": b"10.0.0.9", b"via": b"1.1 nginx"}
    async with running(auth__insecure_dev=True) as client:
        assert (await client.call("POST", PRODUCE, b"x", headers=proxied)).status == 200
    assert not load_config({}, {"RF_BEARER_TOKENS": "dev"}, None).dev_is_local, "somebody chose it"


@pytest.mark.slow
async def test_a_follower_forwards_with_dev() -> None:
    async with three_nodes() as cluster:
        assert (await cluster.followers[0].call("POST", PRODUCE + "&forward=1", b"x")).status == 200
