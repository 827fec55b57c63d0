"""Slow clients under a mock clock: every phase of a connection has a timeout."""

from collections.abc import AsyncIterator

import pytest
import trio

from ayder.config.settings import HttpConfig
from ayder.http.connection.server_state import ServerState
from ayder.http.messages import Response
from tests.http.toy import Client, Toy

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
SLACK = 0.6  # slightly more than two ticks of the server


@pytest.fixture
async def client(autojump_clock: trio.testing.MockClock) -> AsyncIterator[Client]:
    # pytest-trio only detects a clock among a test's own arguments, so each test below requests it too.
    server = ServerState(Toy(), HttpConfig())
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        yield Client.open(server)
        nursery.cancel_scope.cancel()


async def seconds_until_ended(client: Client, at_most: float) -> float:
    started = trio.current_time()
    with trio.fail_after(at_most):
        while not client.ended:
            await trio.sleep(0.05)
    return trio.current_time() - started


async def test_a_head_times_out_after_five_seconds_even_if_bytes_trickle_in(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    client.send(b"G")
    for byte in b"ET / HTTP":
        await trio.sleep(0.5)
        client.send(bytes([byte]))
    assert not client.ended
    assert await seconds_until_ended(client, 1 + SLACK) >= 0.3
    assert client.statuses() == [408]


async def test_an_incomplete_blank_line_times_out(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(b"\r")
    assert await seconds_until_ended(client, 5 + SLACK) >= 5
    assert client.statuses() == [408]


async def test_a_pipelined_head_gets_its_own_five_seconds(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(GET)
    await trio.sleep(10)
    client.send(GET + b"GET / HT")
    assert await seconds_until_ended(client, 5 + SLACK) >= 5
    assert client.statuses() == [200, 200, 408]


async def test_a_body_must_reach_the_minimum_rate_after_a_grace_period(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    client.send(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\n")
    await trio.sleep(4)
    client.send(b"x" * 200)
    assert await seconds_until_ended(client, 2 + SLACK) >= 1
    assert client.statuses() == [408]
    assert client.server.bodies.held == 0


async def test_a_body_at_the_minimum_rate_times_out_after_a_minute(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    client.application.body_limit = 1 << 20
    client.send(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n")
    for _ in range(59):
        client.send(b"x" * 1100)
        await trio.sleep(1)
    assert not client.ended
    client.send(b"x" * 1100)
    assert await seconds_until_ended(client, 1 + SLACK) > 0.5
    assert client.statuses() == [408]


async def test_the_body_timeout_applies_to_chunked_bodies(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
    for _ in range(20):
        if not client.ended:
            client.send(b"1\r\nx\r\n")
            await trio.sleep(0.3)
    assert client.statuses() == [408]


async def test_the_body_timeout_applies_to_skipped_bodies(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(b"POST /forbidden HTTP/1.1\r\nHost: a\r\nContent-Length: 50000\r\n\r\n")
    assert client.statuses() == [403]
    assert await seconds_until_ended(client, 5 + SLACK) >= 5


@pytest.mark.slow
async def test_an_idle_connection_is_closed_without_a_response(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(GET)
    assert await seconds_until_ended(client, 30 + SLACK) >= 30
    assert client.statuses() == [200]
    assert not client.server.connections


@pytest.mark.slow
async def test_a_client_that_sends_nothing_is_disconnected(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    assert await seconds_until_ended(client, 30 + SLACK) >= 30
    assert client.transport.output == b""


@pytest.mark.slow
async def test_a_connection_with_a_pending_response_is_not_idle(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(b"POST /later HTTP/1.1\r\nHost: a\r\n\r\n")
    await trio.sleep(100)
    assert not client.ended
    client.application.deferred[0].resolve(Response(200, b"done"))
    assert await seconds_until_ended(client, 30 + SLACK) >= 30
    assert client.statuses() == [200]


async def test_a_client_that_reads_nothing_is_disconnected(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.transport.room = 1000
    client.send(b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n")
    assert client.connection.paused
    assert await seconds_until_ended(client, 10 + SLACK) >= 10
    assert client.transport.closed


async def test_a_client_that_does_not_read_a_late_response_is_disconnected(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    client.transport.room = 1000
    client.send(b"POST /later HTTP/1.1\r\nHost: a\r\n\r\n")
    await trio.sleep(2)
    client.application.deferred[0].resolve(Response(200, bytes(2000)))
    assert await seconds_until_ended(client, 10 + SLACK) >= 10 - SLACK


async def test_a_client_that_reads_slowly_stays_connected(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.transport.room = 1000
    client.send(b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n" + GET)
    for _ in range(5):
        await trio.sleep(9)
        client.transport.give_room(1000)
    assert not client.ended
    assert len(client.application.seen) == 1  # the next request waits for the slow reader
    client.transport.give_room(None)
    await trio.sleep(1)
    assert client.statuses() == [200, 200]


async def test_a_rejected_client_may_linger_for_two_seconds(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(b"BAD\r\n\r\n")
    assert client.transport.shut
    await trio.sleep(1.9)
    assert not client.transport.closed
    await trio.sleep(SLACK)
    assert client.transport.closed


async def test_a_rejected_client_cannot_keep_sending_forever(client: Client, autojump_clock: trio.testing.MockClock) -> None:
    client.send(b"BAD\r\n\r\n")
    for _ in range(600):
        if not client.transport.closed:
            client.send(b"x" * 65536)
    assert client.transport.closed


async def test_draining_briefly_waits_for_the_next_request_on_an_active_connection(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    """The next request may already be in transit, and closing would fail it. A client that sends none is soon disconnected."""
    silent = Client.open(client.server)
    for one in (client, silent):
        one.send(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    client.server.drain()
    await trio.sleep(0.5)
    assert not client.transport.closed
    client.send(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    assert [answer.headers.get(b"connection") for answer in client.answers()] == [None, b"close"]
    assert not silent.transport.closed
    await trio.sleep(1.0)
    assert silent.transport.closed


async def test_a_busy_node_does_not_close_a_connection_with_unread_data(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    """The idle timeout has expired, but a request is waiting in the socket buffer."""
    client.transport.unread = True
    await trio.sleep(1.5)
    client.server.drain()
    await trio.sleep(1.5)
    assert not client.transport.closed
    client.transport.unread = False
    await trio.sleep(0.5)
    assert client.transport.closed


async def test_draining_closes_idle_connections_and_serves_active_ones(
    client: Client, autojump_clock: trio.testing.MockClock
) -> None:
    busy = Client.open(client.server)
    half = Client.open(client.server)
    busy.send(b"POST /later HTTP/1.1\r\nHost: a\r\n\r\n" * 2)
    half.send(b"GET / HTTP/1.1\r\n")
    await trio.sleep(1.5)
    client.server.drain()
    assert client.transport.closed
    assert not busy.ended
    for deferred in client.application.deferred:
        deferred.resolve(Response(200, b"done"))
    await trio.sleep(0.1)
    assert [answer.headers.get(b"connection") for answer in busy.answers()] == [None, b"close"]
    half.send(b"Host: a\r\n\r\n")
    assert [answer.headers.get(b"connection") for answer in half.answers()] == [b"close"]
    with trio.fail_after(5):
        await client.server.wait_until_empty()
