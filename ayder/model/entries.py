"""The values that Raft, the log store and the driver exchange: log entries, terms and the persistent vote.

See figure 2 of the extended Raft paper, and section 3 of the Raft thesis.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

import attrs

NodeId = str
Term = int
LogIndex = int
"""Position of an entry in the log: 1, 2, 3, …; 0 is before the first entry."""


class EntryKind(enum.IntEnum):
    """The kind of an entry's payload. The numeric values are stored on disk."""

    BLOCK = 1
    """A block of commands for the state machine (``commands.py``)."""
    NOOP = 2
    """A new leader's first entry, empty; committing it commits everything before it (thesis 6.4)."""
    MEMBERSHIP = 3
    """A cluster membership configuration (thesis 4)."""


@attrs.frozen(slots=True)
class LogEntry:
    """One entry of the Raft log. The leader sets ``log_time_ms``; it never decreases along the log."""

    index: LogIndex
    term: Term
    kind: EntryKind
    log_time_ms: int
    payload: bytes


class TermEnd(NamedTuple):
    """A term, and the index of its last applied entry."""

    term: Term
    last_index: LogIndex


@attrs.frozen(slots=True)
class HardState:
    """The current term and vote, which must be on disk before any message that depends on them is sent (thesis 3.8)."""

    term: Term = 0
    voted_for: NodeId | None = None


@attrs.frozen(slots=True)
class Placement:
    """The location of an appended entry's payload: byte ``position`` of segment ``segment_id``."""

    segment_id: int
    position: int
