"""The ASGI application, and the replacement of hypercorn's connections: ``hypercorn --worker-class trio ayder.http.asgi:app``.

Owns: the ASGI callable, its lifespan (which is the node's), and which implementation serves which protocol under hypercorn. Must
not know: routes. The only importer of hypercorn.

Hypercorn 0.18 on Trio by itself lets any client end the process with three small packets, goes on serving after the node failed
in its lifespan, never stops while a client does not read, and ends an HTTP/2 connection when one request on it is refused before
its body came. So importing this module replaces hypercorn's ``TCPServer`` and ``H2Protocol`` by subclasses: an exception in a
connection closes that connection only, HTTP/1.1 (plain or over TLS) is served by ``connection/http1.py``, HTTP/2 and Upgrade by
hypercorn, every write has a stall deadline, and stopping has a deadline. If
hypercorn's internals differ from what the subclass needs, nothing is replaced, a warning says so, and every request comes as
plain ASGI.

Invariants: when the node's tasks fail the process ends (``LifespanFailureError``); no client can end it.

Source: ASGI 3.0 (lifespan, HTTP); hypercorn 0.18 `trio/run.py`, `trio/tcp_server.py`, `protocol/h2.py`.
"""

from __future__ import annotations

import inspect
import logging
import multiprocessing
import signal
import socket
import threading
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Protocol, cast

import hypercorn.protocol
import hypercorn.trio.run
import trio
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from hypercorn.events import Closed, Event, RawData
from hypercorn.protocol.h2 import H2Protocol
from hypercorn.trio.run import worker_serve as hypercorn_worker_serve
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.utils import LifespanFailureError

from ayder.config import launch
from ayder.config.settings import HttpConfig
from ayder.http.connection.answered_streams import AnsweredStreams
from ayder.http.connection.asgi_requests import Receive, Scope, Send, handle_request
from ayder.http.connection.http1 import MAX_READ_BYTES
from ayder.http.connection.listener import ClientCounter, accept_tls, reject_client
from ayder.http.connection.server_state import ServerState
from ayder.http.connection.transport import serve_socket
from ayder.http.messages import Application
from ayder.http.serve import ServedNode
from ayder.node.logs import set_up_logging
from ayder.node.node import open_node
from ayder.node.process import is_reserved, raise_limit, share_heaps
from ayder.node.survivors import freeze_survivors
from ayder.raft.poller import Poller
from ayder.runtime.tls import TlsSocket, TlsStream

__all__ = ["AsgiLaunch", "GuardedServer", "Opened", "app", "install"]

TCP_SERVER_PARAMETERS = ["self", "app", "config", "context", "state", "stream"]
"""Of the constructor that ``GuardedServer`` inherits."""
STALL_PIECE_BYTES = 65536
"""Written at once under the stall deadline."""
DRAIN_MARGIN_S = 1.0
"""How much longer hypercorn waits for connections than the node drains them."""
logger = logging.getLogger("ayder.http.asgi")


class Opened(Protocol):
    """A running node as the launch needs it."""

    @property
    def application(self) -> Application:
        """The application that servers call."""
        ...

    @property
    def poller(self) -> Poller | None:
        """The poller of the node; ``None``: the server needs one of its own."""
        ...

    def add_server(self, server: ServerState) -> None:
        """Add a server that answers for the node."""
        ...

    async def wait_ready(self) -> None:
        """Wait until the node can answer."""
        ...

    async def begin_stop(self) -> None:
        """Let another node lead, then refuse new requests; those in flight still finish."""
        ...


Open = Callable[[], AbstractAsyncContextManager[tuple[Opened, HttpConfig]]]


class AsgiLaunch:
    """The ASGI callable of one node. ``open_node`` yields the running node and the HTTP settings; leaving it stops the node."""

    def __init__(self, open_node: Open) -> None:
        self._open_node = open_node
        self._node: Opened | None = None
        self._tasks: trio.Nursery | None = None
        self._hypercorn_connections: set[GuardedServer] = set()
        self._stopping = False
        self._worker: trio.CancelScope | None = None
        self.server: ServerState | None = None
        self.clients: ClientCounter | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._lifespan(receive, send)
        elif scope["type"] == "http":
            assert self.server is not None, "the lifespan has started"
            await handle_request(self.server, scope, receive, send)
        elif scope["type"] == "websocket":
            await receive()
            await send({"type": "websocket.close", "code": 1008})
        else:
            raise RuntimeError(f"unknown ASGI scope {scope['type']}")

    # --- lifespan

    async def _lifespan(self, receive: Receive, send: Send) -> None:
        await receive()
        running = False
        try:
            async with self._open_node() as (node, config), trio.open_nursery() as tasks:
                self._tasks = tasks
                self.clients = ClientCounter(config)
                server = ServerState(node.application, config, node.poller)
                await tasks.start(server.run)
                node.add_server(server)
                await node.wait_ready()
                self._node, self.server, running = node, server, True
                await send({"type": "lifespan.startup.complete"})
                await receive()
                tasks.cancel_scope.cancel()
        except LifespanFailureError:
            raise
        except Exception as error:
            causes = _expected_causes(error)
            if running or not causes or self._worker is None:
                # Hypercorn logs any other exception and goes on serving without a node.
                logger.critical("the node %s: %r", "failed" if running else "did not start", error, exc_info=error)
                raise LifespanFailureError("run" if running else "startup", repr(error)) from error
            for cause in causes:
                logger.critical("the node did not start: %s", cause)
            self._worker.cancel()
        finally:
            self.server = None
        if self._worker is not None and self._worker.cancel_called:
            await trio.sleep_forever()  # if this ended, hypercorn would say that it serves
        await send({"type": "lifespan.shutdown.complete"})

    async def run_worker(self, serve: Callable[[], Awaitable[None]]) -> None:
        """Run hypercorn's worker. If the node refuses to start, it ends with status 1, not with the traceback of an exception."""
        with trio.CancelScope() as self._worker:
            await serve()
        if self._worker.cancelled_caught:
            raise SystemExit(1)

    # --- stopping

    def drain_on(self, terminated: Any) -> None:
        """Drain all connections once hypercorn's ``terminated`` event is set. Repeatable."""
        if not self._stopping and self._tasks is not None:
            self._stopping = True
            self._tasks.start_soon(self._drain_when, terminated)

    async def _drain_when(self, terminated: Any) -> None:
        await terminated.wait()
        server = self.server
        if server is None or self._node is None:
            return
        deadline = trio.current_time() + server.config.drain_timeout_ms / 1000
        await self._node.begin_stop()
        server.drain()
        with trio.move_on_at(deadline):
            await server.wait_until_empty()
            await trio.sleep_forever()  # until hypercorn's own connections end and the lifespan with them
        for connection in tuple(server.connections):
            connection.lost()
        for guarded in tuple(self._hypercorn_connections):
            guarded.cut()

    def enter(self, server: GuardedServer) -> None:
        """Register a connection that hypercorn's own protocols serve."""
        self._hypercorn_connections.add(server)

    def leave(self, server: GuardedServer) -> None:
        """Forget it: it is over."""
        self._hypercorn_connections.discard(server)


class GuardedServer(TCPServer):
    """A connection that hypercorn accepted: HTTP/1.1 is served by ``connection/http1.py``, other protocols by hypercorn."""

    stream: Any  # plain, TLS or ``_Prefixed``; hypercorn declares TLS

    async def run(self) -> None:
        """Serve the connection. Exceptions are logged, not raised: they would end the process."""
        stream = self.stream
        try:
            await self._run_guarded()
        except* Exception as group:
            logger.error("a connection broke: %r", group, exc_info=group)
        finally:
            if self.stream is not stream:  # hypercorn closes only the stream it made
                await trio.aclose_forcefully(self.stream)

    def _launch(self) -> AsgiLaunch | None:
        """The application that hypercorn has wrapped, if it is an ``AsgiLaunch``."""
        launch = getattr(self.app, "app", None)
        return launch if isinstance(launch, AsgiLaunch) else None

    async def _run_guarded(self) -> None:
        launch = self._launch()
        if launch is None or launch.server is None or launch.clients is None:
            await super().run()
            return
        launch.drain_on(self.context.terminated)
        # Hypercorn would cut off what is open after 3 s, before the node has stopped by its own deadline.
        drain_s = launch.server.config.drain_timeout_ms / 1000
        self.config.graceful_timeout = max(self.config.graceful_timeout, drain_s + DRAIN_MARGIN_S)
        if is_reserved(self._socket().fileno()):
            return
        try:
            peer = str(self._socket().getpeername()[0])
        except (OSError, IndexError):
            peer = ""  # disconnected already, or a UNIX socket
        if not launch.clients.admit(peer):
            await self._turn_away(launch.server)
            return
        try:
            await self._serve(launch, launch.server, peer)
        finally:
            launch.clients.leave(peer)

    async def _turn_away(self, server: ServerState) -> None:
        if not isinstance(self.stream, trio.SSLStream):
            await reject_client(server, self._take_socket())

    async def _serve(self, launch: AsgiLaunch, server: ServerState, peer: str) -> None:
        """Choose the protocol, by ALPN over TLS, by the first bytes on a plain connection, and serve it."""
        if isinstance(self.stream, trio.SSLStream):
            tls = await accept_tls(self._take_socket(), self.stream.context, self.config.ssl_handshake_timeout)
            if tls is None:
                return
            if tls.alpn_protocol != "h2":
                await serve_socket(server, tls, peer)
                return
            self.stream = _NegotiatedTls(tls)
        else:
            sock = self._take_socket()
            left = await serve_socket(server, sock, peer, takes_over=True)
            if left is None:
                return
            self.stream = _Prefixed(trio.SocketStream(trio.socket.from_stdlib_socket(sock)), left.handover or b"")
        launch.enter(self)
        try:
            with server.poller.task_reads():
                await super().run()
        finally:
            launch.leave(self)

    async def _read_data(self) -> None:
        """As hypercorn's, but a connection without a request for ``idle_timeout_ms`` ends, even if single bytes arrive."""
        launch = self._launch()
        if launch is None or launch.server is None:
            await super()._read_data()
            return
        idle_timeout = launch.server.idle_timeout
        quiet_since = trio.current_time()
        while True:
            if self._busy():
                quiet_since = trio.current_time()
            data: bytes | bytearray | None = None
            with trio.move_on_at(quiet_since + idle_timeout):
                try:
                    data = await self.stream.receive_some(MAX_READ_BYTES)
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    break
            if data is None:
                if self._busy():
                    continue
                break
            await self.protocol.handle(RawData(bytes(data)))
            if not data:
                break
        await self.protocol.handle(Closed())

    def _busy(self) -> bool:
        spoken = self.protocol.protocol
        return bool(getattr(spoken, "streams", None) or getattr(spoken, "stream", None))

    async def protocol_send(self, event: Event) -> None:
        """As hypercorn's, but a client that reads nothing for ``write_stall_timeout_ms`` is disconnected."""
        launch = self._launch()
        if not isinstance(event, RawData) or launch is None or launch.server is None:
            await super().protocol_send(event)
            return
        async with self.send_lock:
            if not await self._send_pieces(event.data, launch.server.write_stall_timeout):
                self.cut()
                await self.protocol.handle(Closed())

    async def _send_pieces(self, data: bytes, seconds: float) -> bool:
        view = memoryview(data)
        try:
            for start in range(0, len(view), STALL_PIECE_BYTES):
                # Shielded as in hypercorn: a frame must not be cut in two by a cancelled stream of the same connection.
                with trio.CancelScope(shield=True, deadline=trio.current_time() + seconds) as scope:
                    await self.stream.send_all(view[start : start + STALL_PIECE_BYTES])
                if scope.cancelled_caught:
                    return False
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False
        return True

    def cut(self) -> None:
        """Disconnect the client: pending reads and writes then fail."""
        try:
            self._socket().shutdown(socket.SHUT_RDWR)
        except OSError:
            pass

    def _socket(self) -> trio.socket.SocketType:
        stream = self.stream.transport_stream if isinstance(self.stream, trio.SSLStream) else self.stream
        return cast(trio.socket.SocketType, stream.socket)

    def _take_socket(self) -> socket.socket:
        sock = socket.socket(fileno=self._socket().detach())
        sock.setblocking(False)
        return sock


class GuardedH2Protocol(H2Protocol):
    """Hypercorn's HTTP/2, on which the rest of a refused request harms no other."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self.streams = AnsweredStreams(self._reset)

    def _reset(self, number: int) -> None:
        try:
            self.connection.reset_stream(number, ErrorCodes.NO_ERROR)
        except ProtocolError:
            pass  # the client has ended it


class _NegotiatedTls(TlsStream):
    """A TLS stream whose handshake is complete, with the attributes of ``trio.SSLStream`` that hypercorn uses."""

    def __init__(self, tls: TlsSocket) -> None:
        super().__init__(tls)
        self.socket = tls.socket
        self.transport_stream = tls  # hypercorn reads only its ``socket``

    async def do_handshake(self) -> None:
        await trio.lowlevel.checkpoint()

    def selected_alpn_protocol(self) -> str | None:
        return self.tls.alpn_protocol


class _Prefixed:
    """A stream that first returns bytes which were read before. It has no ``do_handshake``: so hypercorn knows plain TCP."""

    def __init__(self, stream: trio.SocketStream, already_read: bytes) -> None:
        self._stream = stream
        self._already_read = already_read
        self.socket = stream.socket

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self._already_read:
            data, self._already_read = self._already_read, b""
            return data
        return await self._stream.receive_some(max_bytes)

    async def send_all(self, data: bytes | memoryview) -> None:
        await self._stream.send_all(data)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()


def _expected_causes(error: Exception) -> list[Exception]:
    """The causes of a refused start, if their messages say everything: ayder's own errors and those of the system."""
    if isinstance(error, ExceptionGroup):
        found = [_expected_causes(part) for part in error.exceptions]
        return [cause for causes in found for cause in causes] if all(found) else []
    return [error] if isinstance(error, OSError) or type(error).__module__.partition(".")[0] == "ayder" else []


async def _worker_serve(app: Any, *arguments: Any, **named: Any) -> None:
    """Hypercorn's function of this name, for the command ``hypercorn``."""
    serve = partial(hypercorn_worker_serve, app, *arguments, **named)
    launch = getattr(app, "app", None)
    if not isinstance(launch, AsgiLaunch):
        await serve()
    elif named.get("shutdown_trigger") is None and threading.current_thread() is threading.main_thread():
        # With --workers 0, the only mode that passes on the exit status, hypercorn handles no signals on Trio.
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            await launch.run_worker(partial(serve, shutdown_trigger=partial(anext, signals)))
    else:
        await launch.run_worker(serve)


def install() -> bool:
    """Replace hypercorn's connections by the guarded ones. Returns whether that was possible; if not, it warns."""
    module: Any = hypercorn.trio.run
    protocols: Any = hypercorn.protocol
    if module.TCPServer is GuardedServer:
        return True
    fits = (
        module.TCPServer is TCPServer
        and protocols.H2Protocol is H2Protocol
        and list(inspect.signature(TCPServer.__init__).parameters) == TCP_SERVER_PARAMETERS
        and inspect.iscoroutinefunction(TCPServer.run)
        and inspect.iscoroutinefunction(TCPServer.protocol_send)
        and inspect.iscoroutinefunction(getattr(TCPServer, "_read_data", None))
    )
    if not fits:
        warnings.warn(
            "this hypercorn cannot be guarded: plain ASGI, slower and open to hostile packets", RuntimeWarning, stacklevel=2
        )
        return False
    module.TCPServer = GuardedServer
    module.worker_serve = _worker_serve
    protocols.H2Protocol = GuardedH2Protocol
    return True


@asynccontextmanager
async def _open_real_node() -> AsyncIterator[tuple[Opened, HttpConfig]]:
    """The node of this process's settings (environment, and the TOML file ``AYDER_CONFIG`` names)."""
    launch.refuse_optimised()
    raise_limit()
    share_heaps()
    config, generated = await trio.to_thread.run_sync(launch.with_token, launch.config_from_process(bind_known=False))
    set_up_logging(config.logging)
    async with open_node(config) as node, trio.open_nursery() as nursery:
        if generated is not None:
            logger.info("no token is configured: clients use the one in a file", extra={"file": launch.token_path(config)})
        if multiprocessing.parent_process() is not None:  # hypercorn's parent process discards its workers' exit status
            logger.warning("hypercorn exits with status 0 if this node fails: pass --workers 0, or restart it on every exit")
        served = ServedNode(node)
        nursery.start_soon(served.renewals.run)  # the certificate for clients is hypercorn's
        nursery.start_soon(freeze_survivors)
        yield served, config.http
        nursery.cancel_scope.cancel()


install()
app = AsgiLaunch(_open_real_node)
