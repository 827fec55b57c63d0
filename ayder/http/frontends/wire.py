"""The messages between a node and its frontends, the helper processes that handle its clients' sockets.

They fall into three groups:

* From ``View`` to ``TopicUpdate``: the node keeps a frontend's copy of its state (the *view*) current, and checks that it lives.
* From ``Open`` to ``Output``: a frontend *relays* a connection's bytes to and from the node. Clients are identified by number.
* From ``Values`` on: a frontend sends a batch of the produce requests that it has validated, and the node reports the results.
  A ``uid`` identifies a partition, and a ``run`` is encoded records for one partition.

Both sides run the same release, so the format has no version. A message's tag is its class name, unless the class sets one.
"""

from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec

from ayder.model.commands import TopicSchema
from ayder.model.errors import ErrorCode

WINDOW_BYTES: Final = 256 << 10
"""Bytes of one connection that may be in transit in each direction. Progress is reported at half of this, or sooner."""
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
    """Precedes every group of messages to a frontend. It has the ``extra_headers`` and ``offer`` of ``HeadWriter``."""

    applied_index: int
    node_headers: bytes
    pipelining_offer: bytes


class Ping(_Message):
    """Sent periodically by the node. The frontend replies with ``Pong``."""


class Pong(_Message):
    """A frontend's total CPU time, its resident memory, and the size of the responses that it buffers for slow clients."""

    cpu_seconds: float = 0.0
    memory_bytes: int = 0
    held_bytes: int = 0


class TopicSummary(_Message):
    """Everything about a topic that decides the outcome of a produce request. ``topic_id`` is 0 if it does not exist."""

    name: str
    topic_id: int = 0
    served_partitions: int = 0  # 0 if only the node handles the topic
    has_grown: bool = False  # whether partitions were added, in which case only the node can find a retry's partition
    schema: TopicSchema | None = None
    schema_id: int = 0
    max_bytes: int = 0  # the smallest size limit of a partition, or 0 if none has one


class TopicUpdate(_Message):
    """A topic's summary and schema, from the node. A frontend requests them by sending one with only the topic's name."""

    summary: TopicSummary
    schema_version: int = 0
    schema_content: bytes = b""


class Open(_Message):
    """A new client, by number. Its socket is the next descriptor that arrived on the channel."""

    client: int


class Input(_Message):
    """Bytes from a client, or none at the end of its input. ``starts_relay`` is set if the frontend handled what came before."""

    client: int
    data: bytes
    starts_relay: bool


class Written(_Message):
    """More of the node's output has been written to a client's socket."""

    client: int
    size_bytes: int


class Closed(_Message):
    """The frontend has closed a client's socket."""

    client: int


class Idle(_Message):
    """A client has become idle, or is in use again if ``seconds`` is ``None``. See ``connection/eviction.py``."""

    client: int
    seconds: float | None


class Evict(_Message):
    """Asks a frontend to close a client's connection if it is still idle. The reply is ``Closed``, or ``Idle`` if it is not."""

    client: int


class Output(_Message):
    """Bytes for a client, possibly none. ``consumed`` is the total input that the node has parsed."""

    client: int
    data: bytes
    consumed: int
    is_between_requests: bool
    after_blank_line: bool  # whether that input ended with the one empty line that may precede a request
    ending: Ending


class Values(_Message):
    """A call of ``Broker.produce_values``. ``fields`` has a value, a key and encoded headers for each request."""

    uid: int
    fields: list[bytes]
    deadline_ns: int


class IdempotentValue(_Message):
    """A call of ``Broker.produce_idempotent_value``."""

    uid: int
    value: bytes
    key: bytes
    headers: bytes
    retry_identity: bytes
    deadline_ns: int


class ProduceRun(_Message, tag="Run"):
    """A call of ``Broker.produce_run``."""

    uid: int
    run: bytes
    deadline_ns: int


class ProduceBatch(_Message, tag="Batch"):
    """A call of ``Broker.produce_batch``. Unlike the other commands, it gets one result for each of its ``runs``."""

    runs: Sequence[tuple[int, bytes]]
    retry_identity: bytes
    deadline_ns: int


Command = Values | IdempotentValue | ProduceRun | ProduceBatch


class FrontendBatch(_Message, tag="Block"):
    """Produce commands, with the state that a frontend validated them against. Results are numbered from ``number`` on."""

    number: int
    view_version: int
    topics: list[TopicSummary]
    requests_by_token: dict[str, int]
    size_bytes: int
    received_ns: int
    commands: list[Command]
    rejections: int = 0  # how many ``Rejected`` messages the frontend had received


class Accepted(_Message):
    """The node has queued a batch's records. ``allowances`` has the result of ``Usage.spend`` for each rate-limited token."""

    number: int
    allowances: dict[str, tuple[bytes, int]]


class Rejected(_Message):
    """The node has neither stored nor counted the oldest unanswered batch, and ignores all that were sent before this arrives."""

    throttled_tokens: list[str]


class Refund(_Message):
    """A request that was counted for a token is about to be relayed, and will be counted again."""

    token: str


class ErrorSent(_Message):
    """A frontend has responded to a request of this token with the error of a failed write."""

    token: str
    status: int
    lacked_bytes: int | None = None
    """The size of the request's body, if the error is that the disk is full."""


class Appended(_Message):
    """The result of a write that was committed."""

    number: int
    base_offset: int
    count: int
    log_index: int
    duplicate: bool


class Failed(_Message):
    """The result of a write that failed. ``code`` is the name of an ``ErrorCode``."""

    number: int
    code: str
    message: str
    details: dict[str, Any]


ToFrontend = View | Progress | Ping | TopicUpdate | Open | Evict | Output | Accepted | Rejected | Appended | Failed
ToNode = Pong | TopicUpdate | Input | Written | Closed | Idle | FrontendBatch | Refund | ErrorSent
