"""Steps of continuous queries: what one step changes, and the interface of the machines that compute steps.

Owns: the parts of a step, how large it may be, keys of rows. Must not know: the log, topics, where keys are stored.

A machine is fed with records until its step is full or the caller ends it; ``take`` then gives everything that changed since the
last step, which the caller puts into the log as one atomic command group. Another machine that loads the state and the facts of
the steps so far continues as if it had been this one. Invariant: what a machine holds between steps is exactly what was given as
state.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

import attrs

from ayder.schemas.decoding import Codec
from ayder.streams.machine import Batch
from ayder.streams.rules import FIRST, Rules

__all__ = [
    "MAX_RECORD_KEY_BYTES", "MAX_STEP_BYTES", "MAX_STEP_CHANGES", "ContinuousMachine", "Counters", "Effects", "OutRow",
    "StepRows", "StepTooLarge", "key_of", "table_key_of", "within",
]  # fmt: skip

MAX_STEP_CHANGES: Final = 250
"""Rows, and changes of state, in one step: neither computing nor applying them may hold the event loop for long."""
MAX_STEP_BYTES: Final = 1 << 20
"""Of rows, about; a step ends behind the record that exceeds it."""
MAX_RECORD_KEY_BYTES: Final = 1000
"""Of rows in the output topic."""
_MAX_KEY_BYTES: Final = 380
_WHOLE_TABLE: Final = b"all"
"""The key of the only row of a query without keys."""
_EMPTY_TEXT: Final = b'""'
"""The key of a row whose key field holds an empty text."""
_DIGEST_BYTES: Final = 16


class StepTooLarge(Exception):
    """One record changes more than a step may hold, or the state needs more memory than a machine may use."""


class OutRow(NamedTuple):
    """A row for the output topic."""

    key: bytes
    value: bytes
    source_partition: int = 0
    """Chooses the partition of a row without a key."""
    table_key: bytes | None = None
    """Its place in the table; ``None``: it is in the topic only."""


@attrs.define(slots=True)
class Effects:
    """What one step changes."""

    rows: list[OutRow] = attrs.field(factory=list)
    table: dict[bytes, bytes | None] = attrs.field(factory=dict)
    """Key → its new row; ``None`` deletes it."""
    state: dict[int, bytes | None] = attrs.field(factory=dict)
    """Number → the new state under it; ``None`` deletes it."""

    @property
    def size(self) -> int:
        """Number of changes."""
        return len(self.rows) + len(self.table) + len(self.state)


@attrs.define(slots=True)
class Counters:
    """Totals since the query was created."""

    records_in: int = 0
    rows_out: int = 0
    undecodable: int = 0
    late: int = 0
    without_time: int = 0
    without_key: int = 0


class StepRows:
    """The rows of the step that is being computed, for the output topic, the table, or both."""

    def __init__(self, *, to_topic: bool, to_table: bool) -> None:
        self._to_topic = to_topic
        self._to_table = to_table
        self._rows: list[OutRow] = []
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._rows)

    def add(self, row: OutRow) -> None:
        """Append a row."""
        self._rows.append(row)
        self._size_bytes += len(row.key) + len(row.value)

    def is_full(self, max_rows: int) -> bool:
        """Whether a step should hold no more rows."""
        return len(self._rows) >= max_rows or self._size_bytes >= MAX_STEP_BYTES

    def take(self) -> Effects:
        """The rows since the last call. In the table the last row of each key stays."""
        rows, self._rows, self._size_bytes = self._rows, [], 0
        table: dict[bytes, bytes | None] = {}
        if self._to_table:
            table = {row.table_key: row.value for row in rows if row.table_key is not None}
        return Effects(rows if self._to_topic else [], table)


class ContinuousMachine(Protocol):
    """Computes steps. Synchronous and without a clock: the caller tells it the time of day."""

    stopped_by: str | None
    counters: Counters
    codecs: Sequence[Codec]
    """By source."""
    max_changes: int
    """Maximum number of rows, and of state changes, in a step. The runner lowers it while steps exceed the log entry size."""
    takes_keys: bool
    """Whether it wants the keys of the records."""
    in_early_1970: int
    """Event times since this machine was made that may be seconds, read as milliseconds."""

    def feed(self, batch: Batch) -> int:
        """Take records; returns how many. Fewer than all: the step is full. Raises ``StepTooLarge``."""
        ...

    def heard(self, source: int, now_ms: int) -> None:
        """Note that a source had records at this time of day."""
        ...

    def pass_time(self, now_ms: int, at_end: Sequence[bool]) -> None:
        """Set the time of day. ``at_end``: which sources have been read to their end."""
        ...

    @property
    def has_effects(self) -> bool:
        """Whether ``take`` would give any change."""
        ...

    @property
    def waits_for_time(self) -> bool:
        """Whether the time of day alone may cause changes."""
        ...

    @property
    def watermark_ms(self) -> int | None:
        """How far event time has come."""
        ...

    def take(self) -> Effects:
        """What changed since the last call. Raises ``StepTooLarge``."""
        ...

    def facts(self) -> Any:
        """The small rest of its state as of the last ``take``: counters and watermark, in types that ``state_codec`` encodes."""
        ...

    def load(self, number: int, state: bytes) -> None:
        """Load state that a step gave under this number; before ``resume``."""
        ...

    def resume(self, facts: Any) -> None:
        """Continue from the facts of the last step."""
        ...


def key_of(parts: Sequence[str]) -> str:
    """Joins the parts of a key with bars; different parts give different keys, as a bar within one of several is escaped."""
    if len(parts) == 1:
        return parts[0]
    return "|".join([part.replace("\\", "\\\\").replace("|", "\\|") for part in parts])


def table_key_of(key: bytes, rules: Rules) -> bytes:
    """The place in the table of a row that has this key. By the first rules an empty text is that of a row without any."""
    return within(key if key or rules == FIRST else _EMPTY_TEXT)


def within(key: bytes, limit: int = _MAX_KEY_BYTES) -> bytes:
    """A key that is not empty and has at most ``limit`` bytes: of a longer one the beginning, ``~`` and a digest of the whole."""
    if len(key) <= limit:
        return key or _WHOLE_TABLE
    digest = hashlib.blake2b(key, digest_size=_DIGEST_BYTES).hexdigest().encode()
    return key[: limit - len(digest) - 1] + b"~" + digest
