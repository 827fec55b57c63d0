"""The short way of queue workers: ``receive`` and ``ack`` from a client that sends the same request heads again and again.

Owns: when such a request may go this way, the answers to workers that take one record at a time. Must not know: sockets, which
record comes next (``broker/queues/``).

The first request with a head goes the long way (``queues.py``), and what was found out there holds for the next ones: topic,
group, rights, options. The answers are the same byte for byte. Whatever is out of the ordinary goes the long way again, and is
done or refused there.
"""

from __future__ import annotations

import time
from typing import Any, Final

import attrs
import msgspec

from ayder.broker.queues.handout import Wanted
from ayder.broker.queues.line import Line
from ayder.broker.record_reader import Slice
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.http.calls.queue_answers import Acked, Ranges, Received, Settled, ranges_of, refusal
from ayder.http.calls.queue_messages import next_message
from ayder.http.context import Context
from ayder.http.errors import error_response
from ayder.http.large_pages import is_slow
from ayder.http.messages import Deferred, RepeatingClient, Request, Response
from ayder.http.router import Match
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import LEASE_BITS, Step, StepKind

__all__ = ["RepeatedAck", "RepeatedReceive"]

_STRANGE: Final = (AyderError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What a body that is not as expected raises; the long way tells the client."""


class _RepeatedCall:
    """What both calls know of their head. Implements ``messages.RepeatedCall``."""

    __slots__ = ("_decode", "_queue", "_request", "_route", "_topic", "context")

    def __init__(self, context: Context, queue: Queue, topic: Topic, request: Request, decode: Any) -> None:
        self.context = context
        self._queue = queue
        self._topic = topic
        assert isinstance(request.route, Match)
        self._route = request.route.route.template
        self._request = attrs.evolve(request, body=b"", memo=None)
        self._decode = decode

    @property
    def varying(self) -> tuple[()]:
        """See ``messages.RepeatedCall``."""
        return ()

    def lend(self, _before: bytes, _after: bytes) -> None:
        """See ``messages.RepeatedCall``: only the node knows which records are free."""

    def _line(self) -> Line | None:
        """The queue as this node serves it; ``None`` if the general handler must take the request."""
        broker, queue = self.context.broker, self._queue
        if self._request.principal.standing.is_over or not broker.driver.ready:
            return None
        if broker.state.queues.by_id.get(queue.queue_id) is not queue:
            return None
        line = self.context.queues.line(queue, self._topic)
        return None if line.has_large_records else line  # only the general handler can encode in a thread

    def observe(self, status: int, started_ns: int) -> None:
        """Count an answer."""
        self.context.metrics.observe_request(self._route, status, (time.monotonic_ns() - started_ns) / 1e9)

    def have_answered(self, answer: Deferred, client: RepeatingClient, started_ns: int) -> None:
        """Give the client an answer when it is there."""

        def observer(response: Response) -> Response:
            self.respond(client, started_ns, response)
            return response

        answer.observer = observer

    def respond(self, client: RepeatingClient, started_ns: int, response: Response) -> None:
        """Give the client a response. Where another node is to answer, the request goes the usual way."""
        if response.error is not None and response.error.code in (ErrorCode.NOT_LEADER, ErrorCode.NO_QUORUM):
            client.repeated(attrs.evolve(self._request, body=client.body, received_ns=started_ns))
            return
        self.observe(response.status, started_ns)
        if response.status == 200:
            client.answered(response.body)
        else:
            client.refused(response)


class RepeatedAck(_RepeatedCall):
    """Takes acknowledgements of one worker."""

    __slots__ = ()

    def take(self, body: bytes, _values: list[bytes], client: RepeatingClient) -> bool:
        """See ``messages.RepeatedCall``."""
        line = self._line()
        if line is None:
            return False
        started_ns = time.monotonic_ns()
        try:
            ranges = ranges_of(self._decode(body).receipts, self._queue)
            if len(ranges) == 1 and ranges[0][2] == 1:
                partition, offset, _, lease = ranges[0]
                line.steps.acknowledge_one(partition, offset, lease, _OneAcked(self, client, ranges, started_ns))
                return True
            answer = Settled(b"acked", ranges)
            self.have_answered(answer, client, started_ns)
            line.steps.add(
                [Step(StepKind.ACK, partition, first, count, lease, 0) for partition, first, count, lease in ranges], answer
            )
        except _STRANGE:
            return False
        return True


class _OneAcked:
    """Waits for the acknowledgement of one record. Implements ``Single``."""

    __slots__ = ("_call", "_client", "_ranges", "_started_ns")

    def __init__(self, call: RepeatedAck, client: RepeatingClient, ranges: Ranges, started_ns: int) -> None:
        self._call = call
        self._client = client
        self._ranges = ranges
        self._started_ns = started_ns

    def acknowledged(self, refused: str, log_index: int) -> None:
        """See ``Single``."""
        if refused:
            answer = Settled(b"acked", self._ranges)
            self._call.have_answered(answer, self._client, self._started_ns)
            answer.taken((((self._ranges[0][1], refused),),), log_index)
            return
        self._call.observe(200, self._started_ns)
        self._client.answered(b'{"ok":true,"acked":1,"refused":[],"batch_id":%d}' % log_index)

    def leased(self, lease: int) -> None:
        """See ``Single``. Never called."""

    def failed(self, error: AyderError) -> None:
        """See ``Single``."""
        self._call.respond(self._client, self._started_ns, error_response(error))


class RepeatedReceive(_RepeatedCall):
    """Takes one worker's requests for records, and what it acknowledges with them."""

    __slots__ = ("_b64", "_counts_group", "_wanted")

    def __init__(
        self, context: Context, queue: Queue, topic: Topic, request: Request, decode: Any, wanted: Wanted, *, b64: bool
    ) -> None:
        super().__init__(context, queue, topic, request, decode)
        self._wanted = wanted
        self._b64 = b64
        self._counts_group = context.config.topics.group_idle_ms > 0

    def take(self, body: bytes, _values: list[bytes], client: RepeatingClient) -> bool:
        """See ``messages.RepeatedCall``."""
        line = self._line()
        if line is None:
            return False
        started_ns = time.monotonic_ns()
        try:
            ranges = ranges_of(receipts, self._queue) if body and (receipts := self._decode(body).ack) else None
            is_taken = self._wanted.limit == 1 and self._take_one(line, ranges, client, started_ns)
            if line.has_large_records:
                return False
            if not is_taken:
                acked = None if ranges is None else Acked(ranges)
                handout = self.context.queues.at_once(self._queue, self._topic, self._wanted, acked)
                if handout is None:
                    return False
                line.has_large_records = is_slow(handout.slices, b64=self._b64)
                answer = Received(self.context, self._topic, handout, acked, b64=self._b64)
                self.have_answered(answer, client, started_ns)
        except _STRANGE:
            return False
        if self._counts_group:
            self.context.node.group_reads(self._queue.group)
        return True

    def count_records(self, records: int, body_bytes: int) -> None:
        """Records went out, in an answer of this size."""
        self.context.metrics.records_out(self._topic.topic_id, records, body_bytes)

    def _take_one(self, line: Line, ranges: Ranges | None, client: RepeatingClient, started_ns: int) -> bool:
        """Take the next record, if it is an easy one. Raises ``AyderError``, and then nothing was done."""
        if ranges is not None and (len(ranges) > 1 or ranges[0][2] > 1):
            return False
        found = line.next_unread(self.context.broker.driver.clock_ms())
        if found is None:
            return False
        number, offset, cached = found
        at = offset - cached.base_offset
        if is_slow([Slice(cached, at, at + 1)], b64=self._b64):
            line.has_large_records = True
            return False
        message = next_message(cached, at, self._queue.queue_id, b64=self._b64)
        receipt = None if ranges is None else ranges[0]
        answer = _OneReceived(self, line, client, message, number, offset, receipt, started_ns)
        if receipt is not None:
            partition, first, _, lease = receipt
            line.steps.acknowledge_one(partition, first, lease, answer)
        try:
            line.take_unread(self._wanted.lease_ms, answer)
        except AyderError:
            if receipt is None:
                raise
            answer.is_alone = True  # what is acknowledged is, whatever becomes of the rest
        return True


class _OneReceived:
    """Waits for the lease of one record, and before that for the acknowledgement of another one, if there is any.

    Implements ``Single``.
    """

    __slots__ = (
        "_call", "_client", "_error", "_extra", "_is_acknowledged", "_line", "_message", "_offset", "_partition", "_receipt",
        "_started_ns", "is_alone",
    )  # fmt: skip

    def __init__(
        self, call: RepeatedReceive, line: Line, client: RepeatingClient, message: bytes, partition: int, offset: int,
        receipt: tuple[int, int, int, int] | None, started_ns: int,
    ) -> None:  # fmt: skip
        """``receipt``: what is acknowledged, as partition, offset, 1 and lease."""
        self._call = call
        self._line = line
        self._client = client
        self._message = message
        self._partition = partition
        self._offset = offset
        self._receipt = receipt
        self._started_ns = started_ns
        self._is_acknowledged = receipt is None
        self._extra = b""
        self._error: AyderError | None = None
        self.is_alone = False
        """Whether no lease follows the acknowledgement."""

    def acknowledged(self, refused: str, _log_index: int) -> None:
        """See ``Single``."""
        self._is_acknowledged = True
        self._extra = b',"acked":1,"refused":[]'
        if refused and self._receipt is not None:
            partition, offset, _, lease = self._receipt
            self._extra = b',"acked":0,"refused":%b' % msgspec.json.encode([refusal(partition, lease, offset, refused)])
        if self.is_alone:
            self._answer(0)

    def leased(self, lease: int) -> None:
        """See ``Single``."""
        self._line.settled_one(counts=lease > 0)
        self._answer(lease)

    def failed(self, error: AyderError) -> None:
        """See ``Single``. What was acknowledged is, with a new record or without."""
        if not self._is_acknowledged or self._receipt is None:
            self._error = error
        if self._is_acknowledged:
            self._line.settled_one(counts=False)
        if self._is_acknowledged or self.is_alone:
            self._answer(0)
        self._is_acknowledged = True

    def _answer(self, lease: int) -> None:
        call = self._call
        if self._error is not None:
            call.respond(self._client, self._started_ns, error_response(self._error))
            return
        if lease:
            facts = (self._message, self._offset, self._partition << LEASE_BITS | lease, self._extra)
            body = b'{"messages":[%b,"receipt":"%016x%016x","attempt":1}],"count":1%b}' % facts
        else:
            body = b'{"messages":[],"count":0%b}' % self._extra
        call.observe(200, self._started_ns)
        call.count_records(int(lease > 0), len(body))
        self._client.answered(body)
