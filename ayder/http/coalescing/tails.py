"""Encodes the *tail* of a produce response: the part of its JSON body that follows the offset and the partition.

The tail says how durable the record is, and whether it is a duplicate. It is the same for many of the responses that the
coalescer sends together, so it is encoded only once for them.
"""

from __future__ import annotations

from typing import Final

from ayder.broker.rocket.partitions import RocketTopic
from ayder.http.context import Context
from ayder.http.handlers.produce.options import ProduceOptions
from ayder.http.handlers.produce.responses import RECORD_RESPONSE
from ayder.http.handlers.produce.rocket import optional_fields
from ayder.http.handlers.shared.write_acks import ack_field

BODY_START: Final = RECORD_RESPONSE[: RECORD_RESPONSE.index(b'"batch_id"')]
"""The template for the body up to the tail, with ``%d`` for the offset and the partition."""
_TAIL: Final = RECORD_RESPONSE.removeprefix(BODY_START).removesuffix(b"}")

_Outcome = tuple[int, bool, str]
"""A record's log index, whether it is a duplicate, and the ack level that it has reached, if that is reported."""


class Tails(dict[_Outcome, bytes]):
    """A cache of the tails for durable topics, each of which is encoded on first use.

    Clear it once the responses are sent, because a tail may contain a replica count, which would become stale.
    """

    def __init__(self, context: Context) -> None:
        self._context = context

    def __missing__(self, outcome: _Outcome) -> bytes:
        log_index, duplicate, reached = outcome
        claims = self._context.claims  # the encoded JSON fields that describe durability
        durability = claims.written if reached == "leader" else claims.committed
        duplicate_json = b"true" if duplicate else b"false"
        tail = _TAIL % (log_index, durability, duplicate_json)
        if reached:
            tail += ack_field(self._context, reached, log_index)
        tail += b"}"
        self[outcome] = tail
        return tail


def record_body(offset: int, partition: int, tail: bytes) -> bytes:
    return BODY_START % (offset, partition) + tail


def rocket_tail(topic: RocketTopic, options: ProduceOptions) -> bytes:
    """Return the tail for new records of a rocket (in-memory) topic."""
    return b'%b,"duplicate":false%b}' % (topic.claims, optional_fields(options, started_ns=0))
