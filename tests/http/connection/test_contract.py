"""The responses, limits and timeouts that HTTP/1.1 and HTTP/2 have in common. Every test runs over both, under a mock clock."""

import pytest
import trio

from ayder.http.connection.transport import Hooks
from ayder.http.messages import Response
from tests.http.protocols import Http1, Http2, toy_server

pytestmark = pytest.mark.parametrize("protocol", [Http1, Http2])

MIB = 1 << 20
SLACK = 0.6  # slightly more than two ticks of the server
SMALL_BUDGET = {"max_bodies_in_flight_bytes": MIB, "max_produce_body_bytes": MIB}
with_and_without_a_length = pytest.mark.parametrize("headers", [{}, {"content-length": "1000000"}], ids=["streamed", "sized"])


def streaming(*pieces, then=trio.lowlevel.checkpoint):
    async def stream(send):
        for piece in pieces:
            await send(piece)
        await then()

    return stream


async def fail():
    raise RuntimeError("a bug")


@pytest.mark.parametrize("size", [1, 16384, 16385, 600_000])
async def test_bodies_arrive_whole_in_both_directions(protocol, size, autojump_clock):
    body = (bytes(range(251)) * 2400)[:size]
    async with toy_server(protocol) as server:
        server.toy.body_limit = size
        server.toy.stream = streaming(body, b"", b"end")
        client = server.connect()
        assert (await client.call("POST", "/", body)).body == body
        streamed = await client.call("GET", "/stream")
        assert (streamed.body, streamed.is_complete) == (body + b"end", True)
        assert (await client.call("POST", "/", body + b"x")).status == 413


@pytest.mark.parametrize(("path", "interim", "status"), [("/", [100], None), ("/forbidden", [], 403)])
async def test_only_an_accepted_request_is_told_to_continue(protocol, path, interim, status, autojump_clock):
    async with toy_server(protocol) as server:
        exchange = await server.connect().call("POST", path, headers={"expect": "100-continue"}, end=False)
        assert (exchange.interim, exchange.status) == (interim, status)


async def test_a_failed_task_gets_500_and_a_failed_stream_is_visibly_incomplete(protocol, autojump_clock):
    async with toy_server(protocol) as server:
        server.toy.work = fail
        server.toy.stream = streaming(b"half", then=fail)
        client = server.connect()
        assert (await client.call("GET", "/work")).status == 500
        exchange = await client.call("GET", "/stream")
        assert (exchange.body, exchange.is_complete) == (b"half", False)
        assert client.is_closed or exchange.reset_code


@pytest.mark.parametrize("path", ["/work", "/stream"])
async def test_a_disconnect_cancels_the_task(protocol, path, autojump_clock):
    tasks = trio.lowlevel.ParkingLot()
    async with toy_server(protocol) as server:
        server.toy.work = tasks.park
        server.toy.stream = streaming(b"x", then=tasks.park)
        client = server.connect()
        await client.call("GET", path)
        assert len(tasks) == 1
        client.sock.close()
        await trio.sleep(1 + SLACK)
        assert len(tasks) == 0


async def test_a_response_can_close_its_connection(protocol, autojump_clock):
    async with toy_server(protocol) as server:
        client = server.connect()
        assert (await client.call("GET", "/bye")).body == b"bye"
        await client.settle(1 + SLACK)
        assert client.is_closed
        await trio.sleep(2 + SLACK)
        assert not server.state.connections


@pytest.mark.parametrize(
    ("addresses", "path", "is_closed"),
    [
        ([1, 2], "/unauthorized", False),
        ([1, 1], "/unauthorized", True),
        ([1, 2, 3], "/unauthorized", True),
        ([1, 2, 3], "/forbidden", False),
    ],
    ids=["below the limits", "at the limit of its address", "at the total limit", "another status"],
)
async def test_a_401_closes_its_connection_only_at_a_limit(protocol, addresses, path, is_closed, autojump_clock):
    async with toy_server(protocol, max_connections=3, max_connections_per_address=2) as server:
        client = server.connect()
        for _ in range(3):  # the later requests match a template
            await client.call("GET", "/")
        for address in addresses:
            server.state.admitted.admit(f"192.0.2.{address}")
        assert (await client.call("GET", path)).is_complete
        await client.settle(1 + SLACK)
        assert client.is_closed == is_closed


@pytest.mark.parametrize("rejected", [0, 1])
async def test_other_requests_finish_before_a_401_closes_their_connection(protocol, rejected, autojump_clock):
    async with toy_server(protocol, max_connections=1) as server:
        server.state.admitted.admit("192.0.2.1")
        client = server.connect()
        exchanges = [await client.call("POST", "/later") for _ in range(2)]
        server.toy.deferred[rejected].resolve(Response(401, b"revoked"))
        await client.settle(10)
        assert not getattr(client, "goaways", None), "some clients fail their requests in progress at a GOAWAY"
        server.toy.deferred[1 - rejected].succeed(b"done")
        await client.settle(1 + SLACK)
        assert (exchanges[rejected].body, exchanges[1 - rejected].body) == (b"revoked", b"done")
        assert client.is_closed


async def test_a_head_times_out_even_if_bytes_trickle_in(protocol, autojump_clock):
    async with toy_server(protocol) as server:
        client = server.connect()
        await client.call("GET", "/")
        client.request("GET", "/a/long/path")
        for byte in client.take_output()[:10]:
            client.unsent += bytes([byte])
            await client.settle(0.49)
        assert not client.is_closed
        await client.settle(SLACK)
        assert client.is_closed


@with_and_without_a_length
@pytest.mark.parametrize(("bytes_per_second", "seconds"), [(10, 5), (1100, 20)], ids=["too slow", "too long"])
async def test_a_slow_body_times_out(protocol, headers, bytes_per_second, seconds, autojump_clock):
    async with toy_server(protocol, body_timeout_ms=20_000) as server:
        server.toy.body_limit = MIB
        client = server.connect()
        exchange = await client.call("POST", "/", headers=headers, end=False)
        client.upload(exchange, bytes(30_000))
        output = client.take_output()
        for second in range(seconds):
            client.unsent += output[second * bytes_per_second :][:bytes_per_second]
            await client.settle(1)
        assert exchange.status is None
        await client.settle(SLACK)
        assert exchange.status == 408
        assert server.state.bodies.held == 0


async def test_the_body_of_a_rejected_request_times_out(protocol, autojump_clock):
    async with toy_server(protocol) as server:
        client = server.connect()
        exchange = await client.call("POST", "/forbidden", headers={"content-length": "50000"}, end=False)
        await client.settle(4.9)
        assert (exchange.status, exchange.reset_code, client.is_closed) == (403, None, False)
        await client.settle(SLACK)
        assert client.is_closed or exchange.reset_code == 0


@with_and_without_a_length
async def test_bodies_share_one_memory_limit(protocol, headers, autojump_clock):
    async with toy_server(protocol, **SMALL_BUDGET) as server:
        server.toy.body_limit = MIB
        first = await server.connect().call("POST", "/", bytes(600_000), headers, end=False)
        second = await server.connect().call("POST", "/", b"" if headers else bytes(600_000), headers, end=False)
        assert (first.status, second.status) == (None, 503)
        assert server.state.bodies.held == 600_000


async def test_idle_time_runs_from_the_last_response(protocol, autojump_clock):
    async with toy_server(protocol, idle_timeout_ms=3000) as server:
        client = server.connect()
        exchange = await client.call("POST", "/later")
        await client.settle(10)
        server.toy.deferred[0].resolve(Response(200, b"done"))
        await client.settle(3)
        assert (exchange.body, client.is_closed) == (b"done", False)
        await client.settle(SLACK)
        assert client.is_closed


@pytest.mark.parametrize("path", ["/large", "/stream"])
@pytest.mark.parametrize("slow_reads", [0, 3])
async def test_a_client_is_disconnected_only_when_it_stops_reading(protocol, path, slow_reads, autojump_clock):
    async with toy_server(protocol, write_stall_timeout_ms=3000) as server:
        server.toy.stream = streaming(*[bytes(10_000)] * 100)
        client = server.connect()
        client.reads = False
        await client.call("GET", path)
        for _ in range(slow_reads):
            await trio.sleep(2.5)
            client.read()
        await trio.sleep(2.9)
        assert server.state.held_response_bytes > 0
        await trio.sleep(SLACK)
        assert not server.state.connections


async def test_unread_responses_share_one_memory_limit(protocol, autojump_clock):
    async with toy_server(protocol, max_answers_in_flight_bytes=MIB) as server:
        slow, other = server.connect(), server.connect()
        slow.reads = False
        await slow.call("GET", "/large")
        assert (await other.call("GET", "/large")).status == 503
        assert (await other.call("GET", "/")).status == 200
        assert (await other.call("POST", "/large")).status == 200


@pytest.mark.parametrize("connects", ["before", "during"])
async def test_a_stop_finishes_requests_in_progress_and_in_transit(protocol, connects, autojump_clock):
    async with toy_server(protocol) as server:
        busy = server.connect()
        upload = await busy.call("POST", "/", b"a", end=False)
        if connects == "before":
            await (late := server.connect()).call("GET", "/")
        server.state.drain()
        if connects == "during":
            late = server.connect()
        await late.settle(0.5)
        assert (await late.call("GET", "/")).status == 200
        await busy.settle(3)
        busy.upload(upload, b"b", end=True)
        await busy.settle()
        assert (upload.body, busy.is_closed) == (b"ab", True)
        await trio.sleep(2 + SLACK)
        assert not server.state.connections


async def test_the_access_log_hears_of_each_request_once(protocol, autojump_clock):
    lines = []
    async with toy_server(protocol) as server:
        server.hooks = Hooks(
            lambda request, response, version: lines.append((request.path, response and response.status, version))
        )
        server.toy.stream = streaming(b"x")
        server.toy.work = trio.sleep_forever
        client = server.connect()
        await client.call("POST", "/later")
        assert server.toy.deferred[0].sender is None
        server.toy.deferred[0].succeed(b"{}")
        for path in ("/forbidden", "/stream", "/work"):
            await client.call("GET", path)
    statuses = {b"/later": 200, b"/forbidden": 403, b"/stream": 200, b"/work": None}
    assert lines == [(path, status, protocol.version) for path, status in statuses.items()]
