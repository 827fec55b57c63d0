"""One HTTP/2 stream: reads a request's body, calls the application and sends the response.

The request and the response end independently, and the stream closes when both have ended or either side resets it. If a request
is rejected early, the rest of its body is read and dropped, because many clients would report a reset instead of the response.

Response bytes become frames at once if the client's windows and the connection allow it. The others wait in ``_unsent``, and
the stream is then in its connection's ``blocked`` queue. As with HTTP/1.1, only a ``Work`` or a streamed body gets a task.

Invariants: a request reaches the application only if its body has the declared length; a response that is cut short ends with a
reset; a closed stream sends nothing, and counts against no memory limit.

See RFC 9113 sections 5.1, 5.2 and 8.1.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec
import trio

from ayder.http.connection.head_reader import RequestError, body_too_large, over_body_budget
from ayder.http.connection.http1 import MAX_EXTRA_STALL_TIMEOUTS, MAX_LINGER_BYTES
from ayder.http.connection.http2_fields import response_fields
from ayder.http.connection.http2_frames import MAX_FRAME_BYTES, ErrorCodes, Frames
from ayder.http.connection.response_queue import MAX_UNFLUSHED_BYTES, ResponseQueue
from ayder.http.connection.server_state import TICK_SECONDS, ManagedConnection, ServerState
from ayder.http.connection.streamed_body import StreamedBody
from ayder.http.fan_out.pacing import HEARTBEAT_S
from ayder.http.messages import Deferred, HandlerResult, Request, Response, Work
from ayder.model.errors import AyderError, ErrorCode
from ayder.runtime.slices import call_in_turn

_CONTINUE: Final = ((b":status", b"100"),)
_TASK_COST: Final = 16
"""A task runs after its connection's turn, where no time slice limits it, so a turn may start only a few."""
_BYTES_PER_EXTRA_TIMEOUT: Final = 2 << 20
logger = logging.getLogger("ayder.http.answers")


class Owner(ManagedConnection, Protocol):
    """The parts of ``Http2Connection`` that its streams use."""

    frames: Frames
    responses: ResponseQueue
    blocked: dict[int, Stream]
    body_sent_at: float
    streams_due_at: float

    @property
    def sendable_bytes(self) -> int: ...

    @property
    def holds_too_much(self) -> bool: ...

    @property
    def must_drop_responses(self) -> bool: ...

    def count_waiting(self, stream: Stream) -> None: ...

    def close_unless_shared(self) -> None: ...

    def close_after_401(self) -> None: ...

    def remove(self, stream: Stream) -> None: ...


class Stream(msgspec.Struct, eq=False):
    """A request and its response. It is a msgspec struct for speed, and implements ``streamed_body.Output``."""

    _server: ServerState
    _connection: Owner
    id: int
    _request: Request
    _began_at: float
    is_closed: bool = False

    _body: bytearray | None = None
    """The request's body so far. It is ``None`` once the request is complete or rejected."""
    _body_limit: int = 0
    _received_bytes: int = 0
    _connection_bytes_before: int = 0
    """The body bytes that the connection had received when this request began."""
    has_request_ended: bool = False

    _deferred: Deferred | None = None
    _scope: trio.CancelScope | None = None
    _response: Response | None = None
    """The response, once its head has been sent."""
    _unsent: list[memoryview] = msgspec.field(default_factory=list)
    _is_body_complete: bool = False
    """Whether the response ends with the bytes in ``_unsent``."""
    has_response_ended: bool = False
    _sent_at: float = 0.0
    """When the response last made progress, or began to wait for the client."""
    _sent_bytes: int = 0
    _widest_window: int = 0
    _all_sent: trio.Event | None = None
    heartbeat: Callable[[], None] | None = None

    # --- the request

    @property
    def is_uploading(self) -> bool:
        """Whether the request has been accepted, but its body is incomplete."""
        return self._body is not None

    def begin(self, limit_or_rejection: int | Response, *, has_body: bool) -> None:
        """Prepare to read the body, or reject the request. The argument is the result of ``Application.open``."""
        request = self._request
        self._connection_bytes_before = self._connection.frames.received_body_bytes
        if isinstance(limit_or_rejection, Response):
            self._handle(limit_or_rejection)
            return
        declared = int(request.header(b"content-length") or 0)
        if declared > limit_or_rejection:
            self._reject(body_too_large(declared, limit_or_rejection))
        elif declared > MAX_FRAME_BYTES and not self._server.bodies.for_request(request).fits(declared, 0):
            self._reject(over_body_budget())
        else:
            self._body = bytearray()
            self._body_limit = limit_or_rejection
            if has_body and (request.header(b"expect") or b"").lower() == b"100-continue":
                self._connection.frames.send_headers(self.id, _CONTINUE, False)

    def receive(self, data: bytes, is_last: bool) -> None:
        self.has_request_ended = is_last
        self._received_bytes += len(data)
        if self._body is None:
            self._discard()
        elif self._received_bytes > self._body_limit:
            self._reject(RequestError(ErrorCode.PAYLOAD_TOO_LARGE, f"the body is larger than {self._body_limit} bytes"))
        elif is_last:
            self._submit(b"".join((self._body, data)))
        else:
            budget = self._server.bodies.for_request(self._request)
            budget.add(len(data))
            self._body += data
            if not budget.fits(0, len(self._body)):
                self._reject(over_body_budget())

    def _discard(self) -> None:
        """Drop input of a rejected request, up to a limit."""
        if self.has_request_ended and self.has_response_ended:
            self.close()
        elif self._received_bytes > self._body_limit + MAX_LINGER_BYTES:
            self.reset(ErrorCodes.NO_ERROR if self.has_response_ended else ErrorCodes.CANCEL)

    def _submit(self, body: bytes) -> None:
        request = self._request
        declared = request.header(b"content-length")
        if declared is not None and int(declared) != len(body):  # h2 checks this only if a DATA frame ends the request
            self.reset(ErrorCodes.PROTOCOL_ERROR)
            return
        self._release_body()
        request.body = body
        try:
            result = self._server.application.respond(request)
        except Exception:
            result = self._server.internal_error(request)
        self._handle(result)

    def _release_body(self) -> None:
        if self._body:
            self._server.bodies.for_request(self._request).add(-len(self._body))
        self._body = None

    def _reject(self, rejection: RequestError) -> None:
        self._release_body()
        self._handle(self._server.refuse(rejection.code, rejection.message, self._request))

    # --- the response

    @property
    def unsent_bytes(self) -> int:
        return sum(map(len, self._unsent))

    def _handle(self, result: HandlerResult) -> None:
        if isinstance(result, Deferred):
            if result.response is None:
                self._deferred = result
                result.when_resolved = self._resolved
                if result.may_wait:
                    self._connection.count_waiting(self)
                return
            result = result.response
        if isinstance(result, Response) and result.stream is None:
            self._send_whole(result)
            return
        if isinstance(result, Work) and result.may_wait:
            self._connection.count_waiting(self)
        self._connection.frames.cost += _TASK_COST
        self._scope = trio.CancelScope()
        self._server.spawn(self._connection, self._work, self._scope, result)

    def _resolved(self) -> None:
        deferred = self._deferred
        assert deferred is not None
        self._deferred = None
        try:
            self._handle(deferred)
        except Exception:  # the caller is the apply loop, which one client must not stop
            self._server.close_broken(self._connection)

    async def _work(self, scope: trio.CancelScope, result: Work | Response) -> None:
        with scope:
            try:
                response = await result.run() if isinstance(result, Work) else result
            except Exception:
                response = self._server.internal_error(self._request)
            if self.is_closed:
                return
            if response.stream is None:
                self._scope = None
                self._send_whole(response)
            else:
                await self._send_streamed(response)

    def _send_whole(self, response: Response) -> None:
        connection = self._connection
        response = connection.responses.within_memory_limit(response, self._request, is_over_share=connection.holds_too_much)
        if self._send_head(response):
            self._is_body_complete = True
            self.send_now(response.body)
        if not self.is_closed:  # the request's body no longer counts against the budget, so it must not wait for the client
            self._request = msgspec.structs.replace(self._request, body=b"")

    async def _send_streamed(self, response: Response) -> None:
        assert response.stream is not None
        if not self._send_head(response):
            return
        self._connection.streams_due_at = 0
        try:
            await response.stream(StreamedBody(self._server, self, self._server.http2_subscriber_groups, is_chunked=False))
        except AyderError as error:
            logger.warning("a streamed response was aborted: %s", error.message)
            self.reset(ErrorCodes.INTERNAL_ERROR)
        except Exception:
            logger.exception("a streamed response failed; resetting its stream")
            self.reset(ErrorCodes.INTERNAL_ERROR)
        else:
            self._scope = None
            self._is_body_complete = True
            if not (self._unsent or self.is_closed):
                self._send_frame(b"")

    def _send_head(self, response: Response) -> bool:
        """Send the status and the headers, and return whether the response's body must follow."""
        server = self._server
        try:
            if response.stream is None:
                (head,) = server.writer.whole(response, head_only=True, connection=b"")
            else:
                head = server.writer.stream_head(response, http11=False, connection=b"")
        except (ValueError, TypeError):
            logger.exception("cannot encode the application's response")
            self._send_whole(server.failure_response())
            return False

        may_have_body = self._request.method != "HEAD" and response.status not in (204, 304)
        has_body = may_have_body and bool(response.body or response.stream)
        self._response = response
        self._sent_at = server.now
        self._connection.frames.send_headers(self.id, response_fields(head), not has_body)
        server.resume_soon(self._connection)
        if response.status == 401 and server.admitted.is_at_limit(self._connection.peer):
            self._connection.close_after_401()
        elif response.close:
            self._connection.close_unless_shared()
        if not has_body:
            self._end_response()
        return has_body

    def send_now(self, piece: bytes | memoryview) -> bool:
        """Send as much as flow control allows, queue the rest, and return whether everything was sent."""
        if self.is_closed:
            return False
        if not self._unsent:
            if len(piece) <= self._max_frame_bytes():  # the usual case, which needs no accounting
                self._send_frame(piece)
                return True
            if len(piece) > MAX_UNFLUSHED_BYTES and self._connection.must_drop_responses:
                self.reset(ErrorCodes.ENHANCE_YOUR_CALM)  # a 503 would claim that the request had no effect
                return False
            self._sent_at = self._server.now
            self._connection.streams_due_at = 0
        self._unsent.append(memoryview(piece))
        self._server.held_response_bytes += len(piece)
        self._connection.blocked[self.id] = self
        self._server.resume_soon(self._connection)
        while self._unsent and self.send_queued_frame():
            pass
        return not self._unsent

    async def send_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        for part in parts:
            self.send_now(part)
        await self.wait_until_sent()

    async def wait_until_sent(self) -> None:
        if self.is_closed:
            await trio.sleep_forever()  # the task's cancellation awaits its turn
        elif self._unsent:
            self._all_sent = trio.Event()
            await self._all_sent.wait()
        else:
            await trio.lowlevel.checkpoint()

    def send_queued_frame(self) -> bool:
        """Send one frame of a blocked response and go to the back of the queue, or return ``False`` if it must wait."""
        max_bytes = self._max_frame_bytes()
        if max_bytes <= 0:
            return False
        piece = self._unsent.pop(0)
        if len(piece) > max_bytes:
            self._unsent.insert(0, piece[max_bytes:])
            piece = piece[:max_bytes]
        self._server.held_response_bytes -= len(piece)

        del self._connection.blocked[self.id]
        if self._unsent:
            self._connection.blocked[self.id] = self
        elif self._all_sent is not None:
            call_in_turn(self._all_sent.set)
            self._all_sent = None
        self._send_frame(piece)
        return True

    def _max_frame_bytes(self) -> int:
        return min(MAX_FRAME_BYTES, self._connection.sendable_bytes, self._connection.frames.stream_window(self.id))

    def _send_frame(self, piece: bytes | memoryview) -> None:
        is_last = self._is_body_complete and not self._unsent
        if not is_last:
            self._sent_bytes += len(piece)
            self._widest_window = max(self._widest_window, self._connection.frames.stream_window(self.id))
        self._connection.frames.send_data(self.id, piece, is_last)
        self._sent_at = self._connection.body_sent_at = self._server.now
        self._server.resume_soon(self._connection)
        if is_last:
            self._end_response()

    def _end_response(self) -> None:
        self.has_response_ended = True
        if self.has_request_ended:
            self.close()

    # --- timeouts

    def tick(self, now: float) -> float:
        """Enforce the timeouts, send any heartbeat that is due, and return when to be called again."""
        if self._unsent:
            if now - self._stalled_since() >= self._stall_timeout():
                self.reset(ErrorCodes.CANCEL)
            return now
        if not self.has_request_ended:
            self._enforce_body_timeout(now - self._began_at)
            return now
        if self._response is None:
            return math.inf  # the application limits its own waits
        if self.heartbeat is not None and now - self._sent_at >= HEARTBEAT_S - TICK_SECONDS:
            call_in_turn(self._send_heartbeat)
        return self._sent_at + HEARTBEAT_S

    def _stalled_since(self) -> float:
        """Return when the client last let this response proceed. Waiting for other streams on a slow link is not a stall."""
        connection = self._connection
        if connection.frames.stream_window(self.id) <= 0:
            return self._sent_at
        return max(self._sent_at, connection.body_sent_at, connection.responses.unsent_since)

    def _stall_timeout(self) -> float:
        """Return how many seconds the response may be stalled.

        A client may be reading steadily although its window is closed: Java reopens its window of 16 MiB only after reading half.
        """
        server = self._server
        extra_timeouts = min(self._uncredited_bytes() // _BYTES_PER_EXTRA_TIMEOUT, MAX_EXTRA_STALL_TIMEOUTS)
        return server.write_stall_timeout + extra_timeouts * server.config.write_stall_timeout_ms / 1000

    def _uncredited_bytes(self) -> int:
        """Return the bytes that have used up a closed window, or 0 if both windows are open.

        A client can enlarge a window with the same frame that returns credit, so its size is taken to be the widest seen.
        """
        frames = self._connection.frames
        if frames.stream_window(self.id) <= 0:
            return min(self._widest_window, self._sent_bytes)  # a change of settings can also close it
        if frames.connection_window <= 0:
            return frames.widest_connection_window
        return 0

    def _enforce_body_timeout(self, waited: float) -> None:
        """Time out a late body. The minimum rate applies to the connection, because a client may send its bodies one by one."""
        server = self._server
        frames = self._connection.frames
        min_bytes = (waited - server.body_grace) * server.config.body_min_bytes_per_second
        # At the minimum rate, one frame takes longer than the grace period, so the frame that is arriving counts too.
        arrived_bytes = frames.received_body_bytes - self._connection_bytes_before + frames.unparsed_bytes
        if waited < server.body_timeout and arrived_bytes >= min_bytes:
            return
        if self._body is not None:
            self._reject(RequestError(ErrorCode.REQUEST_TIMEOUT, "the body did not arrive in time"))
        elif self.has_response_ended:
            self.reset(ErrorCodes.NO_ERROR)

    def _send_heartbeat(self) -> None:
        try:
            if self.heartbeat is not None:
                self.heartbeat()
        except Exception:  # ``call_in_turn`` has no caller to report to
            self._server.close_broken(self._connection)

    # --- ending

    def reset(self, code: int) -> None:
        if not self.is_closed:
            self._connection.frames.reset(self.id, code)
            self._server.resume_soon(self._connection)
            self.close()

    def cancel_task(self) -> None:
        if self._scope is not None:
            self._scope.cancel()
            self._scope = None

    def close(self) -> None:
        """Release the stream's memory, and drop a response that is not complete."""
        self.is_closed = True
        self._connection.remove(self)
        self._release_body()
        if self._unsent:
            self._server.held_response_bytes -= self.unsent_bytes
            self._unsent.clear()
            del self._connection.blocked[self.id]
        if self._deferred is not None:
            self._deferred.abandon()
            self._deferred = None
        if self._scope is not None:
            call_in_turn(self.cancel_task)  # a proxy that disconnects can end thousands of streams at once
        if (log := self._connection.responses.access_log) is not None:
            log(self._request, self._response, "2")
        self._response = None
