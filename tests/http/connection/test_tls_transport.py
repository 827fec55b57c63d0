"""HTTP over TLS: record boundaries, backpressure, shutdown, handshakes, and other TLS implementations as clients."""

import contextlib
import shutil
import socket
import ssl
import subprocess

import pytest
import trio
import trio.testing

from ayder.config.settings import HttpConfig
from ayder.http.connection.http1 import LINGER_SECONDS
from ayder.http.connection.listener import accept_tls
from ayder.http.connection.server_state import TICK_SECONDS, ServerState
from ayder.http.connection.transport import serve_socket
from ayder.http.messages import Response
from tests.http.sockets import GET, request, serving
from tests.http.toy import Toy, read_answers
from tests.support.manual_tls import VERSIONS, ManualTls, authority, client_context, server_context, socket_pair
from tests.support.waiting import HANG_S

HANDSHAKE_TIMEOUT_S = 5


@contextlib.asynccontextmanager
async def accepted(application, context=None, **settings):
    """Serve one TLS connection on a socket pair, and yield the server and the client's socket."""
    server = ServerState(application, HttpConfig(**settings))
    ours, theirs = socket_pair()

    async def serve():
        if tls := await accept_tls(ours, context or server_context(), HANDSHAKE_TIMEOUT_S):
            await serve_socket(server, tls, "192.0.2.1")

    with theirs:
        async with trio.open_nursery() as nursery:
            await nursery.start(server.run)
            nursery.start_soon(serve)
            yield server, theirs
            nursery.cancel_scope.cancel()
    assert ours.fileno() == -1 and server.held_response_bytes == 0


@contextlib.asynccontextmanager
async def connected(application, version=ssl.TLSVersion.TLSv1_3, **settings):
    async with accepted(application, **settings) as (server, sock):
        client = ManualTls(sock, client_context(version))
        await client.handshake()
        yield server, client


async def bodies(client):
    return [answer.body for answer in read_answers(await client.read_until_idle())]


def post(body):
    return request("/", "POST", body)


async def test_a_request_sent_together_with_the_end_of_the_handshake_is_served():
    async with accepted(Toy()) as (_, sock):
        client = ManualTls(sock, client_context())
        await client.handshake(hold_last_flight=True)
        await client.send(post(b"early"))
        assert await bodies(client) == [b"early"]


@pytest.mark.sampled
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize(("record_bytes", "step"), [(16384, 1 << 20), (16384, 1), (1, 1 << 20), (70, 1 << 20), (70, 13)])
async def test_pipelined_requests_are_served_however_records_and_reads_divide_them(version, record_bytes, step):
    sent = [b"%d" % number for number in range(3 if step == 1 else 40)]
    raw = b"".join(map(post, sent))
    async with connected(Toy(), version) as (_, client):
        records = [raw[start : start + record_bytes] for start in range(0, len(raw), record_bytes)]
        await client.send_raw(client.encrypt(*records), step=step)
        assert await bodies(client) == sent


async def test_a_slow_reader_gets_every_response_and_its_next_request_waits():
    application = Toy()
    async with connected(application) as (server, client):
        await client.send(request("/large"))
        await client.send(post(b"next"))
        assert len(application.seen) == 1 and server.held_response_bytes > 800_000
        assert await bodies(client) == [b"x" * 1_000_000, b"next"]


async def test_a_client_that_pipelines_too_much_is_not_read_until_responses_are_ready():
    application = Toy()
    async with connected(application, max_pipelined_requests=1) as (_, client):
        unsent = client.encrypt(request("/later", "POST", b"x"), post(b"y" * 1000) * 300)
        with contextlib.suppress(BlockingIOError):
            while unsent:
                unsent = unsent[client.socket.send(unsent) :]
                await trio.testing.wait_all_tasks_blocked()
        assert unsent and len(application.seen) == 1
        application.deferred[0].resolve(Response(200, b"first"))
        received = b""
        while unsent:
            received += await client.read_until_idle()
            unsent = unsent[client.socket.send(unsent) :]
        received += await client.read_until_idle()
        assert [answer.body for answer in read_answers(received)] == [b"first"] + [b"y" * 1000] * 300


async def test_a_client_that_never_reads_is_disconnected_without_close_notify(mock_clock):
    async with connected(Toy(), write_stall_timeout_ms=1000) as (server, client):
        await client.send(request("/large"))
        mock_clock.jump(2)
        await trio.testing.wait_all_tasks_blocked()
        assert not server.connections
        assert len(await client.read_until_idle()) < 1_000_000 and client.got_eof and not client.got_close_notify


@pytest.mark.parametrize("version", VERSIONS)
async def test_an_error_response_reaches_a_client_that_is_still_uploading(version, mock_clock):
    async with connected(Toy(), version) as (server, client):
        await client.send(post(bytes(500_000)))  # this raises if the server closes early
        assert [answer.status for answer in read_answers(await client.read_until_idle())] == [413]
        assert client.got_close_notify and server.connections
        mock_clock.jump(LINGER_SECONDS + 1)
        await trio.testing.wait_all_tasks_blocked()
        assert not server.connections


@pytest.mark.sampled
@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("ending", ["close_notify", "FIN"])
async def test_a_client_that_half_closes_gets_its_response(version, ending, mock_clock):
    application = Toy()
    async with connected(application, version) as (server, client):
        data = client.encrypt(request("/later"))
        client.socket.send(data + (client.close_notify() if ending == "close_notify" else b""))
        if ending == "FIN":
            client.socket.shutdown(socket.SHUT_WR)
        await trio.testing.wait_all_tasks_blocked()
        application.deferred[0].resolve(Response(200, b"late"))
        assert await bodies(client) == [b"late"]
        assert client.got_close_notify and not server.connections


@pytest.mark.parametrize("fault", ["record is truncated", "body is truncated", "record is corrupt"])
async def test_a_damaged_request_is_not_executed(fault):
    application = Toy()
    async with connected(application) as (server, client):
        head, tail = client.encrypt(post(b"body")[:-2]), client.encrypt(b"dy")
        rest = {"record is truncated": tail[:-1], "body is truncated": b"", "record is corrupt": tail[:-16] + bytes(16)}[fault]
        await client.send_raw(head)
        await client.send_raw(rest)
        if fault != "record is corrupt":
            client.socket.shutdown(socket.SHUT_WR)
        await trio.testing.wait_all_tasks_blocked()
        assert application.opened and not application.seen and not server.connections


async def test_an_idle_connection_ends_with_close_notify_despite_an_incomplete_record(mock_clock):
    async with connected(Toy(), idle_timeout_ms=1000) as (_, client):
        await client.send_raw(client.encrypt(GET)[:-1])
        mock_clock.jump(2)
        assert await bodies(client) == [] and client.got_close_notify and client.got_eof


async def test_a_stopping_server_serves_a_request_that_it_has_not_read_yet(mock_clock):
    async with connected(Toy()) as (server, client):
        mock_clock.jump(2)
        await trio.testing.wait_all_tasks_blocked()
        client.socket.send(client.encrypt(post(b"just in time")))
        server.drain()
        assert await bodies(client) == [b"just in time"] and client.got_close_notify


async def test_close_notify_waits_for_a_full_socket(mock_clock):
    server = ServerState(Toy(), HttpConfig())
    ours, theirs = socket_pair()
    with theirs:
        async with trio.open_nursery() as nursery:
            client = ManualTls(theirs, client_context())
            nursery.start_soon(client.handshake)
            tls = await accept_tls(ours, server_context(), HANDSHAKE_TIMEOUT_S)
            await nursery.start(server.run)
            nursery.start_soon(serve_socket, server, tls, "192.0.2.1")
            await client.read_until_idle()
            filler = 0
            with contextlib.suppress(BlockingIOError):
                while True:
                    filler += ours.send(bytes(1000))
            next(iter(server.connections)).lost()
            await trio.testing.wait_all_tasks_blocked()
            while filler:
                filler -= len(theirs.recv(filler))
            assert await client.read_until_idle() == b"" and client.got_close_notify and ours.fileno() == -1
            nursery.cancel_scope.cancel()


async def test_a_slow_handshake_times_out(mock_clock):
    async with accepted(Toy()) as (_, sock):
        for byte in b"\x16\x03\x01\x02\x00":
            sock.send(bytes([byte]))
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(HANDSHAKE_TIMEOUT_S / 4.5)
        await trio.testing.wait_all_tasks_blocked()
        assert sock.recv(100) == b""


@pytest.mark.parametrize("has_certificate", [True, False])
async def test_a_context_that_requires_a_client_certificate_is_enforced(has_certificate):
    required = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    required.verify_mode = ssl.CERT_REQUIRED
    authority().configure_trust(required)
    authority().issue_cert("127.0.0.1").configure_cert(required)
    context, application = client_context(), Toy()
    if has_certificate:
        authority().issue_cert("client.example").configure_cert(context)
    async with accepted(application, required) as (_, sock):
        client = ManualTls(sock, context)
        await client.handshake(hold_last_flight=True)
        await client.send(GET)
        assert len(application.seen) == has_certificate


async def test_a_session_can_be_resumed():
    context, session = client_context(), None
    for is_resumed in (False, True):
        async with accepted(Toy()) as (_, sock):
            client = ManualTls(sock, context, session=session)
            await client.handshake()
            await client.send(GET)
            assert await bodies(client) == [b"ok"] and client.tls.session_reused is is_resumed
            session = client.tls.session


# --- with the listener, over TCP


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    authority().cert_pem.write_to_path(directory / "ca.pem")
    authority().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(directory / "server.pem")
    return directory


def serving_tls(application, files, **settings):
    return serving(application, tls_certificate=str(files / "server.pem"), tls_key=str(files / "server.pem"), **settings)


@pytest.mark.usefixtures("with_and_without_a_frontend")
async def test_a_stopping_server_waits_for_a_handshake_in_progress(files, mock_clock):
    async with serving_tls(Toy(), files) as server, trio.open_nursery() as nursery:
        with socket.create_connection(server.addresses[0]) as sock:
            client = ManualTls(sock, client_context())
            await client.handshake(hold_last_flight=True)
            nursery.start_soon(server.drain)
            await trio.testing.wait_all_tasks_blocked()
            await client.send(post(b"just in time"))
            received = b""
            while not client.got_eof:
                await trio.lowlevel.wait_readable(sock)
                received += client.read_nowait()
            assert [answer.body for answer in read_answers(received)] == [b"just in time"] and client.got_close_notify


@pytest.mark.usefixtures("with_and_without_a_frontend")
async def test_a_stopping_server_does_not_wait_long_for_a_silent_client(files, mock_clock):
    async with serving_tls(Toy(), files) as server:
        with socket.create_connection(server.addresses[0]) as sock:
            await ManualTls(sock, client_context()).handshake(hold_last_flight=True)
            mock_clock.autojump_threshold = 0
            await server.drain()
            assert trio.current_time() <= 1 + TICK_SECONDS


@pytest.mark.sampled
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs the openssl command")
@pytest.mark.usefixtures("with_and_without_a_frontend")
async def test_requests_are_served_across_key_updates(files):
    """Python's ``ssl`` module cannot send a TLS 1.3 KeyUpdate; ``s_client`` does when it reads a line with ``K``."""
    version = await trio.run_process(["openssl", "version"], capture_stdout=True)
    if version.stdout.startswith(b"LibreSSL"):
        pytest.skip("needs the s_client of OpenSSL, and this one is LibreSSL's")

    async def expect(stream, text):
        seen = b""
        while text not in seen:
            data = await stream.receive_some()
            assert data, seen
            seen += data

    # A busy machine can stall the client for longer than the server normally allows for a handshake.
    timeouts = {"head_timeout_ms": HANG_S * 1000, "idle_timeout_ms": HANG_S * 1000}
    async with serving_tls(Toy(), files, **timeouts) as server, trio.open_nursery() as nursery:
        command = ["openssl", "s_client", "-tls1_3", "-connect", f"127.0.0.1:{server.addresses[0][1]}"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = await nursery.start(lambda task_status: trio.run_process(command, **pipes, task_status=task_status))
        with trio.fail_after(HANG_S):
            for body in (b"before", b"between", b"after"):
                await process.stdin.send_all(post(body))
                await expect(process.stdout, b"\r\n\r\n" + body)
                await process.stdin.send_all(b"K\n")
                await expect(process.stderr, b"KEYUPDATE")
            await process.stdin.aclose()
            await process.wait()
        await process.stdout.aclose()
        await process.stderr.aclose()
