"""Write acknowledgements: when a write gets its response, and the fields that ``ack``, ``receipt`` and ``timing`` add.

A write's *ack level* comes from its ``ack`` parameter, or else from the write mode of its topic or of the cluster. The broker
calls the write's ``WriteAck``, which responds at one of these points:

* ``leader``: when the write is on this node's disk (``respond_written``). Only produce requests can respond this early; other
  writes wait as for ``majority``.
* ``majority``: when it is committed and applied (``committed``).
* ``all``: when it is committed and every voter has it. If that times out, the error says that the write is committed.

The response's ``ack`` field reports the level that the write has *reached*, which can be higher than the one requested. For
example, a write with ``ack=leader`` that gets its response only after the commit reports::

    "ack": {"level": "majority", "copies": 2, "voters": 3, "term": 4, "index": 1207}

``copies`` is the number of voters that are known to have the write. A write at the level ``majority`` has this field only if the
client asks for it, with the ``ack`` or ``receipt`` parameter.

Handlers also run in frontends, which are helper processes without access to Raft. ``context.on_node()`` returns the context of
the main process, and raises in a frontend. A frontend therefore responds only to writes that need no optional field.

Invariant (guarantee D-1): a response never claims durability that was not reached. Replica counts come from Raft.
"""

from __future__ import annotations

from functools import partial
from time import monotonic_ns
from typing import Any, Final, Self

import attrs
import msgspec

from ayder.config.settings import Config
from ayder.http.context import ProduceContext
from ayder.http.errors import PendingResponse, error_response
from ayder.http.parsing.params import Query
from ayder.http.parsing.shared_parameters import ACK, RECEIPT, TIMEOUT, TIMING
from ayder.model.errors import AyderError, ErrorCode

LEVELS: Final = {"async": "leader", "sync-majority": "majority", "sync-all": "all"}
"""The ack level that each write mode implies, for requests without the ``ack`` parameter."""
_NS_PER_MS: Final = 1_000_000


@attrs.frozen(slots=True)
class AckOptions:
    """The query parameters of a write that concern its acknowledgement."""

    level: str
    """``leader``, ``majority`` or ``all``. Empty selects the configured level."""
    timeout_ns: int
    """Timeout in nanoseconds. 0 selects the configured timeout."""
    timing: bool
    """Whether to add a latency breakdown to the response."""
    receipt: bool
    """Whether to add the ack level and replica count to the response."""
    plain: bool
    """Whether the response has no optional fields: there is no warning, and no ``ack``, ``timing`` or ``receipt`` parameter."""
    warning: str = ""
    """Text for the response's ``warning`` field. Requires ``plain`` to be false."""

    @property
    def timeout_ms(self) -> int | None:
        """The limit for each wait that precedes the write, or ``None`` for the configured timeout."""
        return self.timeout_ns // _NS_PER_MS or None


def ack_options(query: Query) -> AckOptions:
    """Read ``timeout_ms``, ``timing``, ``receipt`` and ``ack``. Raises ``AyderError`` (invalid_request)."""
    timeout_ms = TIMEOUT.read(query, 0)
    timing = TIMING.read(query)
    receipt = RECEIPT.read(query)
    level = ACK.read(query)
    has_optional_fields = timing or receipt or level
    return AckOptions(level, timeout_ms * _NS_PER_MS, timing, receipt, plain=not has_optional_fields)


def with_warning(ack: AckOptions, warning: str) -> AckOptions:
    """Return ``ack`` with ``warning`` added to the response, unless it is empty."""
    if not warning:
        return ack
    if ack.warning:
        warning = f"{ack.warning}; {warning}"
    return attrs.evolve(ack, plain=False, warning=warning)


def ack_level(config: Config, ack: AckOptions, write_mode: str | None) -> str:
    """Return a write's ack level. ``write_mode`` is its topic's, or ``None`` for the cluster's."""
    return ack.level or LEVELS[write_mode or config.cluster.write_mode]


def committed_level(ack: AckOptions, level: str) -> str:
    """Return the level that the response to a committed write reports, or an empty string if it has no ``ack`` field."""
    if level == "all":
        return "all"
    # A committed write is on a majority, even if the client asked only for ``leader``.
    if ack.receipt or ack.level or level == "leader":
        return "majority"
    return ""


def ack_field(context: ProduceContext, reached: str, log_index: int) -> bytes:
    """Return ``,"ack":{...}``, to be inserted into a JSON object. ``reached`` is the ack level that the write has reached."""
    broker = context.on_node().broker
    consensus = broker.driver.consensus
    field: dict[str, object] = {"level": reached}
    if reached == "leader":
        # The write is not committed yet. A new leader may overwrite it, and give its offset to another record.
        field["durable"] = "leader" if broker.store.survives_restart else False
        field["committed"] = False
        field["offset_provisional"] = True
    field["copies"] = consensus.copies(log_index)
    field["voters"] = len(consensus.voters)
    field["term"] = _term_of(context, log_index)
    field["index"] = log_index
    return b',"ack":' + msgspec.json.encode(field)


def _term_of(context: ProduceContext, log_index: int) -> int | None:
    """Return the Raft term of a log entry, or ``None`` if the entry was compacted.

    For a retried write, the entry is that of the first attempt, so its term may be older than the current one.
    """
    broker = context.on_node().broker
    consensus = broker.driver.consensus
    if log_index >= consensus.term_start_index:  # the entry is from this leader's term
        return consensus.current_term
    try:
        return broker.store.term_at(log_index)
    except LookupError:
        return None


def ack_all_timeout_error(context: ProduceContext, log_index: int) -> AyderError:
    """Return the error for a committed write with ``ack=all`` that some voter has not confirmed."""
    consensus = context.on_node().broker.driver.consensus
    copies = consensus.copies(log_index)
    voters = len(consensus.voters)
    return AyderError(
        ErrorCode.COMMIT_TIMEOUT,
        f"ack=all timed out: the write is committed, but only {copies} of {voters} voters have confirmed it",
        committed=True,
        replicas=f"{copies}/{voters}",
        batch_id=log_index,
    )


class WriteAck(PendingResponse):
    """The deferred response to a write, sent when the write has reached its ack level.

    Each kind of write has a subclass, which receives the write's result, builds the JSON body from it, and calls
    ``committed`` or ``respond_written``. The inherited methods send the response: ``succeed`` a 200 with a given body, ``failed``
    an error, and ``resolve`` any response.
    """

    context: ProduceContext
    ack: AckOptions
    level: str
    """The ack level that applies. ``ack.level`` is the one that the client asked for, if any."""
    started_ns: int
    deadline_ns: int
    """When the write times out. Like ``started_ns``, it is a monotonic time."""
    early: bool
    """Whether to respond as soon as the write is on the leader's disk, before it is committed. Only record appends can do so."""
    detail: Any
    """Data that the subclass needs for the response body, such as the partition of a produced record."""
    done: bool = False
    """Set by the broker when it delivers the write's result or error, so that it does so only once."""

    @classmethod
    def start(cls, context: ProduceContext, ack: AckOptions, write_mode: str | None, detail: object) -> Self:
        """Create the pending response of a write that is submitted now. ``detail`` is data for the subclass's response body.

        ``write_mode`` is the topic's write mode, or ``None`` for the cluster's. It applies if ``ack`` names no level.
        """
        now_ns = monotonic_ns()
        level = ack_level(context.config, ack, write_mode)
        timeout_ns = ack.timeout_ns or context.config.http.default_produce_timeout_ms * _NS_PER_MS
        early = level == "leader"
        return cls(context, ack, level, now_ns, now_ns + timeout_ns, early, detail)

    def committed(self, body: bytes, log_index: int) -> None:
        """Respond with ``body`` to a committed and applied write. With ``ack=all``, first wait until every voter has it."""
        if self.level == "majority" and self.ack.plain:  # the usual case: nothing to wait for, and no field to add
            self.succeed(body)
            return

        # A commit needs only a majority, so it does not show that every voter has the entry. They all have the log up to
        # ``everywhere_index``.
        broker = self.context.on_node().broker
        must_wait_for_voters = self.level == "all" and broker.driver.consensus.everywhere_index < log_index
        if must_wait_for_voters:
            wait_ended = partial(self._wait_for_voters_ended, body, log_index)
            broker.proposals.ack_all.add(log_index, self.deadline_ns, wait_ended, self.failed)
        else:
            self._respond(body, log_index, reached=committed_level(self.ack, self.level))

    def _wait_for_voters_ended(self, body: bytes, log_index: int, is_on_all_voters: bool) -> None:
        """Respond to a write with ``ack=all``, because the last voter has confirmed it or its deadline has passed."""
        if is_on_all_voters:
            self._respond(body, log_index, reached="all")
        else:
            self.resolve(error_response(ack_all_timeout_error(self.context, log_index)))

    def respond_written(self, body: bytes, log_index: int) -> None:
        """Respond with ``body`` to a write that is on the leader's disk but not yet committed."""
        self._respond(body, log_index, reached="leader")

    def _respond(self, body: bytes, log_index: int, *, reached: str) -> None:
        """Add the optional fields to the JSON object ``body`` and respond.

        ``reached`` is the level to report in the ``ack`` field. If it is empty, that field is left out.
        """
        fields = b""
        if reached:
            fields += ack_field(self.context, reached, log_index)
        if self.ack.warning:
            fields += b',"warning":' + msgspec.json.encode(self.ack.warning)
        if self.ack.timing:
            timing_fields = msgspec.json.encode(self._timing())[1:-1]  # without the braces
            fields += b"," + timing_fields
        unclosed_body = body[:-1]
        self.succeed(unclosed_body + fields + b"}")

    def _timing(self) -> dict[str, int]:
        """Return the fields that ``timing=1`` adds, in microseconds.

        Writes are not timed one by one on the disk, so the duration of the latest log append serves as the sync time. All
        the remaining time counts as queueing.
        """
        total_us = (monotonic_ns() - self.started_ns) // 1000
        last_append_us = int(self.context.on_node().broker.driver.last_append_s * 1e6)
        sync_us = min(total_us, last_append_us)
        return {
            "queue_us": total_us - sync_us,
            "recv_parse_us": 0,
            "server_us": total_us,
            "produce_us": total_us,
            "sync_wait_us": sync_us,
        }
