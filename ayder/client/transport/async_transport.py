"""The HTTP transport of the async client. It waits for sockets in the running event loop, which is Trio or asyncio."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

import anyio
import anyio.lowlevel

from ayder.client.requests.plans import Broken, Exchange, NoFreeConnection, Plan, PlanRunner, Reply, Unreachable
from ayder.client.transport.connections import (
    CHECK_INTERVAL_S,
    LATE_REPLY_S,
    READ,
    Connection,
    ConnectionPool,
    Steps,
    broken,
    connect_steps,
    default_context,
    describe,
    split_origin,
    tls_context,
)
from ayder.client.transport.http1 import encode_request, split_url
from ayder.client.transport.pipeline import MAX_PIPELINED_BYTES, Pipeline, PipelinedCall

T = TypeVar("T")
_Check: TypeAlias = Callable[[], Awaitable[bool]] | None
"""An optional function that probes a silent node and returns whether to stop waiting (``client/requests/liveness.py``)."""

MAX_ACTIVE_REQUESTS = 64
"""Maximum number of ordinary requests at a time in one event loop.

By default a node accepts 250 connections from a remote address. A burst must leave some for urgent requests and long polls.
"""
MAX_URGENT_REQUESTS = 16
"""Maximum number of acknowledgements and commits at a time, in addition to ordinary requests. Long polls have no limit."""
MAX_RENEWALS = 8
"""Renewals have further connections, because acknowledgements and commits can come in bursts too."""
NEXT_ADDRESS_DELAY_S = 0.25
"""Time after which the next address of a host is tried while the previous attempt continues (RFC 8305)."""
GATHERING_ITERATIONS = 2
"""For how many iterations of the event loop a pipeline stays open. A task that was woken by its reader runs one after it."""


@dataclass(slots=True)
class _Lane:
    requests: int = 0
    """How many are in progress."""
    latest: Pipeline | None = None


class _Slots:
    """Limits the concurrent requests in one event loop, and holds the lanes in which it has any."""

    def __init__(self) -> None:
        self.lanes: dict[str, _Lane] = {}
        self.ordinary = anyio.Semaphore(MAX_ACTIVE_REQUESTS)
        self.reserved = anyio.Semaphore(MAX_URGENT_REQUESTS)
        self.for_renewals = anyio.Semaphore(MAX_RENEWALS)

    def choose(self, exchange: Exchange) -> anyio.Semaphore:
        """Return the semaphore to acquire. An urgent request takes an ordinary slot only if it need not wait for one."""
        if self.ordinary.value or not exchange.is_urgent:
            return self.ordinary
        if self.reserved.value or not exchange.is_renewal:
            return self.reserved
        return self.for_renewals


class AsyncTransport:
    """Sends requests over pooled connections. Tasks and event loops may share it, and it remains usable after a fork."""

    def __init__(self, verify: ssl.SSLContext | bool) -> None:
        self._verify = verify
        self._pool = ConnectionPool()
        self._slots: WeakKeyDictionary[object, _Slots] = WeakKeyDictionary()
        """The slots of each event loop, because a semaphore cannot be shared between loops."""

    async def exchange(self, exchange: Exchange) -> Reply:
        """Send a request and return the response. Raises ``Unreachable``, ``Broken``, or ``ValueError`` for invalid HTTP."""
        await anyio.lowlevel.checkpoint_if_cancelled()
        loop = anyio.lowlevel.current_token().native_token
        if exchange.is_long_poll:
            return await self._exchange(exchange, loop)
        of_loop = self._slots.get(loop) or self._slots.setdefault(loop, _Slots())
        slots = of_loop.choose(exchange)
        try:
            slots.acquire_nowait()
        except anyio.WouldBlock:
            try:
                with anyio.fail_after(exchange.silence_s):
                    await slots.acquire()
            except TimeoutError:
                raise NoFreeConnection("all connections of this client are in use") from None

        lane = of_loop.lanes.get(exchange.lane) or of_loop.lanes.setdefault(exchange.lane, _Lane())
        lane.requests += 1
        try:
            # The only request of its lane is sent at once, so one call at a time pays nothing for pipelining.
            if lane.requests > 1 and self._may_pipeline(exchange, lane):
                origin, request = encode_request(exchange)
                if pipeline := self._open_pipeline(origin, lane):
                    return await self._exchange_in(pipeline, exchange, request, loop)
            return await self._exchange(exchange, loop)
        finally:
            slots.release()
            lane.requests -= 1
            if not lane.requests:
                del of_loop.lanes[exchange.lane]

    async def close(self) -> None:
        self._pool.close()
        await anyio.lowlevel.cancel_shielded_checkpoint()

    def _may_pipeline(self, exchange: Exchange, lane: _Lane) -> bool:
        if not exchange.lane or exchange.stop is not None or len(exchange.url) + len(exchange.body) > MAX_PIPELINED_BYTES:
            return False
        return (lane.latest is not None and lane.latest.is_open) or self._pool.has_offer(split_url(exchange.url)[0])

    def _open_pipeline(self, origin: str, lane: _Lane) -> Pipeline | None:
        """Return the lane's open pipeline or a new one, or ``None`` if the idle connections have been closed."""
        if lane.latest is None or not lane.latest.is_open:
            connection = self._pool.acquire(origin)
            lane.latest = None if connection is None else Pipeline(connection, self._pool, time.monotonic)
        return lane.latest

    async def _exchange_in(self, pipeline: Pipeline, exchange: Exchange, request: bytes, loop: object) -> Reply:
        call = PipelinedCall(request, exchange.silence_s)
        try:
            pipeline.add(call)
            while call.outcome is None:
                if pipeline.reader is not call:
                    wakeup = call.wakeup = asyncio.Event() if isinstance(loop, asyncio.AbstractEventLoop) else anyio.Event()
                    await wakeup.wait()
                    continue
                for _ in range(GATHERING_ITERATIONS):
                    if pipeline.is_open:
                        await anyio.lowlevel.checkpoint()
                if pipeline.reader is call:
                    await self._read(pipeline, call, exchange, loop)
        finally:
            pipeline.leave(call)
        if isinstance(call.outcome, Broken):
            raise call.outcome
        return call.outcome

    async def _read(self, pipeline: Pipeline, call: PipelinedCall, exchange: Exchange, loop: object) -> None:
        """Advance a pipeline until its reader, ``call``, has an outcome."""
        descriptor = pipeline.connection.socket.fileno()

        async def is_gone() -> bool:
            if exchange.is_gone is not None and await self._run_probes(exchange.is_gone, loop):
                pipeline.is_node_gone = True
            return pipeline.is_node_gone

        while True:
            is_read = pipeline.advance() == READ
            if call.outcome is not None:
                return
            limit_s = max(0.0, pipeline.seconds_left(call))
            if not await _wait_unless_gone(loop, descriptor, limit_s, is_gone, is_read=is_read):
                pipeline.time_out(call)
                return

    async def _exchange(self, exchange: Exchange, loop: object) -> Reply:
        origin, request = encode_request(exchange)
        is_gone = None if exchange.is_gone is None else partial(self._run_probes, exchange.is_gone, loop)
        connection = self._pool.acquire(origin) or await self._connect(origin, exchange.connect_s, loop, is_gone)
        if not exchange.is_repeatable:  # giving up early is useless for a request that must not be sent again
            is_gone = None
        steps = connection.exchange(exchange.method, request)
        on_late_reply = exchange.on_late_reply
        end = connection.half_close if on_late_reply else connection.abort
        try:
            with exchange.stop.calling(end) if exchange.stop else nullcontext():
                reply = await _run(steps, connection.socket, exchange.silence_s, loop, is_gone)
        except OSError as error:
            connection.close()
            raise broken(error) from None
        except BaseException as error:
            with closing(connection), suppress(OSError, Broken):  # a late response must never be taken for the next one
                if on_late_reply and not isinstance(error, Exception | GeneratorExit):
                    connection.half_close()
                    with anyio.move_on_after(LATE_REPLY_S, shield=True):
                        late: Reply | None = await _run(steps, connection.socket, LATE_REPLY_S, loop, None)
                        if late is not None:  # Ctrl-C may have ended ``steps``
                            on_late_reply(late)
            raise
        self._pool.release(connection)
        return reply

    async def _run_probes(self, probes: Callable[[], Plan[bool]], loop: object) -> bool:
        """Run a plan of liveness probes. They bypass ``MAX_ACTIVE_REQUESTS``, because stalled requests may have reached it."""
        runner = PlanRunner(probes())
        while runner.advance():
            assert isinstance(runner.effect, Exchange), runner.effect
            with runner:
                runner.result = await self._exchange(runner.effect, loop)
        return runner.returned

    async def _connect(self, origin: str, limit_s: float, loop: object, is_gone: _Check) -> Connection:
        host, port, is_tls = split_origin(origin)
        try:
            connection = Connection(origin, await _connect_tcp(host, port, limit_s, loop, is_gone))
            try:
                if is_tls:
                    self._verify = _system_context() if self._verify is True else tls_context(self._verify)
                    await _run(connection.start_tls(self._verify, host), connection.socket, limit_s, loop, is_gone)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            raise Unreachable(describe(error)) from None
        return connection


def _system_context() -> ssl.SSLContext:
    """Return a context that trusts the certificates named in the environment, or else those of the operating system."""
    if file := os.environ.get("SSL_CERT_FILE"):  # noqa: TID251 - OpenSSL's variable, not a setting of ayder
        return default_context(cafile=file)
    if directory := os.environ.get("SSL_CERT_DIR"):  # noqa: TID251
        return default_context(capath=directory)
    if sys.platform == "darwin" or sys.platform == "win32":
        import truststore  # noqa: PLC0415 - installed only on these systems, whose trust stores OpenSSL cannot read

        return truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    return default_context()


async def _run(steps: Steps[T], connected: socket.socket, limit_s: float, loop: object, is_gone: _Check) -> T:
    """Run a socket operation to completion, waiting whenever the socket is not ready.

    Raises ``TimeoutError`` if a single wait exceeds ``limit_s``, or if ``is_gone``, which is polled meanwhile, returns true.
    """
    descriptor = connected.fileno()  # given the socket, asyncio would format its repr() for every wait
    while True:
        try:
            is_read = next(steps) == READ
        except StopIteration as end:
            result: T = end.value
            return result
        if not await _wait_unless_gone(loop, descriptor, limit_s, is_gone, is_read=is_read):
            raise TimeoutError


async def _wait_unless_gone(loop: object, descriptor: int, limit_s: float, is_gone: _Check, *, is_read: bool) -> bool:
    if is_gone is None:
        return await _wait(loop, descriptor, limit_s, is_read=is_read)
    deadline = time.monotonic() + limit_s
    while not await _wait(loop, descriptor, min(CHECK_INTERVAL_S, max(0.0, deadline - time.monotonic())), is_read=is_read):
        if time.monotonic() >= deadline or await is_gone():
            return await _wait(loop, descriptor, 0.001, is_read=is_read)  # the response may have arrived during the probes
    return True


async def _wait(loop: object, descriptor: int, limit_s: float, *, is_read: bool) -> bool:
    # The default asyncio loop of Windows has no add_reader().
    if is_read and isinstance(loop, asyncio.AbstractEventLoop) and sys.platform != "win32":
        return await _asyncio_readable(loop, descriptor, limit_s)
    with anyio.move_on_after(limit_s) as scope:
        await (anyio.wait_readable if is_read else anyio.wait_writable)(descriptor)
    return not scope.cancelled_caught


async def _asyncio_readable(loop: asyncio.AbstractEventLoop, descriptor: int, limit_s: float) -> bool:
    """Wait until a socket is readable; return ``False`` on timeout. This takes far less CPU time than AnyIO's equivalent."""
    is_ready: asyncio.Future[bool] = loop.create_future()

    def wake(result: bool) -> None:
        if not is_ready.done():
            is_ready.set_result(result)

    loop.add_reader(descriptor, wake, True)
    timer = loop.call_later(limit_s, wake, False)
    try:
        return await is_ready
    finally:
        timer.cancel()
        loop.remove_reader(descriptor)


async def _connect_tcp(host: str, port: int, limit_s: float, loop: object, is_gone: _Check) -> socket.socket:
    """Connect to the first address of a host that accepts. Raises ``OSError``.

    ``anyio.connect_tcp`` is not used because its streams are bound to one event loop.
    """
    connected: list[socket.socket] = []
    errors: list[OSError] = []

    async def attempt(family: int, address: Any, failed: anyio.Event) -> None:
        try:
            connected.append(await _connect_address(family, address, limit_s, loop, is_gone))
            attempts.cancel_scope.cancel()
        except OSError as error:
            errors.append(error)
            failed.set()

    try:
        with anyio.fail_after(limit_s):
            addresses = await _resolve(host, port)
            async with anyio.create_task_group() as attempts:
                for family, _, _, _, address in addresses:
                    failed = anyio.Event()
                    attempts.start_soon(attempt, family, address, failed)
                    with anyio.move_on_after(NEXT_ADDRESS_DELAY_S):
                        await failed.wait()
        if not connected:
            raise errors[-1] if errors else OSError(f"{host} has no address")
        return connected.pop(0)
    finally:
        for unused in connected:
            unused.close()


async def _resolve(host: str, port: int) -> list[Any]:
    with suppress(socket.gaierror):  # a numeric address needs no lookup, and therefore no thread
        return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    return list(await anyio.getaddrinfo(host, port, type=socket.SOCK_STREAM))


async def _connect_address(family: int, address: Any, limit_s: float, loop: object, is_gone: _Check) -> socket.socket:
    connecting = socket.socket(family, socket.SOCK_STREAM)
    try:
        await _run(connect_steps(connecting, address), connecting, limit_s, loop, is_gone)
    except BaseException:
        connecting.close()
        raise
    return connecting
