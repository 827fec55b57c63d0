"""``TlsSocket`` and ``TlsStream``: no input is hidden from the poller, and no output is hidden from the caller."""

import errno
import random
import select
import socket
import ssl
from contextlib import suppress

import pytest
import trio
import trio.testing

from ayder.runtime.tls import TlsSocket, TlsStream
from tests.support.manual_tls import VERSIONS, ManualTls, client_context, server_context, socket_pair


@pytest.fixture
async def sockets():
    ours, theirs = socket_pair()
    with ours, theirs:
        yield ours, theirs


@pytest.fixture(params=VERSIONS, ids=lambda version: version.name)
async def pair(request, sockets):
    return await connected(sockets, client_context(request.param))


async def connected(sockets, context, **options):
    server, client = TlsSocket(sockets[0], server_context(), server_side=True), ManualTls(sockets[1], context)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.handshake)
        await client.handshake(**options)
    return server, client


def is_readable(tls):
    return bool(select.select([tls.socket], [], [], 0)[0])


def poll(tls, size=65536):
    """Read as the poller does, only while the socket is readable. Returns the data and whether the stream has ended."""
    received = b""
    while is_readable(tls):
        with suppress(BlockingIOError):
            if not (data := tls.recv(size)):
                return received, True
            received += data
    return received, False


def fill(tls):
    """Send until a call is incomplete. Returns the number of bytes reported as sent."""
    sent = 0
    while (size := tls.send(b"x" * 1000)) == 1000:
        sent += size
    return sent + size


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_handshake_may_arrive_byte_by_byte(sockets, version):
    server, client = await connected(sockets, client_context(version), step=1)
    await client.send(b"hello")
    assert poll(server) == (b"hello", False)


async def test_data_that_arrives_with_the_end_of_the_handshake_is_visible_to_the_poller(sockets):
    server, client = TlsSocket(sockets[0], server_context(), server_side=True), ManualTls(sockets[1], client_context())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.handshake)
        await client.handshake(hold_last_flight=True)
        await client.send(b"first", b"second")
    assert poll(server) == (b"firstsecond", False)


async def test_the_handshake_waits_for_a_full_socket(sockets):
    junk = 0
    with suppress(BlockingIOError):
        while True:
            junk += sockets[0].send(bytes(1000))
    client, server = (
        TlsSocket(sockets[0], client_context(), server_side=False),
        ManualTls(sockets[1], server_context(), server_side=True),
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.handshake)
        await trio.testing.wait_all_tasks_blocked()
        while junk:
            junk -= len(sockets[1].recv(junk))
        await server.handshake()
    with pytest.raises(BlockingIOError):  # only session tickets have arrived
        client.recv(65536)
    await server.send(b"hello")
    assert poll(client) == (b"hello", False)


async def test_a_failed_handshake_tells_the_other_side_why(sockets):
    server = TlsSocket(sockets[0], ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), server_side=True)  # it has no certificate

    async def refuse():
        with pytest.raises(ssl.SSLError):
            await server.handshake()
        server.close()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(refuse)
        with pytest.raises(ssl.SSLError, match="ALERT_HANDSHAKE_FAILURE"):
            await ManualTls(sockets[1], client_context()).handshake()


async def test_a_disconnect_during_the_handshake_is_an_error(sockets):
    sockets[1].send(b"\x16\x03")
    sockets[1].close()
    with pytest.raises(ConnectionResetError, match="during the TLS handshake"):
        await TlsSocket(sockets[0], server_context(), server_side=True).handshake()


async def test_records_may_be_split_anywhere(pair):
    server, client = pair
    for cut in range(1, 70):
        first, second = client.encrypt(b"one"), client.encrypt(b"two")
        expected = b"one" * (cut >= len(first)) + b"two" * (cut >= len(first + second))
        client.socket.send((first + second)[:cut])
        assert poll(server) == (expected, False)
        client.socket.send((first + second)[cut:])
        assert poll(server) == (b"onetwo"[len(expected) :], False)
    assert expected == b"onetwo", "every position was tried"


async def test_one_read_returns_several_full_records(pair):
    server, client = pair
    data = random.Random(1).randbytes(40_000)
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    client.socket.sendall(client.encrypt(data))
    assert server.recv(65536) == data


async def test_a_record_larger_than_the_read_size_is_returned_whole(pair):
    server, client = pair
    await client.send(b"x" * 16384)
    assert poll(server, 100) == (b"x" * 16384, False)


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["close_notify", "FIN", "FIN inside a record"])
async def test_the_end_of_input_follows_the_data_and_sending_remains_possible(pair, ending):
    server, client = pair
    data = client.encrypt(b"last")
    if ending == "close_notify":
        client.socket.send(data + client.close_notify())
    else:
        client.socket.send(data + (b"" if ending == "FIN" else client.encrypt(b"truncated")[:-1]))
        client.socket.shutdown(socket.SHUT_WR)
    assert poll(server) == (b"last", True)
    assert server.send(b"reply") == 5 and server.shutdown_writing()
    assert client.read_nowait() == b"reply" and client.got_close_notify and client.got_eof


async def test_reading_remains_possible_after_shutdown_writing(pair):
    server, client = pair
    assert server.shutdown_writing() and server.shutdown_writing()
    client.socket.send(client.encrypt(b"late") + client.close_notify())
    assert poll(server) == (b"late", True)


async def test_a_corrupt_record_is_an_error(pair):
    server, client = pair
    record = bytearray(client.encrypt(b"hello"))
    record[-1] ^= 1
    client.socket.send(record)
    with pytest.raises(ssl.SSLError):
        server.recv(65536)


async def test_bytes_reported_as_sent_arrive_without_further_calls(pair):
    """The caller continues each short write with buffers of other sizes, as the response queue does."""
    server, client = pair
    rng = random.Random(2)
    data, received = rng.randbytes(3_000_000), bytearray()
    position = short_writes = 0
    while position < len(data):
        part = data[position : position + rng.choice([0, 1, 2, 100, 16384, 65536, 65537, 400_000])]
        sent = server.send(part) if rng.random() < 0.5 else server.sendmsg([part[:7], b"", part[7:20_000], part[20_000:]])
        position += sent
        short_writes += sent < len(part)
        if part and sent == len(part):
            received += client.read_nowait()
            assert len(received) == position
        elif rng.random() < 0.5:
            received += client.read_nowait()
    assert received == data and short_writes > 20


async def test_a_full_socket_stops_encryption_but_not_reading(pair):
    server, client = pair
    sent = fill(server)
    assert [server.send(b"x" * 100_000) for _ in range(3)] == [0, 0, 0]
    await client.send(b"hello")
    assert poll(server) == (b"hello", False)
    received = client.read_nowait()
    assert server.send(b"x!") == 2
    assert received + client.read_nowait() == b"x" * (sent + 1) + b"!"


async def test_close_notify_is_not_sent_after_an_incomplete_send(pair):
    server, client = pair
    fill(server)
    client.read_nowait()
    server.shutdown_writing()
    server.close()
    client.read_nowait()
    assert client.got_eof and not client.got_close_notify


class FailsOnce:
    """A socket whose next ``send`` raises."""

    def __init__(self, sock, error):
        self._socket, self._errors = sock, [error]

    def send(self, data):
        if self._errors:
            raise self._errors.pop()
        return self._socket.send(data)

    def __getattr__(self, name):
        return getattr(self._socket, name)


async def test_close_notify_is_retried_when_the_socket_was_full(pair):
    server, client = pair
    server.socket = FailsOnce(server.socket, BlockingIOError())
    assert not server.shutdown_writing()
    assert client.read_nowait() == b"" and not client.got_eof
    assert server.shutdown_writing()
    assert client.read_nowait() == b"" and client.got_close_notify and client.got_eof


async def test_a_retry_after_a_transient_send_error_cannot_duplicate_data(pair):
    server, client = pair
    server.socket = FailsOnce(server.socket, OSError(errno.ENOBUFS, "no buffer space"))
    for _ in range(2):
        with pytest.raises(OSError, match=r"no buffer space|Broken pipe"):
            server.send(b"once")
    assert client.read_nowait() == b""


async def test_streams_transfer_data_in_both_directions_at_once(sockets):
    ends = [
        TlsStream(TlsSocket(sockets[0], server_context(), server_side=True)),
        TlsStream(TlsSocket(sockets[1], client_context(), server_side=False)),
    ]
    data = random.Random(3).randbytes(1_000_000)

    async def exchange(stream):
        await stream.tls.handshake()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stream.send_all, data)
            received = b""
            while len(received) < len(data):
                received += await stream.receive_some()
        assert received == data

    async with trio.open_nursery() as nursery:
        for stream in ends:
            nursery.start_soon(exchange, stream)
    await ends[0].aclose()
    assert await ends[1].receive_some() == b""


async def test_a_cancelled_send_breaks_the_stream(pair):
    stream, client = TlsStream(pair[0]), pair[1]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.send_all, bytes(1_000_000))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    client.read_nowait()
    with pytest.raises(trio.BrokenResourceError):
        await stream.send_all(b"next")
    await stream.aclose()
    client.read_nowait()
    assert client.got_eof and not client.got_close_notify


async def test_closing_a_stream_wakes_its_reader(pair):
    stream = TlsStream(pair[0])

    async def read():
        with pytest.raises(trio.ClosedResourceError):
            await stream.receive_some()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        await stream.aclose()
    await read()
    await stream.aclose()
