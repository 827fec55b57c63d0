"""At a connection limit, a new client replaces the longest-idle connection of its own address, or of one that holds more."""

import contextlib
import random
import ssl

import pytest
import trio
import trustme

from ayder.http.connection.eviction import RecentTicks
from ayder.http.connection.transport import SocketTransport
from tests.http.frontends.nodes import exchange, produce, request, running, warm_up
from tests.http.sockets import read_some
from tests.support.machine import needs_loopback_range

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


@pytest.mark.sampled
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


@pytest.mark.sampled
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


@pytest.mark.sampled
@with_any_frontends
@pytest.mark.parametrize(
    ("first", "rest"),
    [(HEALTH[:9], HEALTH[9:]), (produce(b"12")[:-1], b"2")],
    ids=["part of a head", "part of a body"],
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


async def test_a_connection_that_has_begun_a_request_since_the_last_eviction_stays(virtual_time):
    async with limited(0, 2) as connect:
        streams = [await connect(), await connect()]
        for stream in streams:
            await warm_up(stream)
            await trio.sleep(2)
        assert await is_served(await connect())

        await streams[1].send_all(HEALTH[:9])
        await trio.sleep(0.01)
        assert not await is_served(await connect())
        await streams[1].send_all(HEALTH[9:])
        assert (await read_some(streams[1], 1))[0].status == 200


@with_any_frontends
async def test_a_long_poll_is_not_evicted_at_the_limit_of_its_address(virtual_time, frontends, monkeypatch):
    monkeypatch.setattr("ayder.http.connection.admission.is_loopback", lambda _: False)
    async with limited(frontends, 1, "max_connections_per_address") as connect:
        stream = await connect()
        await warm_up(stream)
        await stream.send_all(LONG_POLL)
        await trio.sleep(2)
        assert not await is_served(await connect())
        assert (await read_some(stream, 1))[0].status == 200


@pytest.mark.sampled
@with_any_frontends
@pytest.mark.parametrize(("others", "own", "is_replaced"), [(2, 0, True), (2, 1, False), (3, 1, True)])
@needs_loopback_range
async def test_a_client_replaces_a_connection_of_an_address_that_holds_two_more(
    virtual_time, frontends, others, own, is_replaced
):
    async with limited(frontends, others + own, "max_connections") as connect:
        idle = [await connect("127.0.0.2") for _ in range(others)]
        await trio.sleep(2)
        for _ in range(own):
            await (await connect()).send_all(HEALTH[:9])
        assert await is_served(await connect()) == is_replaced
        assert [await is_served(stream) for stream in idle].count(False) == is_replaced


@needs_loopback_range
async def test_a_client_at_the_limit_of_its_own_address_replaces_no_other(virtual_time):
    async with limited(0, 1, http__max_connections=4) as connect:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("ayder.http.connection.admission.is_loopback", lambda address: address == "127.0.0.1")
            idle = [await connect("127.0.0.2") for _ in range(3)]
            await trio.sleep(2)
            await (await connect()).send_all(HEALTH[:9])
            assert not await is_served(await connect())
            assert all([await is_served(stream) for stream in idle])


@pytest.mark.slow
async def test_only_the_evicted_connection_is_checked_for_unread_input(virtual_time, monkeypatch):
    peeked, has_input = [], SocketTransport.has_input
    monkeypatch.setattr(SocketTransport, "has_input", lambda transport: peeked.append(transport) or has_input(transport))
    async with limited(0, 30) as connect:
        for _ in range(30):
            await connect()
        await trio.sleep(2)
        assert await is_served(await connect())
        assert len(peeked) == 1


@pytest.mark.sampled
@with_any_frontends
@needs_loopback_range
async def test_a_client_cannot_evict_the_only_connection_of_another_address(virtual_time, frontends):
    async with limited(frontends, 1, "max_connections") as connect:
        stream = await connect("127.0.0.2")
        assert await is_served(stream)
        await trio.sleep(5)
        assert not await is_served(await connect())
        assert await is_served(stream)


@pytest.mark.slow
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


@pytest.mark.slow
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
