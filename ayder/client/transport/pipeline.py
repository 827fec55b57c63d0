"""Concurrent requests that share one write on one connection, without waiting for an event loop (ADR 0051).

A pipeline is *open* while calls may be added, *sent* once ``advance`` has been called, and *done* when no call waits for it.

It has no task of its own. One of its calls, the ``reader``, waits for the socket and calls ``advance``, which hands out the
responses. The others sleep until they have an outcome or become the reader. The reader is always the call with the shortest
timeout, so no other needs a timer. A call that leaves early keeps its place, so that no other call gets its response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter

from ayder.client.requests.plans import Broken, Event, Reply
from ayder.client.transport.connections import READ, Connection, ConnectionPool, Steps, broken

MAX_PIPELINED_BYTES = 4096
"""Maximum size of the URL and body of a pipelined request. A longer one would gain little, and delay those behind it."""


@dataclass(slots=True, eq=False)
class PipelinedCall:
    request: bytes
    silence_s: float
    wakeup: Event | None = None
    """Set by the pipeline when the call has its outcome or has become the reader."""
    outcome: Reply | Broken | None = None
    has_left: bool = False


class Pipeline:
    """Owns a connection of ``pool`` until it is done. It belongs to one event loop."""

    def __init__(self, connection: Connection, pool: ConnectionPool, now: Callable[[], float]) -> None:
        self.connection = connection
        self.reader: PipelinedCall | None = None
        self.is_open = True
        self.is_node_gone = False
        self._pool = pool
        self._now = now
        self._depth = connection.parser.pipeline_depth
        self._unanswered: deque[PipelinedCall] = deque()
        self._steps: Steps[Reply] | None = None
        self._quiet_since = 0.0
        """When the requests were sent, or a part of a long response last arrived."""

    def add(self, call: PipelinedCall) -> None:
        """Add a call to an open pipeline. If that fills it, send it now, so that the node need not wait for the event loop."""
        self._unanswered.append(call)
        if self.reader is None or call.silence_s < self.reader.silence_s:
            self.reader = call
        if len(self._unanswered) >= self._depth:
            self.advance()

    def advance(self) -> str:
        """Send and receive what the socket allows, and return whether to wait for ``READ`` or ``WRITE`` next."""
        if self._steps is None:
            self.is_open = False
            self._quiet_since = self._now()
            requests = b"".join([call.request for call in self._unanswered])
            self._steps = self.connection.exchange("", requests, self._deliver)
        parser = self.connection.parser
        partial_reads = parser.partial_reads
        try:
            event = next(self._steps)
        except StopIteration:
            # A node that closes the connection may already have begun the later requests.
            self._fail(Broken("the connection was closed before the response was complete"))
        except OSError as error:
            self._fail(broken(error))
        except Broken as error:
            self._fail(error)
        else:
            if parser.partial_reads != partial_reads:
                self._quiet_since = self._now()
            return event
        return READ

    def seconds_left(self, call: PipelinedCall) -> float:
        return self._quiet_since + call.silence_s - self._now()

    def time_out(self, call: PipelinedCall) -> None:
        """Stop waiting for the reader's response. If the node is gone, stop waiting for the others too."""
        if self.is_node_gone:
            self._fail(broken(TimeoutError()))
        else:
            call.outcome = broken(TimeoutError())

    def _fail(self, error: Broken) -> None:
        """End the pipeline, and give this outcome to each call that has none."""
        for number, call in enumerate(call for call in self._unanswered if not call.has_left):
            _settle(call, Broken(str(error), silent=error.silent, is_repeat=number > 0))
        self._end()

    def leave(self, call: PipelinedCall) -> None:
        """Remove a call, with or without an outcome. Every call must leave. If it has not been sent yet, it never is."""
        call.has_left = True
        if self.is_open:
            self._unanswered.remove(call)
        if call is self.reader:
            waiting = (other for other in self._unanswered if not other.has_left)
            self.reader = min(waiting, key=attrgetter("silence_s"), default=None)
            if self.reader is None:
                self._end()
            elif self.reader.wakeup is not None:
                self.reader.wakeup.set()

    def _deliver(self, reply: Reply) -> bool:
        _settle(self._unanswered.popleft(), reply)
        return bool(self._unanswered)

    def _end(self) -> None:
        self.is_open = False
        self.reader = self._steps = None
        if self._unanswered:
            self._unanswered.clear()
            self.connection.close()
        else:
            self._pool.release(self.connection)


def _settle(call: PipelinedCall, outcome: Reply | Broken) -> None:
    call.outcome = outcome
    if call.wakeup is not None:
        call.wakeup.set()
