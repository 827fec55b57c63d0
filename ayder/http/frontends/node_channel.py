"""A frontend's channel to its node: sends packets, and dispatches incoming ones by their first byte."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from typing import Final

import trio

from ayder.http.frontends import wire
from ayder.http.frontends.wire import ToFrontend
from ayder.runtime.poller import Poller

__all__ = ["Handler", "NodeChannel"]

_ONE_DESCRIPTOR: Final = socket.CMSG_SPACE(4)

Handler = Callable[[bytes, int], None]
"""Receives a packet and the descriptor that came with it, or -1 if there was none."""


class NodeChannel:
    """The frontend's end of the socket to the node. ``over`` is set when the node closes its end."""

    def __init__(self, sock: socket.socket, poller: Poller) -> None:
        self.over = trio.Event()
        self.handlers: dict[int, Handler] = {}
        """Packet handlers by packet kind (``wire.ToFrontend``)."""
        self._sock = sock
        self._poller = poller
        poller.watch(sock.fileno(), self._receive)

    def send(self, packet: bytes) -> None:
        """Send a packet, blocking while the socket is full."""
        try:
            self._sock.send(packet)
        except OSError:
            return  # the node has exited, which ``_receive`` will notice

    def _receive(self) -> None:
        """Read and dispatch all waiting packets. The poller calls this when the socket is readable."""
        while not self.over.is_set():
            try:
                packet, ancillary, _, _ = self._sock.recvmsg(wire.MAX_PACKET_BYTES, _ONE_DESCRIPTOR, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError:
                packet, ancillary = b"", []
            if not packet:
                self._poller.forget(self._sock.fileno())
                self.over.set()
                return
            descriptor = int.from_bytes(ancillary[0][2], sys.byteorder) if ancillary else -1
            self.handlers[ToFrontend(packet[0])](packet, descriptor)
