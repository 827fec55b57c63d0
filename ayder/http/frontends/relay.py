"""The node's side of the connections that a frontend (a helper process) holds. Each has an ordinary ``Connection`` here.

A connection's *window* is the amount of output that the node may still send before the frontend confirms writing it. Each
``Output`` message says whether the connection is between requests, which is when the frontend may handle the next one itself.

One read from a frontend can hold the input of hundreds of connections. Those that do not fit into the poller's time slice are
postponed, while the frontend's other messages are still handled, so that it does not appear to hang.
"""

from __future__ import annotations

import re
import socket
from collections import deque
from itertools import count
from typing import Final

import trio

from ayder.http.connection.http1 import Connection
from ayder.http.connection.server_state import ServerState
from ayder.http.frontends import wire
from ayder.http.frontends.channel import Channel
from ayder.http.messages import Request, Response

_PRODUCE_PATH: Final = re.compile(rb"/broker/topics/[^/]++/produce(?:-ndjson)?")
_FLUSH_BYTES: Final = 64 << 10  # large responses are sent while they are still in the CPU's cache
_MAX_QUEUED_BYTES: Final = 8 << 20
"""Maximum output of all connections that may wait for the channel. It matters when many subscribers get a large chunk."""


class Relay:
    """The connections that one frontend holds."""

    def __init__(self, server: ServerState, channel: Channel) -> None:
        self.server = server
        self.channel = channel
        self.transports: dict[int, _Transport] = {}
        self.changed: dict[_Transport, None] = {}
        """The connections with output or a new state to send at the next flush. ``queued_bytes`` is their total output."""
        self.queued_bytes = 0
        self._numbers = count()
        self._postponed: dict[_Transport, None] = {}
        """The connections whose input waits for a later time slice, oldest first."""

    async def serve(self, sock: socket.socket, peer: str) -> None:
        """Pass a client to the frontend, and wait until the frontend has closed it or has exited.

        The node keeps its descriptor meanwhile, so that its limit on open files also protects the frontend.
        """
        number = next(self._numbers)
        transport = self.transports[number] = _Transport(self, number, peer)
        self.server.evictor.add(peer, transport)
        try:
            self.channel.send(wire.Open(number), sock.fileno())
            await transport.is_over.wait()
        finally:
            del self.transports[number]
            self.server.evictor.remove(peer, transport)
            self.server.admitted.end_closing(transport.connection)
            transport.connection.lost()
            sock.close()

    def receive(self, message: wire.Input | wire.Written | wire.Closed | wire.Idle) -> None:
        if (transport := self.transports.get(message.client)) is not None:
            transport.receive(message)
        if self.queued_bytes >= _FLUSH_BYTES:
            self.channel.flush()

    def deliver_in_turn(self, transport: _Transport) -> None:
        """Pass a connection its input now, unless the poller's time slice is over or other connections are waiting."""
        if self._postponed:
            self._postponed[transport] = None
        elif self.server.poller.is_slice_over():
            self._postponed[transport] = None
            self.server.poller.call_at_end(self._deliver_postponed)
        else:
            transport.deliver()

    def _deliver_postponed(self) -> None:
        """Serve at least one connection, even if other frontends have used up the time slice."""
        while self._postponed:
            transport = next(iter(self._postponed))
            del self._postponed[transport]
            transport.deliver()
            if self._postponed and self.server.poller.is_slice_over():
                self.server.poller.call_at_end(self._deliver_postponed)
                return

    def open_request(self, request: Request) -> int | Response:
        """Count a relayed produce request, and let the application check the head of any request."""
        if request.method == "POST" and _PRODUCE_PATH.fullmatch(request.path):
            self.server.frontend_totals.relayed_produces += 1
        return self.server.application.open(request)

    def report(self) -> None:
        """Add the output and the state of the changed connections to the channel's outbox."""
        changed = self.changed
        self.changed = {}
        self.queued_bytes = 0
        self.channel.outbox += [transport.report() for transport in changed]


class _Transport:
    """One relayed connection. Implements ``server_state.Transport`` and ``Evictable``."""

    def __init__(self, relay: Relay, number: int, peer: str) -> None:
        self.is_over = trio.Event()
        self._input: deque[bytes] = deque()
        self._window_bytes = wire.WINDOW_BYTES
        self._window_waiters = trio.lowlevel.ParkingLot()
        self._relay = relay
        self._number = number
        self._output: list[bytes] = []
        self._consumed = 0
        """Total bytes of input that have been passed to the connection."""
        self._reported_consumed = 0
        self._was_between_requests = True
        """Whether the frontend was last told that the connection is between requests, and no input has been passed since."""
        self._ending: wire.Ending = ""
        self._idle_since: float | None = None
        """The value last reported by the frontend, which alone knows whether the connection has been used since."""
        self._evictions = trio.lowlevel.ParkingLot()
        self.connection = Connection(relay.server, self, peer)
        self.connection.open_request = relay.open_request

    def receive(self, message: wire.Input | wire.Written | wire.Closed | wire.Idle) -> None:
        if isinstance(message, wire.Input):
            if message.starts_relay:  # the frontend took back any empty line, and sends it again if no request has followed it
                self.connection.after_blank_line = False
            self._input.append(message.data)
            self._relay.deliver_in_turn(self)
        elif isinstance(message, wire.Closed):
            self.is_over.set()
            self.connection.lost()
        elif isinstance(message, wire.Idle):
            self._idle_since = None if message.seconds is None else trio.current_time() - message.seconds
            self._evictions.unpark_all()
        else:  # ``Written``
            self._window_bytes += message.size_bytes
            self._window_waiters.unpark_all()

    def idle_since(self) -> float | None:
        return self._idle_since if self.connection.is_between_requests else None

    async def evict(self) -> bool:
        """Ask the frontend to close the connection if it is still idle, and return whether it did."""
        self._idle_since = None
        self._relay.channel.send(wire.Evict(self._number))
        await self._evictions.park()
        return self.connection.closed

    def deliver(self) -> None:
        """Pass the waiting input to the connection, for as long as it is not paused."""
        connection = self.connection
        waiting = self._input
        try:
            while waiting and not (connection.paused or connection.closed):
                if data := waiting.popleft():
                    self._consumed += len(data)
                    self._was_between_requests = False
                    connection.data_received(data)
                else:  # empty data marks the end of input
                    connection.eof_received()
        except Exception:
            self._relay.server.close_broken(connection)
        # The frontend stops relaying once a window of input is unconfirmed, so confirm it well before that.
        unreported_bytes = self._consumed - self._reported_consumed
        if connection.is_between_requests or unreported_bytes >= wire.WINDOW_BYTES // 2:
            self._report_soon()

    def _report_soon(self) -> None:
        self._relay.changed[self] = None
        self._relay.channel.flush_soon()

    def report(self) -> wire.Output:
        """Remove and return what the frontend has to write, together with the connection's state."""
        self._was_between_requests = self.connection.is_between_requests
        self._reported_consumed = self._consumed
        data = b"".join(self._output)
        after_blank_line = self.connection.after_blank_line
        message = wire.Output(self._number, data, self._consumed, self._was_between_requests, after_blank_line, self._ending)
        self._output = []
        self._ending = ""
        return message

    def try_send(self, pieces: list[bytes]) -> int:
        """Queue as much output as the window allows, and return the number of bytes taken."""
        relay = self._relay
        if relay.queued_bytes + len(relay.channel.unsent) >= _MAX_QUEUED_BYTES:
            return 0
        sent = 0
        for piece in pieces:
            part = piece[: self._window_bytes - sent]
            self._output.append(part)
            sent += len(part)
        self._window_bytes -= sent
        relay.queued_bytes += sent
        self._report_soon()
        return sent

    async def drain(self, data: memoryview) -> int:
        """Wait for space in the window or the channel, then queue what fits of ``data`` and return its size."""
        if not self._window_bytes:
            await self._window_waiters.park()
        else:
            await self._relay.channel.wait_flushed()
        if self.connection.closed:
            raise OSError("closed")
        return self.try_send([bytes(data[: self._window_bytes])])

    def has_input(self) -> bool:
        """Return ``True``, so that the node never closes the connection as idle. The frontend may be serving requests on it."""
        if not self._was_between_requests:
            self._report_soon()
        return True

    def reading_changed(self) -> None:
        """Deliver waiting input, or report a change of state, now that the connection has paused or resumed reading."""
        if self._input or self.connection.is_between_requests != self._was_between_requests:
            self._relay.server.poller.call_at_end(self.deliver)

    def shutdown_writing(self) -> None:
        self._ending = "shutdown"
        self._report_soon()

    def close(self) -> None:
        self._input.clear()
        self._evictions.unpark_all()
        self._window_waiters.unpark_all()
        if not self.is_over.is_set():
            self._ending = "close" if self.connection.complete else "abort"
            self._report_soon()
