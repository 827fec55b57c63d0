"""The record of one request by a simulated KV client: its arguments, its response and its timing."""

from __future__ import annotations

from typing import Protocol

import attrs

from ayder.broker.state.machine import Result
from ayder.kv.commands import KvDeleted, KvRepeated, KvStored
from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError
from tests.system.cluster import wgl

__all__ = ["SPACE", "Answer", "Attempt", "KeyCall"]

Answer = wgl.Wrote | wgl.Deleted | wgl.Stored | wgl.Absent | wgl.Mismatch
FAR_NS = 1 << 62
SPACE = "s"
"""The KV namespace that all simulated clients use."""


class ResultHandler(Protocol):
    """The callbacks that receive the result of a KV request."""

    def wrote(self, call: KeyCall, result: KvStored, index: LogIndex) -> None:
        """Handle a successful put."""
        ...

    def deleted(self, call: KeyCall, result: KvDeleted, index: LogIndex) -> None:
        """Handle a successful delete, even if the key did not exist."""
        ...

    def failed(self, call: KeyCall, error: AyderError) -> None:
        """Handle a rejection, a failed condition or an unknown outcome."""
        ...


@attrs.define(slots=True, eq=False)
class KeyCall:
    """One KV request as its client sees it. Also serves as the token of a linearizable read."""

    clients: ResultHandler = attrs.field(repr=False)
    client: int
    number: int
    kind: str
    key: bytes
    began: float
    floor: LogIndex
    """The highest log index of any response that was received before this request began."""
    value: bytes = b""
    expected: int | None = None
    ttl_ms: int = 0
    ended: float = -1.0
    answer: Answer | None = None
    index: LogIndex = 0
    """The log index at which the write took effect or the read was served."""
    over: bool = False
    once: bool = False
    """Whether the request has an idempotency key, and is therefore retried after a timeout."""
    attempts: int = 0
    refusals: int = 0

    def applied(self, result: Result, log_index: int) -> None:
        if isinstance(result, KvRepeated):
            log_index, result = result.log_index, result.first
        if isinstance(result, KvStored):
            self.clients.wrote(self, result, log_index)
        else:
            assert isinstance(result, KvDeleted), (self, result)
            self.clients.deleted(self, result, log_index)

    def failed(self, error: AyderError) -> None:
        self.clients.failed(self, error)

    @property
    def refused(self) -> bool:
        """Whether every attempt was definitely rejected, so that the request must never take effect (API-0)."""
        return self.answer is None and self.attempts == self.refusals


class Attempt:
    """The ``ResultWaiter`` for one attempt of a request."""

    deadline_ns = FAR_NS

    def __init__(self, call: KeyCall) -> None:
        self.call = call
        self.done = False

    def applied(self, result: Result, log_index: int) -> None:
        self.call.applied(result, log_index)

    def failed(self, error: AyderError) -> None:
        self.call.failed(error)
