"""An accepted cohort, and the waiters that respond to its requests."""

from __future__ import annotations

from time import monotonic_ns
from typing import Final

import attrs
import msgspec

from ayder.http.app import HttpApplication
from ayder.http.auth import Principal
from ayder.http.coalescing.accelerator import Sockets
from ayder.http.coalescing.member import ParsedRequest
from ayder.http.connection.server_state import ServerState
from ayder.http.context import Context
from ayder.http.handlers.produce.responses import RECORD_RESPONSE, RecordAck
from ayder.http.handlers.write_acks import AckOptions
from ayder.http.messages import Request
from ayder.http.router import Match
from ayder.model.errors import AyderError

_BEFORE_OFFSET: Final = RECORD_RESPONSE.partition(b"%d")[0]
_AFTER_OFFSET: Final = RECORD_RESPONSE.partition(b"%d")[2]


@attrs.frozen
class Services:
    """The objects that all cohorts of a coalescer share."""

    context: Context
    application: HttpApplication
    server: ServerState
    sockets: Sockets


class Cohort(msgspec.Struct, eq=False, gc=False):
    """The state shared by requests that were accepted together."""

    services: Services
    route: Match
    principal: Principal
    ack: AckOptions
    rate_limit_lines: bytes
    """The rate limit headers, with ``%d`` for the remaining requests. Empty if the token has no limit."""
    received_ns: int


class PartitionWaiter(msgspec.Struct, eq=False, gc=False):
    """Waits for a cohort's consecutive records in one partition. Implements ``SharedWaiter``."""

    cohort: Cohort
    partition: int
    requests: list[ParsedRequest]
    allowance: int
    """How many requests the token had left before the first of these."""
    deadline_ns: int
    done: bool = False
    early: bool = False

    def split(self) -> list[PartitionWaiter]:
        return [
            PartitionWaiter(self.cohort, self.partition, [request], self.allowance - position, self.deadline_ns, self.done)
            for position, request in enumerate(self.requests)
        ]

    def written(self, base_offset: int, count: int, log_index: int) -> None:
        """Never called, because these writes are acknowledged only after they are committed."""

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        cohort = self.cohort
        services = cohort.services
        server = services.server
        claims = services.context.claims.committed
        body_end = _AFTER_OFFSET % (self.partition, log_index, claims, b"true" if duplicate else b"false")

        members = []
        responses = []
        allowance = self.allowance
        form = b""
        form_limit = 0  # the first offset that has too many digits for the form's Content-Length
        for offset, request in enumerate(self.requests, base_offset):
            member = request.member
            allowance -= 1
            if member.has_left or server.draining:
                self._as_ordinary(request, allowance).appended(offset, 1, log_index, duplicate)
                continue

            if offset >= form_limit:
                digits = len(str(offset))
                head = server.writer.success_head(cohort.rate_limit_lines, len(_BEFORE_OFFSET) + digits + len(body_end))
                form = b"".join((head, _BEFORE_OFFSET, b"%d", body_end))
                form_limit = 10**digits
            responses.append(form % (allowance, offset) if cohort.rate_limit_lines else form % offset)
            members.append(member)

            member.was_served = True
            member.responses.slots.pop()
            member.responses.last_sent = server.now
            member.idle_members[member.descriptor] = member

        latency = services.context.metrics.request_seconds(cohort.route.route.template, 200)
        latency.observe((monotonic_ns() - cohort.received_ns) / 1e9, len(members))
        server.coalesced_produces += len(members)
        for member, unsent in services.sockets.send_all(members, responses):
            member.leave()
            member.responses.send_now(unsent)

    def failed(self, error: AyderError) -> None:
        for number, request in enumerate(self.requests, 1):
            self._as_ordinary(request, self.allowance - number).failed(error)

    def _as_ordinary(self, parsed: ParsedRequest, allowance: int) -> RecordAck:
        """Return the pending response that the ordinary handler would have created, and put it in the member's slot."""
        cohort = self.cohort
        member = parsed.member
        member.leave()

        head = member.layout.match(parsed.data, 0, len(parsed.data))
        assert head is not None
        request = Request(
            method="POST",
            path=head[1],
            query=head[2],
            header_dict=None,
            body=parsed.data[head.end() :],
            peer=member.connection.peer,
            received_ns=cohort.received_ns,
            memo=member.memo,
            captures=head,
            principal=cohort.principal,
            route=cohort.route,
            response_lines=cohort.rate_limit_lines % allowance if cohort.rate_limit_lines else b"",
        )
        ack = RecordAck.start(cohort.services.context, cohort.ack, "sync-majority", self.partition)
        cohort.services.application.adopt(request, ack)

        slot = member.slot
        is_abandoned = slot.deferred is None
        if not is_abandoned:
            slot.request = request
            slot.deferred = ack
            ack.when_resolved = slot.resolved
        return ack
