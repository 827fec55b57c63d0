"""Clients of HTTP/1.1 and HTTP/2 with one interface, connected to the toy application by socket pairs.

A socket pair delivers bytes at once, so these clients work under a mock clock. They read and write only in ``settle``.
"""

import contextlib
import socket

import httptools
import trio
import trio.testing

from ayder.config.settings import HttpConfig
from ayder.http.connection.head_writer import LAST_CHUNK, chunk
from ayder.http.connection.server_state import ServerState
from ayder.http.connection.transport import Hooks, serve_socket
from tests.http.toy import Toy
from tests.support.http2 import Exchange, Session


class Http1Session:
    """The methods of ``http2.Session`` for HTTP/1.1. A body without a Content-Length is sent in chunks."""

    def __init__(self):
        self._output = b""
        self._pending = []
        self._is_chunked = False
        self._parser = httptools.HttpResponseParser(self)

    def request(self, method, target, body=b"", headers=(), *, end=True):
        headers = dict(headers)
        self._is_chunked = method == "POST" and "content-length" not in headers
        if self._is_chunked:
            headers["transfer-encoding"] = "chunked"
        lines = [f"{method} {target} HTTP/1.1", "host: localhost", *(f"{name}: {value}" for name, value in headers.items())]
        self._output += "\r\n".join([*lines, "", ""]).encode()
        self._pending.append(exchange := Exchange(0))
        self.upload(exchange, body, end=end)
        return exchange

    def upload(self, _exchange, data, *, end=False):
        self._output += chunk(data) if data and self._is_chunked else data
        if end and self._is_chunked:
            self._output += LAST_CHUNK

    def take_output(self):
        output, self._output = self._output, b""
        return output

    def receive(self, data):
        self._parser.feed_data(data)

    def on_message_begin(self):
        if not self._pending:
            self._pending.append(Exchange(0))

    def on_header(self, name, value):
        self._pending[0].headers[name.lower()] = value

    def on_headers_complete(self):
        if (status := self._parser.get_status_code()) < 200:
            self._pending[0].interim.append(status)
        else:
            self._pending[0].status = status

    def on_body(self, data):
        self._pending[0].body += data

    def on_message_complete(self):
        if self._pending[0].status:
            self._pending.pop(0).is_complete = True


class _OnSocket:
    def __init__(self, sock, **options):
        super().__init__(**options)
        self.sock = sock
        self.unsent = b""
        self.reads = True
        self.is_closed = False
        """Whether the server has closed its sending side."""

    async def settle(self, seconds=0):
        """Exchange bytes until both sides are waiting, and again after ``seconds``."""
        while True:
            has_written = self.write()
            await trio.testing.wait_all_tasks_blocked()
            if not ((self.reads and self.read()) or has_written):
                break
        if seconds:
            await trio.sleep(seconds)
            await self.settle()

    def write(self):
        self.unsent += self.take_output()
        with contextlib.suppress(OSError):
            sent = self.sock.send(self.unsent)
            self.unsent = self.unsent[sent:]
            return sent > 0
        return False

    def read(self):
        try:
            data = self.sock.recv(1 << 20)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            data = b""
        self.is_closed = not data
        self.receive(data)
        return bool(data)

    async def call(self, *arguments, **options):
        exchange = self.request(*arguments, **options)
        await self.settle()
        return exchange


class Http1(_OnSocket, Http1Session):
    version = "1.1"


class Http2(_OnSocket, Session):
    version = "2"


class ToyServer:
    def __init__(self, protocol, nursery, sockets, settings):
        self.toy = Toy()
        self.state = ServerState(self.toy, HttpConfig(**settings))
        self.state.poller.is_slice_over = lambda: False  # real time would decide
        self.hooks = Hooks()
        self._protocol = protocol
        self._nursery = nursery
        self._sockets = sockets

    def connect(self, **options):
        ours, theirs = map(self._sockets.enter_context, socket.socketpair())
        for sock in (ours, theirs):
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        self._nursery.start_soon(serve_socket, self.state, theirs, "192.0.2.1", self.hooks)
        return self._protocol(ours, **options)


@contextlib.asynccontextmanager
async def toy_server(protocol, **settings):
    """Yield a server. Afterwards, check that its connections have released everything that they counted."""
    with contextlib.ExitStack() as sockets:
        async with trio.open_nursery() as nursery:
            server = ToyServer(protocol, nursery, sockets, settings)
            await nursery.start(server.state.run)
            yield server
            nursery.cancel_scope.cancel()
    assert server.state.bodies.held == 0
    assert server.state.held_response_bytes == 0
