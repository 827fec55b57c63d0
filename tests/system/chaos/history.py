"""Histories of client requests and responses: the checker's input, its JSONL format and its recorder.

An invocation is recorded before the first byte of the request is sent, and a completion after the last byte of the response
arrives. Events are in real-time order because a single recorder writes them from one event loop. An operation without a
completion stays open forever, like one whose outcome is unknown.

Values are unique, so a record is identified by its *fingerprint*: the ID at the start of its value, plus a hash of its key,
value and headers.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Literal, NamedTuple

import msgspec

__all__ = [
    "Commit", "Committed", "Completion", "DeleteBefore", "Event", "FinalPartition", "Invocation", "Outcome", "Page",
    "ProcessEvent", "Produce", "Read", "Receipt", "Recorder", "RunReceipt", "Sent", "Trimmed", "fingerprint", "load",
]  # fmt: skip

Outcome = Literal["ok", "refused", "unknown"]
"""Whether an operation took effect, definitely did not and never will, or may have."""


def fingerprint(value: bytes, key: bytes = b"", headers: Mapping[str, str] | None = None) -> str:
    """Return the ID at the start of the value (up to the first space) and a hash of the whole record."""
    identity = value.split(b" ", 1)[0][:80].decode("latin-1")
    digest = hashlib.blake2b(len(key).to_bytes(4, "big") + key + value, digest_size=6)
    for name, text in sorted((headers or {}).items()):
        digest.update(f"\0{name}\0{text}".encode())
    return f"{identity}#{digest.hexdigest()}"


class Sent(NamedTuple):
    """One record of a produce request. ``partition`` is ``None`` if the server chooses it."""

    fingerprint: str
    partition: int | None = None


# -- requests ----------------------------------------------------------------------------------------------------------
class Produce(msgspec.Struct, tag="produce", frozen=True):
    """A produce request. Its records are stored atomically."""

    topic: str
    records: tuple[Sent, ...]
    idempotency_key: str | None = None


class Read(msgspec.Struct, tag="read", frozen=True):
    """A request for a page of records. ``offset`` is ``None`` to resume from the group's committed offset."""

    topic: str
    partition: int
    offset: int | None = None
    group: str | None = None
    epoch: str | None = None
    """The requested epoch (rocket topics only)."""


class Commit(msgspec.Struct, tag="commit", frozen=True):
    """A request to commit ``offset``, the offset of the last record processed."""

    topic: str
    partition: int
    group: str
    offset: int


class DeleteBefore(msgspec.Struct, tag="delete-before", frozen=True):
    """A request to delete the records below ``before_offset``."""

    topic: str
    partition: int
    before_offset: int


# -- responses ---------------------------------------------------------------------------------------------------------
class RunReceipt(NamedTuple):
    """Consecutive records of one partition."""

    partition: int
    first_offset: int
    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here


class Receipt(msgspec.Struct, tag="receipt", frozen=True):
    """A produce response."""

    runs: tuple[RunReceipt, ...]
    batch_id: int
    duplicate: bool = False
    sealed: bool = True
    durable: bool = True
    synced: bool | None = True
    mode: str = "sealed"
    epoch: str = ""
    """The topic's epoch (rocket topics only)."""


class Page(msgspec.Struct, tag="page", frozen=True):
    """A read response: the fingerprints of consecutive records from offset ``start``."""

    start: int
    records: tuple[str, ...]
    next_offset: int
    high_watermark: int
    log_start_offset: int
    committed: int | None = None
    epoch: str = ""


class Committed(msgspec.Struct, tag="committed", frozen=True):
    """A commit response."""

    ignored: bool
    batch_id: int


class Trimmed(msgspec.Struct, tag="trimmed", frozen=True):
    """A delete-before response."""

    log_start_offset: int


Action = Produce | Read | Commit | DeleteBefore
Result = Receipt | Page | Committed | Trimmed


# -- events ---------------------------------------------------------------------------------------------------------
class Invocation(msgspec.Struct, tag="invoke", frozen=True):
    """The start of an operation."""

    id: int
    client: str
    at_ns: int
    action: Action


class Completion(msgspec.Struct, tag="complete", frozen=True):
    """The end of an operation, as its client saw it. ``status`` is 0 if there was no response."""

    id: int
    at_ns: int
    outcome: Outcome
    status: int = 0
    result: Result | None = None
    detail: str = ""


class ProcessEvent(msgspec.Struct, tag="process", frozen=True):
    """A server lifecycle event, such as ``serving`` or ``killed``."""

    at_ns: int
    what: str


class FinalPartition(msgspec.Struct, tag="final", frozen=True):
    """A partition's contents after the faults ended. The record at ``log_start_offset + n`` is ``records[n]``."""

    topic: str
    partition: int
    log_start_offset: int
    high_watermark: int
    records: tuple[str, ...]
    committed: dict[str, int] = {}


Event = Invocation | Completion | ProcessEvent | FinalPartition

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Event).decode


class Recorder:
    """Writes a history as JSON lines and keeps it in memory for the checker. Not thread-safe."""

    def __init__(self, path: Path, clock_ns: Callable[[], int] = time.perf_counter_ns) -> None:
        self.events: list[Event] = []
        self._file: IO[bytes] = path.open("wb")
        self._clock_ns = clock_ns
        self._next_id = 0

    def invoke(self, client: str, action: Action) -> int:
        """Record the start of an operation and return its ID. Call this before sending the request."""
        self._next_id += 1
        self._write(Invocation(self._next_id, client, self._clock_ns(), action))
        return self._next_id

    def complete(self, op: int, outcome: Outcome, *, status: int = 0, result: Result | None = None, detail: str = "") -> None:
        """Record the end of an operation, once the whole response has arrived or the client has given up."""
        self._write(Completion(op, self._clock_ns(), outcome, status, result, detail))

    def process(self, what: str) -> None:
        """Record a server lifecycle event."""
        self._write(ProcessEvent(self._clock_ns(), what))

    def final(self, partition: FinalPartition) -> None:
        """Record the final contents of a partition."""
        self._write(partition)

    def close(self) -> None:
        self._file.close()

    def _write(self, event: Event) -> None:
        self.events.append(event)
        self._file.write(_encode(event) + b"\n")


def load(path: Path) -> Sequence[Event]:
    """Load a recorded history. Raise ``msgspec.ValidationError`` if a line is not an event."""
    with path.open("rb") as file:
        return [_decode(line) for line in file]
