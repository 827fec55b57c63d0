"""Starts the frontend processes, restarts them when they exit, and assigns event streams to them.

The node keeps reading every socket, so limits and timeouts stay in the node. If a frontend dies, its streams are closed.
"""

from __future__ import annotations

import logging
import socket
import subprocess
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

import trio

from ayder.config.launch import module_command
from ayder.http.connection.server_state import ServerState
from ayder.http.fan_out.feeds import Feed
from ayder.http.frontends.frontend_channel import FrontendChannel
from ayder.http.frontends.offloaded_streams import OffloadedStream, OffloadedStreams
from ayder.http.frontends.wire import ToNode
from ayder.runtime import platform
from ayder.supervision import Supervisor

__all__ = ["FrontendPool", "Process", "start_process"]

_MIN_SUBSCRIBERS: Final = 16
"""Minimum number of subscribers for offloading. Passing a chunk to a frontend costs the node as much as six direct sends."""
_BUFFER_BYTES: Final = 4 << 20
_RESTART_DELAY_S: Final = 1.0
"""Seconds to wait before restarting a frontend that has exited."""
_EXIT_TIMEOUT_S: Final = 5.0
"""Seconds that a frontend gets to exit after its channel closes, before it is killed."""
logger = logging.getLogger("ayder.http.fronts")


class _Frontend:
    """The channel and offloaded streams of one frontend process."""

    def __init__(self, server: ServerState, sock: socket.socket, supervisor: Supervisor) -> None:
        self.channel = FrontendChannel(server, sock)
        self.streams = OffloadedStreams(self.channel, supervisor)


class Process(Protocol):
    """The part of the ``trio.Process`` interface that the pool uses."""

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit status."""
        ...

    def kill(self) -> None:
        """Kill the process."""
        ...


async def start_process(channel: socket.socket) -> Process:
    """Start a frontend process and pass it ``channel``, its end of the socket pair."""
    return await trio.lowlevel.open_process(
        (*module_command("ayder.http.frontends.main"), str(channel.fileno())),
        stdin=subprocess.DEVNULL,
        pass_fds=(channel.fileno(),),
        start_new_session=True,  # terminal signals should reach only the node
    )


class FrontendPool:
    """A server's frontend processes. ``run`` keeps ``count`` of them running."""

    def __init__(
        self,
        server: ServerState,
        count: int,
        supervisor: Supervisor,
        *,
        start: Callable[[socket.socket], Awaitable[Process]] = start_process,
    ) -> None:
        self._server = server
        self._count = count
        self._supervisor = supervisor
        self._start = start
        self._running: list[_Frontend] = []
        """The frontends that have finished starting and accept streams. Starting takes a second, or several on a busy machine."""

    def offload_stream(self, descriptor: int, feed: Feed[Any]) -> OffloadedStream | None:
        """Hand a stream to a frontend. Return ``None`` if it has too few fellow subscribers, or no frontend can take it.

        A frontend that has only a few streams with the same content is preferred, so that subscriber groups do not stay
        small.
        """
        if feed.pacer.subscribers < _MIN_SUBSCRIBERS or not self._running:
            return None
        filling = [frontend for frontend in self._running if 0 < frontend.streams.count_of(feed.kind) < _MIN_SUBSCRIBERS]
        return min(filling or self._running, key=lambda frontend: frontend.streams.count).streams.offload(descriptor, feed)

    # -- processes ------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Keep the processes running, until cancelled."""
        async with trio.open_nursery() as nursery:
            for number in range(self._count):
                nursery.start_soon(self._keep, f"process {number}")

    async def _keep(self, subject: str) -> None:
        while True:
            with self._supervisor.contain("frontends", subject):
                await self._run_one()
            await trio.sleep(max(_RESTART_DELAY_S, self._supervisor.retry_delay("frontends", subject)))

    def _forget(self, frontend: _Frontend) -> None:
        """Stop assigning streams to a frontend."""
        if frontend in self._running:
            self._running.remove(frontend)

    async def _run_one(self) -> None:
        ours, theirs = platform.packet_socketpair()
        for end in (ours, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        ours.setblocking(False)
        with theirs:
            try:
                process = await self._start(theirs)
            except BaseException:
                ours.close()
                raise
        frontend, over = _Frontend(self._server, ours, self._supervisor), trio.Event()
        frontend.channel.handlers[ToNode.READY] = lambda _packet: self._running.append(frontend)
        frontend.channel.when_ended += [over.set, lambda: self._forget(frontend)]
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(frontend.channel.catch_up)
                nursery.start_soon(frontend.streams.run)
                await over.wait()  # the process exited, or the node closed its channel
                nursery.cancel_scope.cancel()
        finally:
            frontend.channel.end()
            with trio.CancelScope(shield=True):
                with trio.move_on_after(_EXIT_TIMEOUT_S) as timeout:
                    await process.wait()
                if timeout.cancelled_caught:
                    process.kill()
                status = await process.wait()
        logger.error(
            "a frontend process exited and will be restarted; its subscribers were disconnected", extra={"status": status}
        )
