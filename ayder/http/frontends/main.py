"""Entry point of a frontend, a helper process that serves clients for a node. It exits when its channel to the node closes."""

import pickle
import signal
import socket
import ssl
import sys
import time
from collections.abc import Awaitable, Callable

import trio

from ayder.config.settings import Config
from ayder.http.connection.head_writer import HeadWriter
from ayder.http.connection.listener import tls_context_from
from ayder.http.encoding.durability import DurabilityClaims
from ayder.http.frontends import wire
from ayder.http.frontends.channel import Channel
from ayder.http.frontends.client import Client, Services
from ayder.http.frontends.producer import Producer
from ayder.http.frontends.view import Shared
from ayder.runtime import standard_error
from ayder.runtime.gc_freeze import freeze_survivors
from ayder.runtime.platform import resident_bytes
from ayder.runtime.poller import Poller
from ayder.runtime.process import raise_limit, share_heaps, tune_process


class _Frontend:
    """Dispatches the node's messages. It is created when the first copy of the node's settings (a view) arrives."""

    def __init__(self, view: wire.View, channel: Channel, poller: Poller, nursery: trio.Nursery) -> None:
        config: Config = pickle.loads(view.config)  # noqa: S301  (from the parent process)
        self._shared = Shared(config, DurabilityClaims(survives_restart=view.survives_restart))
        producer = Producer(self._shared, channel, poller)
        self._services = Services(config.http, poller, channel, producer, HeadWriter(), trio.current_time())
        self._nursery = nursery
        self._clients: dict[int, Client] = {}
        self._tls: ssl.SSLContext | None = None
        self._tls_files: tuple[bytes, bytes] | None = None
        channel.handlers |= {
            wire.Progress: self._progress,
            wire.View: self._view,
            wire.Ping: self._tick,
            wire.Open: self._open,
            wire.Output: self._output,
            wire.Evict: self._evict,
            wire.TopicUpdate: producer.use_topic,
            wire.Accepted: producer.accepted,
            wire.Rejected: producer.rejected,
            wire.Appended: producer.appended,
            wire.Failed: producer.failed,
        }
        self._view(view)

    def _progress(self, message: wire.Progress) -> None:
        self._shared.applied_index = message.applied_index
        self._services.writer.extra_headers = message.node_headers
        self._services.writer.offer = message.pipelining_offer

    def _view(self, view: wire.View) -> None:
        config: Config = pickle.loads(view.config)  # noqa: S301  (from the parent process)
        self._services.producer.use_view(view, config)
        self._services.is_draining = view.is_draining
        if view.tls_files is not None and view.tls_files != self._tls_files:
            self._tls = tls_context_from(self._services.config, view.tls_files)
            self._tls_files = view.tls_files

    def _tick(self, _ping: wire.Ping) -> None:
        """Do all periodic work and reply. A frontend has no timer of its own for this, and uses the node's pings instead."""
        services = self._services
        services.now = trio.current_time()
        services.recent_ticks.add(services.now)
        services.writer.set_time(time.time())
        services.producer.tick()
        for client in self._clients.values():
            client.tick()
        held_bytes = sum(len(client.unsent) for client in self._clients.values())
        services.channel.send(wire.Pong(time.process_time(), resident_bytes(), held_bytes))

    def _open(self, message: wire.Open) -> None:
        sock = socket.socket(fileno=self._services.channel.descriptors.popleft())
        self._clients[message.client] = Client(self._services, message.client, sock)
        self._nursery.start_soon(self._serve, message.client)

    async def _serve(self, number: int) -> None:
        try:
            await self._clients[number].run(self._tls)
        finally:
            del self._clients[number]

    def _evict(self, message: wire.Evict) -> None:
        if (client := self._clients.get(message.client)) is not None:
            client.evict()

    def _output(self, message: wire.Output) -> None:
        if (client := self._clients.get(message.client)) is not None:
            client.output(message)


async def run_frontend(descriptor: int, *tasks: Callable[[], Awaitable[None]]) -> None:
    """Serve the clients that the node sends over the socket ``descriptor``, until the node closes it. ``tasks`` run meanwhile."""
    poller = Poller()
    channel = Channel(socket.socket(fileno=descriptor), poller, wire.ToFrontend)
    async with trio.open_nursery() as nursery:
        # The first view creates the frontend, which then replaces these handlers with its own.
        channel.handlers = {wire.Progress: lambda _: None, wire.View: lambda view: _Frontend(view, channel, poller, nursery)}
        for task in (poller.run, *tasks):
            nursery.start_soon(task)
        await channel.run()
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # a service manager may signal all processes, but the node leads the shutdown
    raise_limit()
    share_heaps()
    standard_error.install()
    tune_process()
    trio.run(run_frontend, int(sys.argv[1]), freeze_survivors)
