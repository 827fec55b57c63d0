"""A connection is treated in the same way with and without frontends, also while a frontend handles some of its requests."""

import contextlib
import json
import random
import socket
import ssl

import pytest
import trio
import trustme

from ayder.http.frontends.merger import Merger
from ayder.http.handlers.produce import routes
from tests.http.frontends.nodes import exchange, produce, request, running, warm_up
from tests.http.sockets import read_all, read_some
from tests.http.toy import read_answers
from tests.support.waiting import until

HEALTH = request("GET", "/health")
both_ways = pytest.mark.parametrize("frontends", [0, 1])


async def values(node):
    return [record["value"] for record in (await node.client.get("/broker/topics/t/0/records?offset=4"))["messages"]]


async def metric(node, name):
    lines = (await node.client.call("GET", "/metrics")).body.decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"ayder_http_frontend_{name} "))


@contextlib.asynccontextmanager
async def slow_line(node):
    """Yield a connection that buffers only a few kilobytes. It is not TCP, whose timers would not follow the test's clock."""
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    node.server.clients.admit("127.0.0.1")
    async with trio.open_nursery() as nursery, trio.SocketStream(trio.socket.from_stdlib_socket(ours)) as stream:
        nursery.start_soon(node.server._client, theirs, "127.0.0.1")
        yield stream


@pytest.mark.sampled
@both_ways
@pytest.mark.parametrize("size", [100_000, 300_000], ids=["within the window", "beyond the window"])
async def test_a_slow_reader_gets_its_whole_last_response(virtual_time, frontends, size):
    async with running(frontends, http__write_stall_timeout_ms=1000) as node, slow_line(node) as stream:
        await node.client.call("PUT", "/kv/a/b", b"x" * size, ok=200)
        await stream.send_all(request("GET", "/kv/a/b", b"", "Connection: close"))
        received = b""
        while data := await stream.receive_some(1 << 16):
            received += data
            await stream.send_all(b"\r\n")  # this fails if the server closes the connection without lingering
            await trio.sleep(len(data) / 30_000)
    assert len(read_answers(received)[0].body) >= size


@both_ways
async def test_a_client_that_stops_reading_is_disconnected(virtual_time, frontends):
    async with running(frontends, http__write_stall_timeout_ms=1000) as node, slow_line(node) as stream:
        await node.client.call("PUT", "/kv/a/b", b"x" * 400_000, ok=200)
        await stream.send_all(request("GET", "/kv/a/b"))
        await stream.receive_some()
        await trio.sleep(2)
        assert node.server.clients.total == node.server.state.held_response_bytes == 0


async def statuses_and_values(frontends, writes):
    async with running(frontends) as node, await node.connect() as stream:
        await warm_up(stream)
        for data in writes:
            await stream.send_all(data)
            await trio.sleep(0.02)
        await stream.send_eof()
        return [response.status for response in read_answers(await read_all(stream))], await values(node)


@pytest.mark.sampled
@pytest.mark.parametrize("writes", [[produce() + b"\r\n"], [produce(), b"\r\n"], [b"\r\n" + produce()]])
async def test_a_frontend_takes_requests_that_have_a_line_break_between_them(virtual_time, merged, writes):
    assert await statuses_and_values(1, writes * 5) == ([200] * 5, ["1"] * 5)
    assert len(merged) >= 5 and await statuses_and_values(1, [HEALTH + b"\r\n", produce() + b"\r\n", HEALTH]) == (
        [200] * 3,
        ["1"],
    )


@pytest.mark.slow
async def test_stray_bytes_have_the_same_effect_wherever_they_arrive(virtual_time):
    for seed in range(12):
        chance, pieces = random.Random(seed), []
        for number in range(5):
            pieces.append(chance.choice([produce(b"%d" % number), produce(b"%d" % number), HEALTH]))
            pieces += chance.choice([[], *[[b"\r\n"]] * 8, [b"\r", b"\n"], [b"\r\n", b"\r\n"], [b"\n"], [b"\0"]])
        writes = [b""]
        for piece in pieces:
            writes[-1:] = [writes[-1] + piece] if chance.random() < 0.4 else [writes[-1], piece]
        assert await statuses_and_values(1, writes) == await statuses_and_values(0, writes), seed


@both_ways
async def test_a_pipelined_write_is_submitted_before_the_previous_one_is_committed(virtual_time, monkeypatch, frontends):
    async with running(frontends) as node, await node.connect() as stream:
        await warm_up(stream)
        proposals = node.client.node.broker.proposals
        with monkeypatch.context() as patch:
            patch.setattr(proposals, "take_block", lambda: None)
            for value in b"abc":
                before = proposals.queued_bytes
                await stream.send_all(produce(b"%c" % value))
                await until(lambda before=before: proposals.queued_bytes > before, seconds=1)
        proposals.driver.poke()
        assert [json.loads(response.body)["offset"] for response in await read_some(stream, 3)] == [4, 5, 6]


@pytest.mark.sampled
@pytest.mark.parametrize("rejected", [0, 1, 2])
async def test_no_write_overtakes_one_whose_block_is_rejected(virtual_time, monkeypatch, rejected):
    held, receive = [], Merger.receive
    monkeypatch.setattr(Merger, "receive", lambda *call: held.append(call) if is_holding else receive(*call))
    is_holding = False
    async with running() as node, await node.connect() as stream:
        await warm_up(stream)
        is_holding = True
        for count, value in enumerate(b"abc", 1):
            await stream.send_all(produce(b"%c" % value))
            await until(lambda count=count: len(held) == count)
        is_holding = False
        held[rejected][1].view_version = -1
        for call in held:
            receive(*call)
        await stream.send_all(produce(b"d"))
        assert [json.loads(response.body)["offset"] for response in await read_some(stream, 4)] == [4, 5, 6, 7]
        assert await values(node) == list("abcd")


@pytest.mark.slow
async def test_tls_sessions_resume_and_one_address_still_uses_all_frontends(virtual_time, tmp_path):
    authority, context, pem = trustme.CA(), ssl.create_default_context(), tmp_path / "pem"
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(pem)
    authority.configure_trust(context)
    async with running(3, http__tls_certificate=pem, http__tls_key=pem) as node:
        session, resumed = None, []
        for _ in range(6):
            async with trio.SSLStream(await node.connect(), context, server_hostname="localhost") as stream:
                if session is not None:
                    stream.session = session
                await exchange(stream, HEALTH)
                session = stream.session
                resumed.append(stream.session_reused)
        assert resumed == [False] + [True] * 5
        await until(lambda: not node.server.clients.total)
        streams = [await node.connect() for _ in range(9)]
        await trio.sleep(0.1)
        assert sorted(len(frontend.relay.transports) for frontend in node.server.state.frontends.responsive) == [2, 3, 4]
        for stream in streams:
            await stream.aclose()


async def test_only_relayed_produce_requests_are_counted(virtual_time):
    async with running() as node, await node.connect() as stream:
        await warm_up(stream)
        before = await metric(node, "relayed_produces_total")
        for one in (produce(), HEALTH, produce(produce(), "?ack=all"), produce(token="no", endpoint="produce-ndjson"), produce()):
            await exchange(stream, one)
        assert await metric(node, "relayed_produces_total") == before + 2


async def test_cpu_time_outlasts_a_frontend_but_memory_does_not(virtual_time, monkeypatch):
    monkeypatch.setattr("ayder.http.frontends.main.resident_bytes", lambda: 1000)
    async with running(2) as node:
        cpu_seconds = await metric(node, "cpu_seconds_total")
        assert cpu_seconds > 0 and await metric(node, "memory_bytes") == 2000
        node.started[0].kill()
        await until(lambda: node.server.state.frontend_totals.exits)
        assert await metric(node, "cpu_seconds_total") >= cpu_seconds and await metric(node, "memory_bytes") == 1000


async def test_a_bug_in_a_handler_is_logged_and_closes_only_its_connection(virtual_time, monkeypatch, caplog):
    async with running() as node, await node.connect() as stream, await node.connect() as other:
        await warm_up(stream)
        with monkeypatch.context() as patch:
            patch.setattr(routes, "parse_record_metadata", lambda context, *_: context.kv)
            await stream.send_all(produce())
            assert await read_all(stream) == b""
        assert "AttributeError" in caplog.text and (await exchange(other, produce()))[0].status == 200


@both_ways
async def test_a_401_closes_its_connection_at_a_limit(frontends):
    async with running(frontends, http__max_connections=1) as node, slow_line(node) as stream:
        await stream.send_all(b"POST /broker/topics/t/produce HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx")
        (response,) = await read_some(stream, 1)
        assert (response.status, response.headers.get(b"connection")) == (401, b"close")
        assert await read_all(stream) == b""
        assert not node.server.clients.is_at_limit("127.0.0.1"), "the client has not closed its end yet"
        await stream.aclose()
        await until(lambda: not node.server.clients.total)
        assert [node.server.clients.admit("127.0.0.1") for _ in range(2)] == [True, False]
        node.server.clients.leave("127.0.0.1")
