"""A scripted leader to which a follower forwards requests.

The forwarder allows two seconds for connecting, which a busy machine can exceed. Give the test ``mock_clock`` or
``virtual_time`` as an argument; pytest-trio ignores a clock that comes from ``usefixtures``.
"""

from __future__ import annotations

import contextlib
from functools import partial

import trio
import trio.testing

from ayder.config.loading import load_config
from ayder.http.errors import error_response
from ayder.http.execution.awaiting import response_of
from ayder.http.messages import Request, Response
from ayder.http.middleware.forwarding import Forwarder
from ayder.http.router import Match, Route
from ayder.model.errors import AyderError
from ayder.runtime.poller import Poller

PRODUCE = "/broker/topics/t/produce?partition=0"


def request(method: str = "POST", query: bytes = b"", body: bytes = b"body") -> Request:
    headers = {b"te": b"x", b"origin": b"http://o", b"accept": b"*/*"}
    return Request(method, b"/x", query, headers, body, route=Match(Route(method, "/x", lambda *_: Response(200), None), ()))


@contextlib.asynccontextmanager
async def leader_that(serve, **settings):
    """Yield a function that forwards a request to a server that handles each connection with ``serve``, and the forwarder."""
    poller = Poller()
    forwarder = Forwarder(load_config({"storage.log": "memory", **settings}, {}, None), poller, lambda: "127.0.0.1")
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}"
        for task in (poller.run, forwarder.run, partial(trio.serve_listeners, serve, [listener])):
            nursery.start_soon(task)

        async def forward(asked, to=url):
            try:
                return await response_of(forwarder.forward(asked, to))
            except AyderError as error:
                return error_response(error)

        yield forward, forwarder
        nursery.cancel_scope.cancel()


async def body_of(response: Response) -> bytes:
    chunks = []

    async def keep(chunk: bytes) -> None:
        chunks.append(chunk)

    await response.stream(keep)
    return b"".join(chunks)


def chunked(content_type: bytes, *chunks: bytes):
    """Return a server that sends these chunks and then closes the connection without a final chunk."""

    async def serve(stream: trio.SocketStream) -> None:
        await stream.receive_some(65536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\nTransfer-Encoding: chunked\r\n\r\n" % content_type)
        await stream.send_all(b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks))
        await go_on.wait()
        await stream.aclose()

    serve.go_on = go_on = trio.Event()
    return serve


class Recorder:
    """A server that records the requests on each connection, and responds to those that do not ask it to wait."""

    def __init__(self) -> None:
        self.connections: list[list[bytes]] = []
        self.closed = 0

    async def __call__(self, stream: trio.SocketStream) -> None:
        self.connections.append(requests := [])
        with contextlib.suppress(trio.BrokenResourceError):
            async for data in stream:
                requests.append(bytes(data))
                if b"wait_ms" not in data and data.endswith(b"body"):
                    await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        self.closed += 1

    def headers(self) -> dict[bytes, bytes]:
        return dict(line.split(b": ") for line in self.connections[0][0].partition(b"\r\n\r\n")[0].split(b"\r\n")[1:])
