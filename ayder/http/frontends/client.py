"""A client's connection in a frontend, a helper process that handles sockets and produce requests for the node.

The frontend *takes* an ordinary produce request: it validates the request itself, sends its records to the node in a batch, and
responds when the node reports the result (``producer.py``). Everything else it *relays*: the bytes go to the node unparsed, and
the node's output comes back.

A connection starts in the first of these states:

* **Local.** The frontend takes the produce requests at the start of the input. Any other input waits for their responses. An
  empty line after a request stays in the input until the next request arrives. The frontend also enforces the idle timeout.
* **Relaying.** Begins with any other input, or when the node rejects a taken request and may want to redirect or forward it. All
  input goes to the node unparsed. The state is *local* again once the node has consumed it all and has no request in progress.
* **Closing.** Begins when the node closes its ``Connection``, at the idle timeout, or at an eviction. Nothing more is read, and
  the socket is closed once the output is written. After a socket error or a write stall it is closed at once.

Invariant: requests take effect, and responses are written, in the order of the input. To ensure this, nothing is taken after a
request that must be relayed, and the node's rejection of a batch also applies to all later ones that have been begun.
"""

import logging
import socket
import ssl
from collections import deque
from contextlib import suppress
from typing import Final

import attrs
import trio

from ayder.config.settings import HttpConfig
from ayder.http.connection.eviction import RecentTicks
from ayder.http.connection.head_templates import HeadTemplate
from ayder.http.connection.head_writer import HeadWriter
from ayder.http.connection.http1 import DRAIN_QUIET_SECONDS, LINGER_SECONDS, MAX_BUFFERED_BYTES, MAX_READ_BYTES
from ayder.http.connection.listener import accept_tls
from ayder.http.connection.server_state import TICK_SECONDS
from ayder.http.connection.undeclared_body import ALLOWED_AFTER_BODY
from ayder.http.errors import error_response
from ayder.http.frontends import wire
from ayder.http.frontends.channel import Channel
from ayder.http.frontends.producer import BatchRejected, Producer
from ayder.http.messages import Deferred, Request, Response
from ayder.model.errors import ErrorCode
from ayder.runtime.poller import Poller
from ayder.runtime.tls import TlsSocket

_BLANK_LINE: Final = b"\r\n"
logger = logging.getLogger("ayder.http.fronts")


@attrs.define(eq=False)
class Services:
    """The objects that all clients of a frontend share. ``now`` is Trio's clock, updated every ``TICK_SECONDS``."""

    config: HttpConfig
    poller: Poller
    channel: Channel
    producer: Producer
    writer: HeadWriter
    now: float
    is_draining: bool = False
    recent_ticks: RecentTicks = attrs.Factory(RecentTicks)


class Client:
    """One client's socket. ``run`` serves it until it is closed."""

    def __init__(self, services: Services, number: int, sock: socket.socket) -> None:
        self._services = services
        self._number = number
        self._tcp = sock
        self._socket: socket.socket | TlsSocket = sock
        self._scope = trio.CancelScope()
        self._is_open = False
        self._is_watched = False
        """Whether the poller reports when the socket is readable."""
        self._is_advance_due = False
        self._active_at = services.now
        self._is_reported_idle = False

        # Input.
        self._input = b""
        self._template: HeadTemplate | None = None
        """The pattern that parsed the previous request's line and headers. The next request will probably match it too."""
        self._awaits_body = False
        """Whether a produce request has an incomplete body. If that lasts until the next tick, the request is relayed."""
        self._has_eof = False
        self._pending: deque[Deferred] = deque()
        """The responses to the taken requests that have not been written yet, in order."""

        # Relaying.
        self._is_relaying = False
        self._has_relayed_eof = False
        self._relayed_bytes = 0
        self._consumed_bytes = 0
        """How many of the relayed bytes the node has parsed."""
        self._unreported_bytes = 0
        """Bytes of the node's output that have not been reported to it as written."""

        # Output.
        self.unsent = bytearray()
        self._must_write = trio.Event()
        self._ending: wire.Ending = ""
        """How to end the connection once ``unsent`` is written, or empty to keep it open."""
        self._must_linger = False

    async def run(self, tls: ssl.SSLContext | None) -> None:
        """Perform the TLS handshake, then write what did not fit into the socket until the connection ends."""
        try:
            with self._scope, suppress(OSError):
                self._tcp.setblocking(False)
                if tls is not None:
                    timeout_s = self._services.config.head_timeout_ms / 1000
                    tls_socket = await accept_tls(self._tcp, tls, timeout_s)
                    if tls_socket is None:
                        return
                    self._socket = tls_socket
                    self._active_at = self._services.now
                self._is_open = True
                self._advance()
                while not await self._write_unsent():
                    await self._must_write.wait()
                    self._must_write = trio.Event()
        finally:
            self._close()
            self._tcp.close()
            self._services.channel.send(wire.Closed(self._number))

    async def _write_unsent(self) -> bool:
        """Write the buffered output, then close the sending side if ``_ending`` is set. Return whether to close the socket."""
        while self.unsent:
            await trio.lowlevel.wait_writable(self._tcp)
            with suppress(BlockingIOError):
                sent = self._socket.send(bytes(self.unsent[:MAX_READ_BYTES]))
                del self.unsent[:sent]
                self._active_at = self._services.now
                # The node also has a write stall timeout, so it must see all progress of a slow reader.
                self._report_written(min_bytes=1)

        ending = self._ending
        self._ending = ""
        if not ending:
            self._advance()
        elif not isinstance(self._socket, TlsSocket):
            self._socket.shutdown(socket.SHUT_WR)
        elif ending != "abort":
            with trio.move_on_after(TICK_SECONDS):
                while not self._socket.shutdown_writing():
                    await trio.lowlevel.wait_writable(self._tcp)
        if self._must_linger:
            await trio.sleep(LINGER_SECONDS)
            return True
        return ending in ("close", "abort")

    def _close(self) -> None:
        self._is_open = False
        self._watch(is_wanted=False)
        while self._pending:
            self._pending.pop().abandon()
        self._scope.cancel()

    def tick(self) -> None:
        """Relay a request whose body is late, and enforce the write stall and idle timeouts. The node enforces the others."""
        services = self._services
        config = services.config
        quiet_s = services.now - self._active_at - TICK_SECONDS  # ``_active_at`` can be up to one tick too early
        is_drained = services.is_draining and quiet_s >= DRAIN_QUIET_SECONDS
        has_request = self._is_relaying or self._pending

        if self._awaits_body:
            self._advance(may_wait=False)
        elif self.unsent:
            if quiet_s >= config.write_stall_timeout_ms / 1000:
                self._close()
        elif not has_request and (is_drained or quiet_s >= config.idle_timeout_ms / 1000):
            if self._is_open:
                self._read()  # a request may have arrived that the busy frontend has not read yet
            is_still_quiet = self._active_at != services.now
            if is_still_quiet:
                self._end_output("close")

        if self._is_open and self._is_idle() != self._is_reported_idle:
            self._report_idleness()

    def _is_idle(self) -> bool:
        has_request = self._is_relaying or self._pending or self.unsent or self._input not in (b"", _BLANK_LINE)
        return not has_request and self._services.recent_ticks.is_idle(self._active_at)

    def _report_idleness(self) -> None:
        self._is_reported_idle = self._is_idle()
        seconds = trio.current_time() - self._active_at if self._is_reported_idle else None
        self._services.channel.send(wire.Idle(self._number, seconds))

    def evict(self) -> None:
        """Close the connection if it is still idle, and otherwise tell the node that it is not."""
        if self._is_open and self._is_idle():
            self._read()  # a request may have arrived that the busy frontend has not read yet
        if not self._is_idle():
            self._report_idleness()
        elif self._is_open:
            self._end_output("close")

    # -- input ----------------------------------------------------------------------------------------------------
    def _watch(self, *, is_wanted: bool) -> None:
        if is_wanted and not self._is_watched:
            self._services.poller.watch_client(self._tcp.fileno(), self._read)
        elif self._is_watched and not is_wanted:
            self._services.poller.forget(self._tcp.fileno())
        self._is_watched = is_wanted

    def _read(self) -> None:
        try:
            data = self._socket.recv(MAX_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self._close()
            return
        if not self.unsent:
            self._active_at = self._services.now
        self._input += data
        self._has_eof = not data
        self._advance()

    def _advance(self, *, may_wait: bool = True) -> None:
        """Send the responses that are ready, then handle the input here or pass it to the node, as far as the state allows."""
        self._is_advance_due = False
        self._awaits_body = False
        if self._pending:
            self._respond()
        if not self._is_open:
            return

        # A last pending request that already has its response may have been rejected, and is then about to be relayed. A request
        # that was taken now would overtake it.
        may_relay_soon = self._pending and self._pending[-1].response is not None
        if self._input and not (self._is_relaying or self.unsent or may_relay_soon):
            try:
                is_body_incomplete = self._take()
                self._awaits_body = is_body_incomplete and may_wait and not self._has_eof
            except Exception:
                logger.exception("a frontend process is closing a connection after an unexpected error")
                self._close()
                return

        # Relay the remaining input, unless earlier requests must finish first or too many relayed bytes are still unread.
        is_blocked = self._pending or self._awaits_body or (self.unsent and not self._is_relaying)
        if not is_blocked and self._relayed_bytes - self._consumed_bytes < wire.WINDOW_BYTES:
            if self._input and (self._is_relaying or self._input != _BLANK_LINE):
                self._relay(self._input)
                self._input = b""
            if self._has_eof and not self._has_relayed_eof:
                self._has_relayed_eof = True
                self._relay(b"")

        self._watch(is_wanted=not self._has_eof and len(self._input) < MAX_BUFFERED_BYTES)

    def _take(self) -> bool:
        """Submit the produce requests at the start of the input to the node.

        Return ``True`` if the first request's body is incomplete, but small enough to wait for in the input buffer.
        """
        producer = self._services.producer
        data = self._input
        start = 0
        pending = self._pending
        while start < len(data) and len(pending) < self._services.config.max_pipelined_requests:
            # Parse the request line and headers, with the previous request's template if that matches.
            template = self._template
            head = None if template is None else template.match(data, start, start + producer.max_head_bytes)
            if template is None or head is None:
                head_start = start + len(_BLANK_LINE) if data.startswith(_BLANK_LINE, start) else start
                template = producer.template_for(data, head_start)
                if template is None:
                    break
                self._template = template
                head = template.match(data, head_start, head_start + producer.max_head_bytes)
                if head is None:
                    break

            content_length = int(head[template.length_group] or 0)
            admitted = producer.admit(template, head, content_length)
            if admitted is None:
                break
            request, topic = admitted

            end = head.end() + content_length
            if end > len(data):  # the body is incomplete
                if not pending:
                    return end < MAX_BUFFERED_BYTES
                break
            # If what follows cannot begin a request, the declared length may be too short. Leave that to the node.
            if end < len(data) and data[end] not in ALLOWED_AFTER_BODY:
                break
            request.body = data[end - content_length : end]

            deferred = producer.take(request, topic)
            if deferred is None:
                break
            deferred.sender = self
            deferred.when_resolved = self._advance_soon
            pending.append(deferred)
            start = end

        self._input = data[start:]
        producer.send_if_full()
        return False

    def _relay(self, data: bytes) -> None:
        self._services.channel.send(wire.Input(self._number, data, starts_relay=not self._is_relaying))
        self._is_relaying = True
        self._relayed_bytes += len(data)

    # -- output ---------------------------------------------------------------------------------------------------
    def send_success(self, deferred: Deferred, body: bytes) -> bool:
        """Send a 200 response directly if it is the only pending one and no input waits. Return whether it was sent."""
        if len(self._pending) > 1 or self._input or self._has_eof or self._is_relaying:
            return False
        self._pending.pop().sender = None
        self._write(self._services.writer.success(deferred.request.response_lines, body))
        return True

    def _advance_soon(self) -> None:
        if not self._is_advance_due:
            self._is_advance_due = True
            self._services.poller.call_at_end(self._advance)

    def _respond(self) -> None:
        """Write the responses that are ready, in order, and relay the requests that the node must handle after all."""
        services = self._services
        pending = self._pending
        pieces = list[bytes]()
        while pending and isinstance(response := pending[0].response, Response):
            request: Request = pending[0].request
            if response.error is not None and response.error.code in wire.RESUBMITTED:
                # Nothing was stored. Relay the original request, so that the node can redirect or forward it.
                if not isinstance(response.error, BatchRejected):  # the node has counted it, and will count it again
                    services.channel.send(wire.Refund(request.principal.name))
                raw_head = request.captures[0]
                self._relay(raw_head + request.body)
            elif self._is_relaying:
                break  # the node's response to an earlier, relayed request must be written first
            else:
                if response.error is not None:
                    lacked_bytes = len(request.body) if response.error.code is ErrorCode.STORAGE_FULL else None
                    services.channel.send(wire.ErrorSent(request.principal.name, response.status, lacked_bytes))
                    response = error_response(response.error, retry_after_s=services.config.retry_after_s)
                response.lines = request.response_lines
                pieces += services.writer.whole(response, head_only=False, connection=services.writer.offer)
            pending.popleft()
        if pieces:
            self._write(b"".join(pieces))

    def output(self, message: wire.Output) -> None:
        """Write the node's bytes, and continue with the input if the node is ready for that."""
        self._consumed_bytes = message.consumed
        is_node_done = message.is_between_requests and message.consumed == self._relayed_bytes
        if is_node_done and not self._has_relayed_eof:
            # Only one empty line may precede a request, so take back the one that the node has seen.
            if self._is_relaying and message.after_blank_line:
                self._input = _BLANK_LINE + self._input
            self._is_relaying = False
        if message.data and self._is_open:
            self._unreported_bytes += len(message.data)
            self._write(message.data)
            self._report_written(min_bytes=wire.WINDOW_BYTES // 2)
        if message.ending:
            self._end_output(message.ending)
        if self._input or self._pending or self._has_eof:
            self._advance()

    def _end_output(self, ending: wire.Ending) -> None:
        """End the output once everything before it is written."""
        is_still_sending = self._ending == "shutdown" and self.unsent
        if ending == "close" and is_still_sending and not self._has_eof:
            self._must_linger = True  # the node's time for lingering has passed while a slow client was still reading
            return
        self._ending = ending
        self._must_write.set()
        if ending != "shutdown":  # "shutdown" closes only the sending side, so reading continues
            if not self._is_open:
                self._close()
            self._is_open = False
            self._watch(is_wanted=False)

    def _write(self, data: bytes) -> None:
        sent = 0
        if not self.unsent:
            self._active_at = self._services.now
            try:
                sent = self._socket.send(data)
            except OSError:  # ``run`` tries again, and closes the connection if the client is gone
                pass
        if sent < len(data):
            self.unsent += memoryview(data)[sent:]
            self._must_write.set()

    def _report_written(self, min_bytes: int) -> None:
        """Tell the node how much more of its output has been written, if that is at least ``min_bytes``."""
        written = self._unreported_bytes - len(self.unsent)
        if written >= min_bytes:
            self._services.channel.send(wire.Written(self._number, written))
            self._unreported_bytes -= written
