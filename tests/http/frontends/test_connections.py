"""Limits, timeouts, TLS, failures and shutdown of connections that frontends hold."""

import json
import socket
import ssl

import pytest
import trio
import trustme

from ayder.http.connection.listener import read_tls_files, tls_context
from ayder.http.frontends import wire
from ayder.model.errors import Outcome
from tests.http.frontends.nodes import exchange, produce, request, running, tokens, warm_up
from tests.http.sockets import read_all, read_some
from tests.support.waiting import until

HEALTH = request("GET", "/health")


def test_only_errors_that_stored_nothing_are_resubmitted():
    assert {code.outcome for code in wire.RESUBMITTED} == {Outcome.NOT_APPLIED}


@pytest.mark.slow
async def test_a_quota_holds_across_frontends(merged):
    async with running(2, tokens(app='scopes = ["*"]\ndaily = 100')) as node:
        responses = []

        async def send_many():
            async with await node.connect() as stream:
                for _ in range(20):
                    responses.extend(await exchange(stream, produce(token="app")))

        await node.client.post("/broker/topics", {"name": "t", "partitions": 1})
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(send_many)
    accepted = [response for response in responses if response.status == 200]
    assert sorted(int(response.headers[b"x-ratelimit-remaining"]) for response in accepted) == list(range(100))
    assert sorted(json.loads(response.body)["offset"] for response in accepted) == list(range(100))
    assert [response.status for response in responses].count(429) == 20 and merged


async def test_connection_limits_and_the_body_budget_hold_across_frontends():
    limits = {"http__max_produce_body_bytes": 1 << 20, "http__max_bodies_in_flight_bytes": 1 << 20, "kv__max_value_bytes": 1000}
    async with running(2, http__max_connections=2, **limits) as node:
        async with await node.connect() as first, await node.connect() as second, await node.connect() as third:
            assert (await read_some(third, 1))[0].status == 503
            await first.send_all(produce(b"x" * 900_000)[:-1])
            await until(lambda: node.server.state.bodies.held == 899_999)
            await second.send_all(produce(b"x" * 900_000)[:1000])
            assert (await read_some(second, 1))[0].status == 503
        await until(lambda: node.server.clients.total == node.server.state.bodies.held == 0)


@pytest.mark.slow
@pytest.mark.parametrize("frontends", [0, 1])
async def test_a_long_poll_and_its_connection_end_when_the_client_disconnects(frontends):
    async with running(frontends) as node:
        await node.client.post("/broker/topics", {"name": "t", "partitions": 1})
        async with await node.connect() as stream:
            await stream.send_all(request("POST", "/broker/queue/t/g/receive?wait_ms=30000"))
            await until(lambda: any(connection._responses.working for connection in node.server.state.connections))
        await until(lambda: not node.server.clients.total)
        await node.client.produce("t", b"job")
        assert len((await node.client.post("/broker/queue/t/g/receive"))["messages"]) == 1


@pytest.mark.slow
async def test_a_client_that_closes_its_sending_side_gets_its_responses(merged):
    async with running() as node, await node.connect() as stream:
        await warm_up(stream)
        await stream.send_all(produce() + produce() + HEALTH)
        await stream.send_eof()
        assert (await read_all(stream)).count(b"HTTP/1.1 200") == 3 and merged


@pytest.mark.slow
async def test_only_idle_and_stalled_connections_time_out():
    async with running(http__idle_timeout_ms=300, http__write_stall_timeout_ms=300) as node:
        node.server._listeners[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        await node.client.call("PUT", "/kv/a/b", b"x" * 1_000_000, ok=200)
        async with await node.connect() as idle, await node.connect() as busy, await node.connect() as stalled:
            await warm_up(idle)
            await stalled.send_all(request("GET", "/kv/a/b") * 4)
            while node.server.clients.total > 1:
                assert (await exchange(busy, produce()))[0].status == 200
                await trio.sleep(0.02)
            assert await read_all(idle) == b""
            assert (await exchange(busy, produce()))[0].status == 200
        await until(lambda: not node.server.state.held_response_bytes)


async def test_a_write_that_is_not_committed_times_out_with_an_unknown_outcome(merged, monkeypatch):
    async with running() as node, await node.connect() as stream:
        await warm_up(stream)
        monkeypatch.setattr(node.client.node.broker.proposals, "take_block", lambda: None)
        merged.clear()
        (response,) = await exchange(stream, produce(b"1", "?partition=0&timeout_ms=1"))
        assert (json.loads(response.body)["error"], json.loads(response.body)["outcome"]) == ("commit_timeout", "unknown")
        assert merged


async def test_a_write_that_loses_its_leader_is_relayed_and_counted_once(merged, monkeypatch):
    async with running(1, tokens(app='scopes = ["*"]\ndaily = 100')) as node, await node.connect() as stream:
        await warm_up(stream, token="app")
        proposals = node.client.node.broker.proposals
        with monkeypatch.context() as patch:
            patch.setattr(proposals, "take_block", lambda: None)
            merged.clear()
            await stream.send_all(produce(token="app"))
            await until(lambda: merged)
            proposals.leadership_lost()
        (response,) = await read_some(stream, 1)
        assert (json.loads(response.body)["offset"], response.headers[b"x-ratelimit-remaining"]) == (4, b"95")


@pytest.mark.slow
async def test_frontends_terminate_tls_with_the_certificate_that_the_node_uses(tmp_path, merged):
    certificate, key = tmp_path / "certificate", tmp_path / "key"

    def issue():
        authority, context = trustme.CA(), ssl.create_default_context()
        issued = authority.issue_cert("localhost")
        issued.cert_chain_pems[0].write_to_path(certificate)
        issued.private_key_pem.write_to_path(key)
        authority.configure_trust(context)
        return context

    async def use(trusting):
        async with trio.SSLStream(await node.connect(), trusting, server_hostname="localhost") as stream:
            merged.clear()
            await warm_up(stream)
            assert merged
            assert (await exchange(stream, request("PUT", "/kv/a/b", b"x" * 700_000)))[0].status == 200
            await stream.send_all(request("GET", "/kv/a/b", b"", "Connection: close"))
            assert len(await read_all(stream)) > 700_000  # a missing close_notify would raise

    first = issue()
    async with running(http__tls_certificate=certificate, http__tls_key=key) as node:
        await use(first)
        second = issue()
        node.server.use_context(tls_context(node.server.config), read_tls_files(node.server.config))
        await use(second)
        key.write_text("damaged")
        node.started[0].kill()
        await until(lambda: len(node.started) == 2 and node.server.state.frontends.responsive)
        await use(second)


async def test_the_node_serves_clients_while_it_has_no_frontend():
    async with running() as node, await node.connect() as before:
        await warm_up(before)
        node.started[0].kill()
        assert await read_all(before) == b""
        async with await node.connect() as after:
            assert json.loads((await exchange(after, produce()))[0].body)["offset"] == 4


async def test_a_frontend_that_exits_is_counted():
    async with running() as node:
        for exits in (0, 1):
            async with await node.connect() as stream:
                (response,) = await exchange(stream, request("GET", "/metrics"))
            assert f"\nayder_http_frontend_exits_total {exits}.0\n".encode() in response.body
            node.started[0].kill()
            await until(lambda: len(node.started) == 2)


@pytest.mark.slow
async def test_draining_finishes_requests_and_large_responses():
    async with running() as node, await node.connect() as producer, await node.connect() as reader:
        await warm_up(producer)
        await node.client.call("PUT", "/kv/a/b", b"x" * 1_000_000, ok=200)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.server.drain)
            await until(lambda: node.server.state.draining)
            (response,) = await exchange(producer, produce())
            assert (response.status, response.headers[b"connection"]) == (200, b"close")
            assert len((await exchange(reader, request("GET", "/kv/a/b")))[0].body) >= 1_000_000
            await producer.aclose()
            await reader.aclose()
