"""Coalesces the produce requests that one connection has pipelined, as the clients do with concurrent calls (ADR 0051).

The connection does not join the coalescer. Each request gets a ``Member`` of its own, whose slot takes its place in the
connection's queue, and that queue sends the responses. To keep their order, either all the requests are accepted or none is.
"""

from __future__ import annotations

import attrs

from ayder.http.coalescing.accelerator import Sockets
from ayder.http.coalescing.acceptor import Acceptor
from ayder.http.coalescing.member import Member, ParsedRequest
from ayder.http.coalescing.sockets import Limits
from ayder.http.connection.head_templates import HeadTemplate
from ayder.http.connection.http1 import Connection
from ayder.http.connection.response_queue import Slot
from ayder.http.connection.transport import SocketTransport
from ayder.http.connection.undeclared_body import ALLOWED_AFTER_BODY
from ayder.http.messages import Deferred


@attrs.frozen
class Pipelines:
    _acceptor: Acceptor
    _sockets: Sockets
    _limits: Limits

    def take(self, transport: SocketTransport, connection: Connection, data: bytes) -> int:
        """Submit the requests at the start of ``data``, if there are several and they form one cohort. Return their length.

        The connection must have no pending response, and its template must have a layout.
        """
        template = connection.template
        responses = connection.responses
        assert template is not None
        requests = _split(template, data, self._limits.head, responses.limit)
        if len(requests) < 2:
            return 0

        memo = template.memo
        unresolved = Deferred()
        slots = [Slot(responses, None, True, True, unresolved) for _ in requests]  # keep-alive, HTTP/1.1
        shared = (transport.descriptor, transport.tcp, None, transport, connection, responses)
        members = [Member(*shared, slot, memo.layout, memo, {}, has_left=True, is_pipelined=True) for slot in slots]
        cohorts, declined = self._sockets.parse_all(members, [*requests], self._limits, ParsedRequest)
        if declined or len(cohorts) > 1:
            return 0
        ((key, parsed),) = cohorts.items()
        if not parsed[0].idempotency_key:  # ``place`` would then put the records without a key behind those with one
            return 0
        self._acceptor.begin_poll()
        if self._acceptor.accept(key, parsed, is_all_or_none=True):
            return 0
        responses.set_writes(slots)  # the acceptor has queued them by partition
        return sum(map(len, requests))


def _split(template: HeadTemplate, data: bytes, max_head_bytes: int, max_count: int) -> list[bytes]:
    """Return the complete requests at the start of ``data`` that match the template."""
    requests = list[bytes]()
    start = 0
    while len(requests) < max_count and (head := template.match(data, start, start + max_head_bytes)):
        end = head.end() + int(head[template.length_group] or 0)
        # If what follows cannot begin a request, the declared length may be too short. The connection reports that.
        if end > len(data) or (end < len(data) and data[end] not in ALLOWED_AFTER_BODY):
            break
        requests.append(data[start:end])
        start = end
    return requests
