"""The HTTP codec, and both transports against a misbehaving server: error classification and connection reuse."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from typing import Self

import anyio
import pytest
import trustme

from ayder.client import AsyncClient, Client, Unavailable
from ayder.client.requests.plans import Broken, Exchange, Reply, Unreachable
from ayder.client.transport.async_transport import AsyncTransport
from ayder.client.transport.blocking_transport import BlockingTransport
from ayder.client.transport.http1 import ResponseParser, encode_request
from tests.support.ports import free_ports

Ask = Callable[..., Reply]


@pytest.fixture(params=["blocking", "awaiting"])
def ask(request: pytest.FixtureRequest) -> Iterator[Ask]:
    """A function that sends requests through one transport."""
    if request.param == "blocking":
        blocking = BlockingTransport(verify=True)
        yield lambda *about, **more: blocking.exchange(exchange(*about, **more))
        blocking.close()
        return
    with anyio.from_thread.start_blocking_portal() as portal:
        awaiting = portal.call(AsyncTransport, True)
        yield lambda *about, **more: portal.call(awaiting.exchange, exchange(*about, **more))
        portal.call(awaiting.close)


def exchange(port: int, target: str = "/", body: bytes = b"", *, silence_s: float = 30.0, **headers: str) -> Exchange:
    return Exchange("POST", f"http://127.0.0.1:{port}{target}", headers, body, 30.0, silence_s)


class Server:
    """Answers each request with the next of ``answers``; ``b""`` closes, ``None`` stays silent."""

    def __init__(self, *answers: bytes | None, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self.requests: list[bytes] = []
        self.connections = 0
        self._answers = list(answers)
        self._is_stopping = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping = True
        socket.create_connection(("127.0.0.1", self.port)).close()
        self._thread.join()
        self._listener.close()

    def _run(self) -> None:
        while self._answers and not self._is_stopping:
            connection, _ = self._listener.accept()
            if self._tls is not None:
                try:
                    connection = self._tls.wrap_socket(connection, server_side=True)
                except OSError:
                    connection.close()
                    continue
            with connection:
                self.connections += 1
                while self._answers and not self._is_stopping and (request := connection.recv(65536)):
                    while b"END" not in request and (more := connection.recv(65536)):
                        request += more
                    self.requests.append(request)
                    answer = self._answers.pop(0)
                    if answer is None:
                        connection.recv(1)
                    if not answer:
                        break
                    connection.sendall(answer)


OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nAyder-Term: 7\r\n\r\nhi"


def test_a_connection_is_reused(ask: Ask) -> None:
    with Server(OK, OK) as server:
        for _ in range(2):
            reply = ask(server.port, "/a%2Fb?x=1", b"END", authorization="Bearer é")
            assert (reply.status, reply.headers["ayder-term"], reply.body) == (200, "7", b"hi")
        assert server.connections == 1
    head, _, body = server.requests[0].partition(b"\r\n\r\n")
    assert head.startswith(b"POST /a%2Fb?x=1 HTTP/1.1\r\n")
    assert body == b"END"
    assert "authorization: bearer é".encode() in head.lower()
    assert b"content-length: 3" in head.lower()


def test_a_connection_that_the_node_closed_is_not_reused(ask: Ask) -> None:
    with Server(OK, b"", OK) as server:
        ask(server.port, body=b"END")
        with pytest.raises(Broken) as caught:
            ask(server.port, body=b"END")
        assert not caught.value.silent
        assert ask(server.port, body=b"END").status == 200


def test_ctrl_c_during_parsing_is_not_turned_into_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(ResponseParser, "on_headers_complete", interrupted)
    blocking = BlockingTransport(verify=True)
    with Server(OK) as server, pytest.raises(KeyboardInterrupt):
        blocking.exchange(exchange(server.port, body=b"END"))


CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nh\r\n1\r\ni\r\n0\r\n\r\n"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "response", "status", "body", "is_reusable"),
    [
        ("GET", OK, 200, b"hi", True),
        ("GET", CHUNKED, 200, b"hi", True),
        ("GET", b"HTTP/1.1 100 Continue\r\n\r\n" + OK, 200, b"hi", True),
        ("GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 2\r\n\r\n", 304, b"", True),
        ("GET", OK.replace(b"Ayder-Term: 7", b"Connection: close"), 200, b"hi", False),
        ("GET", b"HTTP/1.0 502 Bad Gateway\r\n\r\nuntil the end", 502, b"until the end", False),
        ("HEAD", OK.removesuffix(b"hi"), 200, b"", False),
    ],
)
@pytest.mark.parametrize("size", [1, 1000])
def test_response_framing(method: str, response: bytes, status: int, body: bytes, is_reusable: bool, size: int) -> None:
    parser = ResponseParser()
    parser.start(method)
    *earlier, last = [parser.feed(response[at : at + size]) for at in range(0, len(response), size)]
    reply = last or parser.feed(b"")
    assert not any(earlier)
    assert (reply.status, reply.body, parser.is_reusable) == (status, body, is_reusable)


@pytest.mark.parametrize("response", [b"HTTP/1.1 200 OK\r\n", OK[:-1], CHUNKED[:-5], b"SSH-2.0\r\n"])
def test_a_truncated_or_malformed_response_is_an_error(response: bytes) -> None:
    parser = ResponseParser()
    with pytest.raises(Broken):
        parser.feed(response) or parser.feed(b"")


@pytest.mark.parametrize("surplus", [b"junk", b"HTTP/1.1 408", OK.replace(b"200", b"408")])
def test_surplus_bytes_after_a_response_prevent_reuse(surplus: bytes) -> None:
    parser = ResponseParser()
    reply = parser.feed(OK + surplus)
    assert (reply.status, reply.body, parser.is_reusable) == (200, b"hi", False)


@pytest.mark.parametrize(
    ("method", "url", "headers"), [("G T", "http://a:1/", {}), ("GET", "http://a:1/a b", {}), ("GET", "http://a:1/", {"a:": "b"})]
)
def test_an_invalid_method_path_or_header_name_is_rejected(method: str, url: str, headers: dict[str, str]) -> None:
    with pytest.raises(ValueError):
        encode_request(Exchange(method, url, headers, b"", 1, 1))


def test_the_host_header_omits_the_default_port_and_can_be_replaced() -> None:
    assert b"\r\nhost: [::1]\r\n" in encode_request(Exchange("GET", "https://[::1]:443/", {}, b"", 1, 1))[1]
    request = encode_request(Exchange("GET", "http://a:1/", {"Host": "b"}, b"", 1, 1))[1]
    assert request.lower().count(b"host:") == request.count(b"Host: b\r\n") == 1


@pytest.mark.sampled
def test_a_timeout_is_distinguished_from_a_broken_connection(ask: Ask) -> None:
    with Server(None) as server, pytest.raises(Broken) as caught:
        ask(server.port, body=b"END", silence_s=0.3)
    assert caught.value.silent


def test_a_refused_connection_raises_unreachable(ask: Ask) -> None:
    with pytest.raises(Unreachable):
        ask(free_ports(1)[0])


@pytest.mark.sampled
def test_an_incomplete_response_raises_broken(ask: Ask) -> None:
    with Server(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\nConnection: close\r\n\r\nhi") as server:
        server._answers.append(b"")
        with pytest.raises(Broken):
            ask(server.port, body=b"END", silence_s=0.3)


def test_a_line_break_in_a_header_raises_value_error(ask: Ask) -> None:
    with Server(OK) as server, pytest.raises(ValueError):
        ask(server.port, body=b"END", idempotency_key="a\r\nb: c")


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["blocking", "asyncio", "trio"])
@pytest.mark.parametrize("is_known", [True, False])
def test_certificates_are_verified(authority: trustme.CA, kind: str, is_known: bool) -> None:
    ours, theirs = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert("localhost").configure_cert(ours)
    if is_known:
        authority.configure_trust(theirs)
    with Server(OK, tls=ours) as server:
        url = f"https://localhost:{server.port}"

        async def awaited() -> bytes:
            async with AsyncClient(url, verify=theirs) as client:
                return (await client.api("POST", "/", "END")).body

        def ask() -> bytes:
            with Client(url, verify=theirs) as client:
                return client.api("POST", "/", "END").body

        if is_known:
            assert (ask() if kind == "blocking" else anyio.run(awaited, backend=kind)) == b"hi"
        else:
            with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
                ask() if kind == "blocking" else anyio.run(awaited, backend=kind)


def test_verify_may_be_the_path_of_a_ca_file(authority):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)

    async def request(url, path):
        async with AsyncClient(url, verify=path) as client:
            return (await client.api("POST", "/", "END")).body

    with Server(OK, tls=context) as server, authority.cert_pem.tempfile() as path:
        assert anyio.run(request, f"https://localhost:{server.port}", path) == b"hi"
