"""The life cycle of a frontend process and of its channel."""

from __future__ import annotations

import os
import socket

import trio

from ayder.config.settings import HttpConfig
from ayder.http.connection.server_state import ServerState
from ayder.http.frontends.frontend_channel import FrontendChannel
from ayder.http.frontends.main import run_frontend
from ayder.http.frontends.pool import start_process
from ayder.http.frontends.wire import ToNode
from tests.http.sockets import PATIENCE_S
from tests.http.toy import Toy


class TaskFront:
    """Run a frontend in a task of the test instead of a separate process."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.scope = trio.CancelScope()

    async def run(self, descriptor: int) -> None:
        try:
            with self.scope:
                await run_frontend(descriptor)
        finally:
            self.ended.set()

    async def wait(self) -> int:
        await self.ended.wait()
        return 0

    def kill(self) -> None:
        self.scope.cancel()


async def start_task(nursery: trio.Nursery, channel: socket.socket) -> TaskFront:
    front = TaskFront()
    nursery.start_soon(front.run, os.dup(channel.fileno()))
    return front


async def test_a_frontend_exits_when_its_node_closes_the_channel() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = await start_process(theirs)
    try:
        with ours, trio.fail_after(3 * PATIENCE_S):
            await trio.lowlevel.wait_readable(ours)
            assert ours.recv(1) == bytes((ToNode.READY,))
            ours.close()
            assert await process.wait() == 0
    finally:
        process.kill()


async def test_a_stream_is_not_handed_to_a_frontend_that_has_exited() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    channel, ended = FrontendChannel(ServerState(Toy(), HttpConfig()), ours), trio.Event()
    channel.when_ended.append(ended.set)
    theirs.close()
    assert not channel.send_now(b"join", ours.fileno())
    assert ended.is_set()
