"""The node's channel to one frontend process: sends packets in order and dispatches the ones that arrive.

No method waits for the frontend. Packets that do not fit into the socket are queued.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from ayder.http.connection.server_state import ServerState
from ayder.http.frontends import wire

__all__ = ["FrontendChannel"]

_MAX_UNSENT: Final = 100_000
"""Maximum number of packets queued for a frontend. If there are more, the frontend is stopped."""


class FrontendChannel:
    """The node's end of the socket to one frontend process."""

    def __init__(self, server: ServerState, sock: socket.socket) -> None:
        self.handlers: dict[int, Callable[[bytes], None]] = {}
        """Packet handlers by packet kind (``wire.ToNode``)."""
        self.when_ended: list[Callable[[], None]] = []
        """Callbacks that run when the channel closes."""
        self._server = server
        self._sock = sock
        self._unsent: deque[bytes] = deque()
        """Packets that did not fit into the socket."""
        self._has_backlog = trio.Event()
        """Set while packets are queued."""
        server.poller.watch_or_close(sock.fileno(), self._receive, self.end)

    def send(self, packet: bytes) -> None:
        """Send a packet, or queue it if the socket is full or earlier packets are queued."""
        if not self._unsent and self._is_sent(packet):
            return
        self._unsent.append(packet)
        self._has_backlog.set()

    def send_now(self, packet: bytes, descriptor: int) -> bool:
        """Send a packet with a descriptor immediately, or return ``False``. It is never queued, as the descriptor may close."""
        return not self._unsent and self._is_sent(packet, descriptor) and self._sock.fileno() >= 0

    def _is_sent(self, packet: bytes, descriptor: int = -1) -> bool:
        try:
            if descriptor < 0:
                self._sock.send(packet)
            else:
                socket.send_fds(self._sock, (packet,), (descriptor,))
        except BlockingIOError:
            return False
        except OSError:
            self.end()  # the process has exited
        return True

    async def catch_up(self) -> None:
        """Send queued packets until cancelled or the channel closes."""
        while True:
            await self._has_backlog.wait()
            if self._sock.fileno() < 0:
                return
            try:
                await trio.lowlevel.wait_writable(self._sock.fileno())
            except trio.ClosedResourceError:  # the channel was closed meanwhile
                return
            while self._unsent and self._is_sent(self._unsent[0]):
                self._unsent.popleft()
            if len(self._unsent) > _MAX_UNSENT:
                self.end()
            if not self._unsent:
                self._has_backlog = trio.Event()

    def _receive(self) -> None:
        """Read and dispatch all waiting packets. The poller calls this when the socket is readable."""
        while self._sock.fileno() >= 0:
            try:
                packet = self._sock.recv(wire.MAX_PACKET_BYTES)
            except BlockingIOError:
                return
            except OSError:
                packet = b""
            if packet:
                self.handlers[packet[0]](packet)
            else:
                self.end()

    def end(self) -> None:
        """Close the channel, which makes the frontend exit and closes its streams. Idempotent."""
        if self._sock.fileno() >= 0:
            self._server.poller.forget(self._sock.fileno())
            trio.lowlevel.notify_closing(self._sock.fileno())
            self._sock.close()
        callbacks, self.when_ended = self.when_ended, []
        for callback in callbacks:
            callback()
