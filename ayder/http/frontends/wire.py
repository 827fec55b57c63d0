"""The messages between a node and its frontends, the helper processes that handle its clients' sockets.

A frontend parses produce requests itself and sends their records in a ``Block``. The node replies with a ``Verdict``, and later
with the ``Result`` messages. All other requests are *relayed* as raw bytes, in ``Input`` and ``Output``. Both sides run the same
release, so the format has no version.
"""

from typing import Any, Final, Literal

import msgspec

from ayder.model.commands import TopicSchema
from ayder.model.errors import ErrorCode

WINDOW_BYTES: Final = 256 << 10
"""Bytes of one connection that may be in transit in each direction. The receiver reports progress at half of this."""
RESUBMITTED: Final = frozenset({ErrorCode.NOT_LEADER, ErrorCode.NO_QUORUM, ErrorCode.REMOVED, ErrorCode.TOPIC_NOT_FOUND})
"""Errors after which a frontend relays the original request, so that the node can redirect it, forward it or make it wait."""
Ending = Literal["", "shutdown", "close", "abort"]
"""``shutdown`` closes a socket's sending side, and ``close`` all of it. ``abort`` also omits TLS's ``close_notify``."""


class _Message(msgspec.Struct, array_like=True, tag=True, gc=False):
    pass


class View(_Message):
    """The node's state that a frontend needs, apart from topics. ``config`` is the pickled ``Config`` with the current tokens."""

    version: int
    config: bytes
    survives_restart: bool
    tls_files: tuple[bytes, bytes] | None
    accepts_writes: bool
    is_draining: bool


class Progress(_Message):
    """Precedes every group of messages to a frontend. ``node_headers`` are the header lines of every response."""

    applied_index: int
    node_headers: bytes


class Ping(_Message):
    """Sent periodically by the node. The frontend replies with the size of the responses that it buffers for slow clients."""

    held_bytes: int = 0


class TopicSummary(_Message):
    """Everything about a topic that decides the outcome of a produce request. ``topic_id`` is 0 if it does not exist."""

    name: str
    topic_id: int = 0
    served_partitions: int = 0  # 0 if only the node handles the topic
    has_grown: bool = False  # whether partitions were added, in which case only the node can find a retry's partition
    schema: TopicSchema | None = None
    schema_id: int = 0


class TopicUpdate(_Message):
    """A topic's summary and schema, from the node. A frontend requests them by sending one with only the topic's name."""

    summary: TopicSummary
    schema_version: int = 0
    schema_content: bytes = b""


class Open(_Message):
    """A new client, by number. Its socket is the next descriptor that arrived on the channel."""

    client: int


class Input(_Message):
    """One event on a client's socket: ``data`` was read (empty at the end of input), bytes were ``written``, or it closed."""

    client: int
    data: bytes | None = None
    written: int = 0
    is_closed: bool = False


class Output(_Message):
    """Bytes for a client, possibly none. ``consumed`` is the total input that the node has parsed."""

    client: int
    data: bytes
    consumed: int
    is_between_requests: bool
    ending: Ending


class Command(_Message):
    """A call of ``Broker.produce_<kind>`` with the encoded arguments ``parts``. Each partition id in ``uids`` gets one result."""

    kind: Literal["values", "idempotent_value", "run", "batch"]
    uids: list[int]
    parts: list[bytes]
    deadline_ns: int


class Block(_Message):
    """Produce commands, with the state that a frontend validated them against. Results are numbered from ``number`` on."""

    number: int
    view_version: int
    topics: list[TopicSummary]
    requests_by_token: dict[str, int]
    size_bytes: int
    received_ns: int
    commands: list[Command]


class Verdict(_Message):
    """Whether the node has queued a frontend's batch of records. If not, it has neither stored nor counted any of it."""

    number: int
    allowances: dict[str, tuple[bytes, int]] | None
    """The result of ``Usage.spend`` for each rate-limited token, or ``None`` if the batch was rejected."""
    throttled_tokens: list[str]


class Refund(_Message):
    """A request that was counted against a token's limits is about to be relayed, and will be counted again."""

    token: str


class Result(_Message):
    """The outcome of one append: (base offset, count, log index, is duplicate), or an error's (code, message, details)."""

    number: int
    appended: tuple[int, int, int, bool] | None
    error: tuple[str, str, dict[str, Any]] | None = None


ToFrontend = View | Progress | Ping | TopicUpdate | Open | Output | Verdict | Result
ToNode = Ping | TopicUpdate | Input | Block | Refund
