"""Hypercorn's options, the warnings about those that are ignored, and the node inside other ASGI middleware."""

import contextlib
import logging
import re
import socket
import tempfile

import hypercorn.trio
import pytest
import trio
import trio.testing
from h2.errors import ErrorCodes
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.logging import Logger

from ayder.http import asgi
from ayder.http.hypercorn_support import hypercorn_options
from ayder.http.hypercorn_support.access_log import request_scope, response_summary
from ayder.http.messages import Request, Response
from tests.http.hypercorn_app import open_toy
from tests.http.sockets import GET, read_all, read_some, request
from tests.support.http2 import connected
from tests.support.waiting import HANG_S, until

ACCESS_LOGGER = logging.getLogger("tests.access")


class Worker:
    """Hypercorn's worker, in this process."""

    def __init__(self):
        self.stop = trio.Event()
        self.launch = asgi.AsgiLaunch(open_toy)
        self.url = None

    async def connect(self):
        return await trio.open_tcp_stream("127.0.0.1", int(self.url.rpartition(":")[2]))

    async def ask(self, raw):
        async with await self.connect() as stream:
            await stream.send_all(raw)
            return (await read_some(stream, 1))[0]


@pytest.fixture(autouse=True)
def capture_access_log(caplog):
    caplog.set_level(logging.INFO, ACCESS_LOGGER.name)


@contextlib.asynccontextmanager
async def running(middleware=lambda app: app, **options):
    worker = Worker()
    config = Config.from_mapping({"bind": "127.0.0.1:0", "errorlog": None} | options)

    async def serve(task_status):
        app = ASGIWrapper(middleware(worker.launch))
        await hypercorn.trio.run.worker_serve(app, config, shutdown_trigger=worker.stop.wait, task_status=task_status)

    async with trio.open_nursery() as nursery:
        (worker.url,) = await nursery.start(serve)
        yield worker
        worker.stop.set()


def messages(caplog, name):
    return [record.getMessage() for record in caplog.records if record.name == name]


async def test_the_access_log_covers_both_protocols(caplog):
    async with running(accesslog=ACCESS_LOGGER, access_log_format="%(h)s %(S)s %(R)s %(s)s %(b)s %(a)s") as worker:
        await worker.ask(request("/hooks/shop/SECRET", "POST", b"abc", "User-Agent: curl"))
        await worker.ask(b"BAD\r\n\r\n")
        async with connected(await worker.connect()) as client:
            await client.call("GET", "/ticks?key=a&ticket=SECRET")
    webhook, malformed, stream = [re.sub(r"^127.0.0.1:\d+ ", "", line) for line in messages(caplog, ACCESS_LOGGER.name)]
    assert webhook == "http POST /hooks/shop/... 1.1 200 3 curl"
    assert malformed.startswith("http - - 1.1 400 ")
    assert stream == "http GET /ticks?key=...&ticket=... 2 200 - -"


async def test_inside_middleware_the_log_has_no_secret_and_a_connection_no_limit_of_requests(caplog):
    options = {"accesslog": ACCESS_LOGGER, "access_log_format": "%(R)s", "keep_alive_max_requests": 2, "keep_alive_timeout": 600}
    async with running(lambda app: app.__call__, **options) as worker:
        async with connected(await worker.connect()) as client:
            for _ in range(4):
                assert (await client.call("POST", "/hooks/shop/SECRET", b"x")).body == b"x"
        assert worker.launch.server.application.seen[0].path == b"/hooks/shop/SECRET"
    assert set(messages(caplog, ACCESS_LOGGER.name)) == {"POST /hooks/shop/... 2"}


@pytest.mark.parametrize(
    ("target", "headers"),
    [
        (b"/hooks/a/SECRET", {}),
        (b"http://a//%68ooks/a/SECRET", {}),
        (b"/hooks/a?code=SECRET", {b"x-shared": b"SECRET"}),
        (b"http://a/hooks/a?code=SECRET", {b"x-shared": b"SECRET"}),
        (b"/x?%74icket=SECRET&ticket=SECRET", {}),
        (b"/x?a=b?ticket=SECRET", {}),
        (b"/?X-Amz-Signature=SECRET", {}),
        (b"/kv/app/SECRET?cas=1", {}),
        (b"http://a//%6bv/app%2FSECRET", {}),
        (b"/kv//SECRET/a", {}),
        (b"/kv/SECRET@example.com", {}),
        (b"/kv/app?prefix=SECRET&after=SECRET&after_b64=SECRET&watch=1", {}),
        (b"/broker/topics/t/records?key=SECRET&key_%70refix=SECRET", {b"referer": b"https://a/kv/app/SECRET"}),
        (b"/", {b"authorization": b"SECRET", b"cookie": b"SECRET", b"x-amz-security-token": b"SECRET"}),
        (b"/", {b"referer": b"https://a/x?ticket=SECRET", b"x-original-uri": b"/hooks/a/SECRET"}),
        (b"/hooks/%0a%1b/x\xff", {b"user-agent": b"\x9b"}),
    ],
)
def test_no_part_of_a_log_line_has_a_secret_or_a_control_character(target, headers):
    path, _, query = target.partition(b"?")
    scope = request_scope(Request("GET", path, query, headers))
    summary = response_summary(Response(307, headers=((b"location", target),)), [])
    assert not re.search(r"SECRET|\\", repr((scope, summary)))


async def test_a_logger_that_hangs_delays_no_request_and_its_gap_is_reported(caplog, monkeypatch):
    monkeypatch.setattr(hypercorn_options, "MAX_PENDING_LINES", 2)
    monkeypatch.setattr(hypercorn_options, "_LINE_TIMEOUT_S", HANG_S)
    recovered = trio.Event()

    class Hanging(Logger):
        async def access(self, *_):
            await recovered.wait()

    async with running(logger_class=Hanging) as worker:
        for _ in range(5):
            assert (await worker.ask(GET)).status == 200
        recovered.set()
        await until(lambda: "lacks 3 requests" in caplog.text)


async def test_server_names_apply_only_to_http2():
    async with running(server_names=["right"]) as worker:
        for authority, status in (("right", 200), ("wrong", 404)):
            async with connected(await worker.connect(), authority=authority) as client:
                assert (await client.call("POST", "/", b"x")).status == status
        assert len(worker.launch.server.application.seen) == 1
        assert (await worker.ask(GET)).status == 200


async def test_max_requests_counts_only_http2_and_stops_gracefully():
    async with running(max_requests=2) as worker:
        async with connected(await worker.connect()) as client:
            for _ in range(3):
                assert (await worker.ask(GET)).status == 200
                assert not worker.launch.server.draining
                assert (await client.call("GET", "/")).status == 200
            await client.until(lambda: client.goaways)
        await until(lambda: worker.launch.server is None)


async def test_each_ignored_option_gets_one_warning_at_start_up(caplog):
    options = {"max_requests": 100, "server_names": ["a"], "keep_alive_timeout": 60, "root_path": "/api"}
    async with running(backlog=10, **options) as worker:
        warnings = messages(caplog, "ayder.http.asgi")
        assert [warning.split()[2] for warning in warnings] == list(options)
        await worker.ask(GET)
    assert messages(caplog, "ayder.http.asgi") == warnings


def test_every_option_either_applies_or_has_a_warning():
    applied = """access_log_format accesslog alpn_protocols backlog bind ca_certs cert_reqs certfile ciphers daemon debug
        dogstatsd_tags errorlog graceful_timeout group insecure_bind keyfile keyfile_password log logconfig logconfig_dict
        loglevel max_requests_jitter pid_path quic_bind shutdown_timeout ssl_enabled ssl_handshake_timeout startup_timeout
        statsd_host statsd_prefix umask use_reloader user verify_flags verify_mode worker_class workers"""
    options = {name for name in dir(Config) if not name.startswith("_") and not callable(getattr(Config, name))}
    assert options - set(applied.split()) == set(hypercorn_options.IGNORED_OPTIONS)


@pytest.mark.slow
async def test_a_longer_graceful_timeout_extends_the_drain(monkeypatch):
    monkeypatch.setenv("TOY_DRAIN_TIMEOUT_MS", "0")
    async with running(graceful_timeout=HANG_S) as worker, connected(await worker.connect()) as client:
        upload = client.request("POST", "/", b"a", end=False)
        await client.call("GET", "/")
        worker.stop.set()
        await client.until(lambda: client.goaways)
        client.upload(upload, b"b", end=True)
        assert (await client.response(upload)).body == b"ab"


@pytest.mark.parametrize("body", [b"", b"abc"])
async def test_a_request_that_offers_an_upgrade_gets_its_response(body):
    offer = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk")
    async with running() as worker:
        response = await worker.ask(request("/", "POST" if body else "GET", body, *offer))
    assert (response.body, response.headers[b"server"]) == (body or b"ok", b"ayder")


@pytest.mark.parametrize("is_named", [False, True])
async def test_clients_of_a_unix_socket_have_the_limit_of_this_machine(monkeypatch, is_named):
    monkeypatch.setenv("TOY_MAX_CONNECTIONS_PER_ADDRESS", "1")
    monkeypatch.setenv("TOY_MAX_CONNECTIONS_LOOPBACK", "3")
    with tempfile.TemporaryDirectory() as folder:  # pytest's directories are too long for a socket's address
        async with running(bind=f"unix:{folder}/s"), contextlib.AsyncExitStack() as stack:
            for number, status in enumerate((200, 200, 200, 503)):
                sock = stack.enter_context(trio.socket.socket(socket.AF_UNIX))
                if is_named:
                    await sock.bind(f"{folder}/{number}")
                await sock.connect(f"{folder}/s")
                if status == 200:
                    await sock.send(GET + GET[:5])  # with a request in progress, the connection is not evicted
                assert (await read_some(trio.SocketStream(sock), 1))[0].status == status


async def test_a_401_closes_its_connection_at_a_limit(monkeypatch):
    monkeypatch.setenv("TOY_MAX_CONNECTIONS_LOOPBACK", "1")
    async with running() as worker:
        assert (await worker.ask(request("/unauthorized"))).headers[b"connection"] == b"close"
        async with connected(await worker.connect()) as client:
            assert (await client.call("GET", "/unauthorized")).status == 401
            await client.until(lambda: client.goaways)
            assert (await worker.ask(request("/"))).status == 200, "a closing connection does not count"


# --- inside other ASGI middleware, where hypercorn serves HTTP/2 itself


def with_login(app):
    async def middleware(scope, receive, send):
        if scope.get("path") == "/private":
            await send({"type": "http.response.start", "status": 401})
            await send({"type": "http.response.body"})
        else:
            await app(scope, receive, send)

    return middleware


@contextlib.asynccontextmanager
async def shared_connection(**options):
    """Yield the toy application and a client. Afterwards, check that an earlier request still gets its response."""
    async with running(with_login, keep_alive_timeout=600) as worker, connected(await worker.connect(), **options) as client:
        toy = worker.launch.server.application
        pending = client.request("POST", "/later")
        await until(lambda: toy.deferred)
        yield toy, client
        toy.deferred[0].resolve(Response(200, b"done"))
        assert (await client.response(pending)).body == b"done"


@pytest.mark.parametrize(("path", "status"), [("/private", 401), ("/forbidden", 403), ("/", 413)])
async def test_inside_middleware_the_rest_of_a_rejected_upload_is_dropped(path, status):
    async with shared_connection() as (_, client):
        upload = await client.response(client.request("POST", path, bytes(1001), end=False))
        assert (await client.call("GET", "/")).status == 200
        client.upload(upload, bytes(100_000), end=True)  # more than the connection's window
        assert (await client.call("POST", "/", b"next")).body == b"next"
        assert (upload.status, upload.reset_code) == (status, None)


async def test_inside_middleware_an_endless_rejected_upload_is_reset(monkeypatch):
    monkeypatch.setattr("ayder.http.connection.answered_streams.MAX_LINGER_BYTES", 50_000)
    async with shared_connection() as (_, client):
        upload = await client.response(client.request("POST", "/forbidden", end=False))
        client.upload(upload, bytes(300_000))
        await client.until(lambda: upload.reset_code is not None)
        assert upload.reset_code == ErrorCodes.NO_ERROR


async def test_inside_middleware_a_response_that_is_cut_short_is_reset():
    async def fail(send):
        await send(b"the start")
        raise OSError("cannot read the rest")

    async with shared_connection() as (toy, client):
        toy.stream = fail
        download = await client.call("GET", "/stream")
        assert (download.is_complete, download.reset_code) == (False, ErrorCodes.INTERNAL_ERROR)


async def test_inside_middleware_a_streamed_response_waits_while_its_window_is_closed():
    sent = []

    async def stream(send):
        for number in range(20):
            await send(bytes(40_000))
            sent.append(number)

    async with shared_connection(window=100) as (toy, client):
        toy.stream = stream
        download = client.request("GET", "/stream")
        await client.until(lambda: download.body)
        await trio.testing.wait_all_tasks_blocked()
        assert len(sent) <= 2
        client.widen(download, 800_000)
        assert len((await client.response(download)).body) == 800_000


@pytest.mark.parametrize("is_subclass", [True, False], ids=["a subclass", "a patched class"])
async def test_middleware_in_place_of_the_call_method_is_not_bypassed(monkeypatch, is_subclass):
    original = asgi.AsgiLaunch.__call__

    async def guarded(self, *arguments):
        await with_login(original.__get__(self))(*arguments)

    if is_subclass:
        monkeypatch.setattr(asgi, "AsgiLaunch", type("Guarded", (asgi.AsgiLaunch,), {"__call__": guarded}))
    else:
        monkeypatch.setattr(asgi.AsgiLaunch, "__call__", guarded)
    async with running(keep_alive_timeout=600) as worker, connected(await worker.connect()) as client:
        assert (await client.call("GET", "/private")).status == 401


async def test_without_the_lifespan_the_error_says_that_mounting_is_unsupported():
    def mount(app):
        async def site(scope, receive, send):
            if scope["type"] == "lifespan":
                await receive()
                raise NotImplementedError
            await app(scope, receive, send)

        return site

    async with running(mount, keep_alive_timeout=600) as worker, connected(await worker.connect()) as client:
        response = await client.call("GET", "/bus/health")
    assert response.status == 500
    assert b"under a prefix is unsupported" in response.body


@pytest.mark.parametrize("middleware", [lambda app: app, with_login], ids=["bare", "inside middleware"])
async def test_a_node_without_clients_hands_over_when_a_program_stops_serving(middleware, monkeypatch):
    stopped = []

    async def begin_stop(node):
        await trio.testing.wait_all_tasks_blocked()
        stopped.append(node)

    monkeypatch.setattr("tests.http.hypercorn_app.Opened.begin_stop", begin_stop)
    config = Config.from_mapping({"bind": "127.0.0.1:0", "errorlog": None})
    await hypercorn.trio.serve(middleware(asgi.AsgiLaunch(open_toy)), config, shutdown_trigger=trio.lowlevel.checkpoint)
    assert len(stopped) == 1


async def test_inside_middleware_a_stop_completes_or_refuses_each_http2_request():
    async with running(with_login, keep_alive_timeout=600) as worker, connected(await worker.connect()) as client:
        upload = client.request("POST", "/", b"a", end=False)
        await client.call("GET", "/")
        worker.stop.set()
        await trio.testing.wait_all_tasks_blocked()
        assert (await client.call("GET", "/")).is_refused
        client.upload(upload, b"b", end=True)
        await client.until(lambda: client.goaways)
        assert (upload.body, upload.is_complete) == (b"ab", True)


async def test_inside_middleware_a_stop_answers_a_request_in_transit(monkeypatch):
    monkeypatch.setattr("ayder.http.hypercorn_support.hypercorn_connections.DRAIN_QUIET_SECONDS", HANG_S)
    async with running(with_login, keep_alive_timeout=600) as worker, await worker.connect() as stream:
        await stream.send_all(GET)
        await stream.receive_some()
        worker.stop.set()
        await trio.testing.wait_all_tasks_blocked()
        await stream.send_all(GET)
        assert b"connection: close" in (await read_all(stream)).lower()


async def test_inside_middleware_a_client_that_does_not_read_cannot_prevent_a_stop(monkeypatch):
    monkeypatch.setenv("TOY_DRAIN_TIMEOUT_MS", "0")
    monkeypatch.setattr(asgi, "DRAIN_MARGIN_S", 0)
    async with running(with_login, keep_alive_timeout=600) as worker, await worker.connect() as stream:
        await stream.send_all(request("/flood"))
        await until(lambda: worker.launch.server.application.waiting)
        await trio.testing.wait_all_tasks_blocked()
        worker.stop.set()
        await until(lambda: worker.launch.server is None)


async def test_inside_middleware_the_lowest_upload_rate_applies_to_the_connection(monkeypatch, mock_clock):
    monkeypatch.setenv("TOY_BODY_GRACE_MS", "5000")
    monkeypatch.setenv("TOY_BODY_MIN_BYTES_PER_SECOND", "10")
    async with running(with_login) as worker, connected(await worker.connect()) as client:
        waiting = client.request("POST", "/", end=False)
        for _ in range(3):
            await client.call("POST", "/", bytes(100))
            mock_clock.jump(4)
        mock_clock.rate = 1
        client.upload(waiting, b"x", end=True)
        assert (await client.response(waiting)).status == 200
