"""Waiting clients have allowances of their own, so they cannot lock out working ones."""

import json
import re
from itertools import product

import pytest
import trio

from ayder.config.settings import HttpConfig
from ayder.http.connection.admission import ClientCounter
from ayder.http.connection.http1 import LINGER_SECONDS
from tests.http.frontends.nodes import request
from tests.http.waiting.clients import CROWDS, KINDS, STREAM, WAIT, node_with_crowd, over_both_protocols, produce, write

LIMITS = {"http__max_connections": 3, "http__max_connections_loopback": 3, "http__max_stream_subscribers": 6}
NAMES = (
    "topic stream by key",
    "KV stream by key",
    "topic poll",
    "partition poll by key",
    "KV poll by key",
    "receive",
    "SQS receive",
)
READY = request("GET", "/ready", b"", "Connection: close")


async def add_each(crowd, name, count):
    for number in range(1, count + 1):
        await crowd.add(KINDS[name].request(number))


def statuses(crowd):
    return [int(data[9:12]) if data else None for data in crowd.received()]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "frontends", "protocol"),
    [*product(NAMES, [0], CROWDS), ("topic stream by key", 1, "http1"), ("receive", 1, "http1")],
)
async def test_clients_beyond_the_allowance_are_rejected_and_others_still_work(name, frontends, protocol):
    async with node_with_crowd(frontends, protocol=protocol, **LIMITS) as (node, crowd):
        await add_each(crowd, name, 8)
        waiting = 200 if KINDS[name].is_stream else None
        assert statuses(crowd) == [waiting] * 6 + [503] * 2
        await crowd.add(READY, request("POST", "/broker/topics/other/produce", b"x"))
        assert statuses(crowd)[-2:] == [200, 200]
        crowd.close()
        await trio.sleep(3)
        limiter, clients = node.served.context.stream_limiter, node.server.clients
        assert (limiter.active, limiter.long_polls, clients.waiting, clients.total) == (0, 0, 0, 0)
        assert clients.further_waiting_streams == 0


@over_both_protocols
async def test_streams_and_long_polls_do_not_share_an_allowance(protocol):
    async with node_with_crowd(protocol=protocol, **LIMITS) as (_, crowd):
        await add_each(crowd, "topic stream by key", 6)
        await add_each(crowd, "topic poll by key", 6)
        await crowd.add(READY)
        assert statuses(crowd) == [200] * 6 + [None] * 6 + [200]


@pytest.mark.slow
@over_both_protocols
async def test_a_long_poll_that_need_not_wait_is_served_beyond_the_allowance(protocol):
    async with node_with_crowd(protocol=protocol, **LIMITS) as (node, crowd):
        await add_each(crowd, "KV poll by key", 6)
        await write(node.client, produce("t", "key=u0"))
        await crowd.add(request("GET", f"/broker/topics/t/records?key=u0&{WAIT}"), KINDS["receive"].request(0))
        page, jobs = [json.loads(data.partition(b"\r\n\r\n")[2]) for data in crowd.received()[-2:]]
        assert len(page["messages"]) == len(jobs["messages"]) == 1
        await crowd.add(request("POST", f"/broker/queue/t/shared/receive?{WAIT}", {"ack": [jobs["messages"][0]["receipt"]]}))
        assert b'"acked":1' in crowd.received()[-1]


@over_both_protocols
async def test_the_first_receive_of_a_queue_returns_its_jobs_beyond_the_allowance(protocol):
    async with node_with_crowd(protocol=protocol, **LIMITS) as (node, crowd):
        await add_each(crowd, "KV poll by key", 6)
        await write(node.client, produce("t"))
        await crowd.add(request("POST", f"/broker/queue/t/new/receive?{WAIT}"))
        assert statuses(crowd)[-1] == 200


@over_both_protocols
async def test_long_polls_that_fit_under_max_connections_are_accepted(protocol):
    async with node_with_crowd(protocol=protocol, http__max_connections=5, http__max_stream_subscribers=1) as (_, crowd):
        await add_each(crowd, "topic poll", 6)
        assert statuses(crowd) == [None] * 5 + [503]


async def test_answered_long_polls_lock_nobody_out_until_they_make_other_requests():
    async with node_with_crowd(**LIMITS) as (node, crowd):
        await add_each(crowd, "topic poll", 6)
        await write(node.client, produce("t"))
        await crowd.add(READY)
        assert statuses(crowd) == [200] * 7
        for sock in crowd.sockets[:3]:
            sock.sendall(request("GET", "/health"))
        await trio.sleep(0.05)
        await crowd.add(READY)
        assert statuses(crowd)[-1] == 503


@over_both_protocols
async def test_only_a_route_that_can_wait_is_exempt_from_max_connections(protocol):
    async with node_with_crowd(protocol=protocol, **LIMITS) as (node, crowd):
        await crowd.add(request("GET", f"/metrics?{WAIT}", b"", STREAM))
        assert node.server.clients.waiting == 0


async def test_waiting_clients_leave_file_descriptors_for_the_others(monkeypatch):
    monkeypatch.setattr("ayder.http.connection.admission.is_reserved", lambda descriptor: descriptor >= 4 + 3)
    async with node_with_crowd(**LIMITS) as (_, crowd):
        await add_each(crowd, "topic stream by key", 5)
        *accepted, rejected = crowd.received()
        assert all(b" 200 " in data for data in accepted)
        assert b"limit on open files" in rejected


@pytest.mark.slow
@over_both_protocols
async def test_a_connection_gets_its_idle_timeout_after_a_long_wait(protocol):
    async with node_with_crowd(protocol=protocol, http__idle_timeout_ms=2000) as (node, crowd):
        await crowd.add(KINDS["topic poll"].request(1), KINDS["topic stream"].request(1))
        await trio.sleep(21)
        await node.client.call("DELETE", "/broker/topics/t", ok=200)
        await trio.sleep(1.5)
        assert len(node.server.state.connections) == len(crowd.sockets)
        await trio.sleep(1.5 if protocol == "http1" else 1.5 + LINGER_SECONDS)
        assert not node.server.state.connections


async def test_a_browser_at_the_connection_limit_gets_time_to_send_its_request(monkeypatch):
    monkeypatch.setattr("ayder.http.connection.listener._REJECTED_REQUEST_SECONDS", 60)
    async with node_with_crowd(**LIMITS) as (node, crowd):
        url = (await node.client.post("/tickets", {"url": "/broker/topics/t/records"}))["url"]
        await crowd.add(b"GET", b"GET", b"GET", b"")
        crowd.sockets[-1].sendall(f"GET {url} HTTP/1.1\r\nHost: localhost\r\n{STREAM}\r\n\r\n".encode())
        await trio.lowlevel.wait_readable(crowd.sockets[-1])
        assert b"event: retry" in crowd.received()[-1]


async def test_a_browser_at_the_connection_limit_is_asked_to_retry():
    async with node_with_crowd(http__cors_origins="https://shop.example", **LIMITS) as (node, crowd):
        url = (await node.client.post("/tickets", {"url": "/broker/topics/t/records"}))["url"]
        await crowd.add(b"GET", b"GET", b"GET")
        await crowd.add(f"GET {url} HTTP/1.1\r\nHost: localhost\r\nOrigin: https://shop.example\r\n{STREAM}\r\n\r\n".encode())
        response = crowd.received()[-1]
        assert response.startswith(b"HTTP/1.1 200")
        assert b"access-control-allow-origin: https://shop.example" in response
        assert b"event: retry" in response


def test_waiting_connections_count_towards_the_limit_of_a_remote_address():
    clients = ClientCounter(HttpConfig(max_connections=1, max_connections_per_address=2))
    for _ in range(2):
        assert clients.admit("10.0.0.1")
        clients.count_waiting("10.0.0.1", 1)
    assert not clients.admit("10.0.0.1")
    assert clients.admit("10.0.0.2")


@pytest.mark.slow
async def test_a_browser_holds_200_event_streams_on_one_connection_and_still_makes_requests(monkeypatch):
    monkeypatch.setattr("ayder.http.connection.admission.is_reserved", lambda _: True)  # streams need no file descriptors
    async with node_with_crowd(protocol="http2", http__max_connections=3) as (node, crowd):
        await crowd.add(*[KINDS["topic stream"].request(1)] * 200)
        assert statuses(crowd) == [200] * 200
        assert node.server.clients.by_address == {"127.0.0.1": 1}
        assert len(node.server.state.http2_subscriber_groups) > 150
        await crowd.add(request("POST", "/broker/topics/t/produce", b"payload"), request("GET", "/metrics"))
        await trio.sleep(1)
        *streams, receipt, metrics = crowd.received()
        assert [data.count(b"payload") for data in streams] == [1] * 200
        assert receipt.startswith(b"HTTP/1.1 200")
        assert re.search(rb"^ayder_http_active_connections 1\b", metrics, re.MULTILINE)


def test_a_plain_asgi_connection_with_many_streams_is_counted_once():
    clients = ClientCounter(HttpConfig())
    with clients.waiting_request("10.0.0.1", 1):
        with clients.waiting_request("10.0.0.1", 1):
            assert clients.waiting == 1
        assert clients.waiting == 1
    assert clients.waiting == 0
