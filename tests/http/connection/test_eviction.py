"""At a connection limit, a new client replaces the longest-idle connection of its own address."""

import contextlib
import random
import ssl

import pytest
import trio
import trustme

from ayder.http.connection.eviction import RecentTicks
from tests.http.frontends.nodes import exchange, produce, request, running, warm_up
from tests.http.sockets import read_some

HEALTH = request("GET", "/health")
LONG_POLL = request("GET", "/broker/topics/t/0/records?offset=4&wait_ms=3000")
with_any_frontends = pytest.mark.parametrize("frontends", [0, 2])


@contextlib.asynccontextmanager
async def limited(frontends, limit, setting="max_connections_loopback", **settings):
    """Run a node, and yield a function that connects to it from a loopback address."""
    settings[f"http__{setting}"] = limit
    async with running(frontends, **settings) as node, contextlib.AsyncExitStack() as streams:

        async def connect(address="127.0.0.1"):
            stream = await trio.open_tcp_stream("127.0.0.1", node.port, local_address=address)
            return await streams.enter_async_context(stream)

        yield connect


async def is_served(stream):
    try:
        await stream.send_all(HEALTH)
        return (await stream.receive_some()).startswith(b"HTTP/1.1 200")
    except trio.BrokenResourceError:
        return False


@with_any_frontends
@pytest.mark.parametrize("setting", ["max_connections_loopback", "max_connections"])
async def test_connections_are_evicted_in_the_order_of_their_last_use(virtual_time, frontends, setting):
    async with limited(frontends, 5, setting) as connect:
        streams = [await connect() for _ in range(5)]
        random.Random(1).shuffle(streams)
        for stream in streams:
            await warm_up(stream)
            await trio.sleep(0.6)
        await trio.sleep(2)
        assert await is_served(await connect())
        assert await is_served(await connect())
        assert [await is_served(stream) for stream in streams] == [False, False, True, True, True]


@with_any_frontends
@pytest.mark.parametrize("use", [HEALTH, produce()], ids=["read", "produce"])
@pytest.mark.parametrize("seconds", [0, 0.95])
async def test_a_connection_that_was_used_in_the_last_second_stays(virtual_time, frontends, use, seconds):
    async with limited(frontends, 1) as connect:
        stream = await connect()
        await warm_up(stream)
        await trio.sleep(5.2)
        await exchange(stream, use)
        await trio.sleep(seconds)
        assert not await is_served(await connect())
        assert await is_served(stream)


@with_any_frontends
@pytest.mark.parametrize(
    ("first", "rest"),
    [(LONG_POLL, b""), (HEALTH[:9], HEALTH[9:]), (produce(b"12")[:-1], b"2")],
    ids=["long poll", "part of a head", "part of a body"],
)
async def test_a_connection_with_a_request_in_progress_stays(virtual_time, frontends, first, rest):
    async with limited(frontends, 1) as connect:
        stream = await connect()
        await warm_up(stream)
        await trio.sleep(2)
        await stream.send_all(first)
        await trio.sleep(2)
        assert not await is_served(await connect())
        await stream.send_all(rest)
        assert (await read_some(stream, 1))[0].status == 200


@with_any_frontends
async def test_a_client_cannot_evict_another_address(virtual_time, frontends):
    async with limited(frontends, 1, "max_connections") as connect:
        stream = await connect("127.0.0.2")
        assert await is_served(stream)
        await trio.sleep(5)
        assert not await is_served(await connect())
        assert await is_served(stream)


@with_any_frontends
async def test_a_burst_of_clients_evicts_one_connection_each(virtual_time, frontends):
    async with limited(frontends, 70) as connect:
        old = [await connect() for _ in range(70)]
        await trio.sleep(2)
        results = []

        async def arrive():
            results.append(await is_served(await connect()))

        async with trio.open_nursery() as nursery:
            for _ in range(75):
                nursery.start_soon(arrive)
        assert results.count(True) == 70
        assert not any([await is_served(stream) for stream in old])


@with_any_frontends
async def test_tls_connections_are_evicted(virtual_time, frontends, tmp_path):
    authority = trustme.CA()
    pem = tmp_path / "pem"
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(pem)
    context = ssl.create_default_context()
    authority.configure_trust(context)
    async with limited(frontends, 1, http__tls_certificate=pem, http__tls_key=pem) as connect:
        old = trio.SSLStream(await connect(), context, server_hostname="localhost")
        assert await is_served(old)
        await trio.sleep(2)
        assert await is_served(trio.SSLStream(await connect(), context, server_hostname="localhost"))
        assert await old.receive_some() == b"", "it ended with close_notify"


async def test_a_late_tick_does_not_make_a_connection_idle(mock_clock):
    ticks = RecentTicks()
    ticks.add(0)
    mock_clock.jump(5)  # a request that is served now still gets the timestamp 0
    ticks.add(5)
    assert not ticks.is_idle(0)
    mock_clock.jump(1)
    assert ticks.is_idle(0)
