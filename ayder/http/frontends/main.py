"""Entry point of a frontend process, which writes event streams for its node and exits when the node does."""

from __future__ import annotations

import signal
import socket
import sys

import trio

from ayder.http.frontends.node_channel import NodeChannel
from ayder.http.frontends.streams import Streams
from ayder.http.frontends.wire import ToNode
from ayder.runtime.gc_freeze import freeze_survivors
from ayder.runtime.poller import Poller
from ayder.runtime.process import raise_limit, share_heaps, tune_process

__all__ = ["run_frontend"]


async def run_frontend(descriptor: int) -> None:
    """Handle the packets on the node's socket until the node closes it."""
    with socket.socket(fileno=descriptor) as channel:
        poller = Poller()
        node = NodeChannel(channel, poller)
        streams = Streams(node)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(poller.run)
                nursery.start_soon(streams.run)
                nursery.start_soon(freeze_survivors)
                node.send(bytes((ToNode.READY,)))
                await node.over.wait()
                nursery.cancel_scope.cancel()
        finally:
            streams.close()


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # a frontend exits only when its node does
    raise_limit()
    share_heaps()
    tune_process()
    trio.run(run_frontend, int(sys.argv[1]))
