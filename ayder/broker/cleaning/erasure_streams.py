"""Determines which continuous queries may still hold erased data in their state.

A query keeps its working state, such as aggregates, in the KV store. After an erasure in a topic that it has read, it removes
the erased keys from that state (``streams/continuous/erasing``), and stores the erasure's log index as a *marker*.

If a query cannot tell whether some rows of its table hold an erased key, it stores an ``UncheckedRows`` report before the marker.
The report outlives the query, and the erasure is never reported as done.

The leader cleans the tables of deleted queries, and stores one marker for all of them.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.kv.commands import ERASED_TABLES, STREAM_STATE, UNCHECKED_ROWS, namespace_prefix
from ayder.model.entries import LogIndex
from ayder.model.erasure import Erasure

STATE_KEY_BYTES: Final = 8
"""Size of the big-endian number that follows ``state_prefix`` in each key."""
_MARK: Final = b"\xff" * STATE_KEY_BYTES
DELETED_TABLES_MARK: Final = namespace_prefix(ERASED_TABLES) + b"until"


class UncheckedRows(msgspec.Struct, frozen=True):
    """The number of rows in a query's table that may hold an erased key, but could not be checked. It is stored as JSON."""

    stream: str
    namespace: str
    rows: int


def report_prefix(erasure_index: LogIndex) -> bytes:
    """Return the KV key prefix of an erasure's ``UncheckedRows`` reports. The query's name completes the key."""
    return namespace_prefix(UNCHECKED_ROWS) + erasure_index.to_bytes(8, "big")


def unchecked_rows(state: StateMachine, erasure_index: LogIndex) -> list[UncheckedRows]:
    """Return the reports that queries have stored for an erasure so far. Raises ``KvDamaged``."""
    reports = []
    after: bytes | None = b""
    while after is not None:
        page = state.kv.page(report_prefix(erasure_index), after, 100, 1 << 20)
        reports += [msgspec.json.decode(entry.value, type=UncheckedRows) for entry in page.entries]
        after = page.next_after
    return reports


def state_prefix(incarnation: int) -> bytes:
    """Return the KV key prefix for a continuous query's state. ``incarnation`` is the id of that instance of the query."""
    return namespace_prefix(STREAM_STATE) + incarnation.to_bytes(8, "big")


def mark_key(incarnation: int) -> bytes:
    """Return the KV key under which a query stores the index of the last erasure that it processed.

    The key sorts after all of the query's operator state.
    """
    return state_prefix(incarnation) + _MARK


def may_have_read(stream: Stream, topic_ids: Collection[int]) -> bool:
    """Return whether a query may have read any of these topics. Its topics are not recorded until its first commit."""
    read = stream.topic_ids
    return not read or not read.isdisjoint(topic_ids)


def have_read(state: StateMachine, topic_ids: Collection[int]) -> bool:
    """Return whether the state of any continuous query may derive from these topics."""
    streams = state.streams.by_name.values()
    return any(may_have_read(stream, topic_ids) for stream in streams) or _has_orphans(state)


def pending_erasures(state: StateMachine, stream: Stream, done_index: LogIndex) -> list[Erasure]:
    """Return the erasures that a query has yet to apply to its state. Those up to ``done_index`` are known to be complete.

    Only erasures in the query's topics count. Before its first commit those topics are not recorded yet, so all erasures count.
    Raises ``KvDamaged``.
    """
    known = state.erasures.known
    after = max(stream.created_index, done_index)
    if not known or known[-1].index <= after:
        return []
    mark = state.kv.get(mark_key(stream.incarnation))
    after = max(after, 0 if mark is None else int.from_bytes(mark.value, "big"))
    read = stream.topic_ids
    return [erasure for erasure in known if erasure.index > after and (not read or not read.isdisjoint(erasure.topic_ids))]


def pending_for_deleted_tables(state: StateMachine, done_index: LogIndex) -> list[Erasure]:
    """Return the erasures that have yet to be applied to the tables of deleted queries. Raises ``KvDamaged``."""
    known = state.erasures.known
    if not known or known[-1].index <= done_index:
        return []
    mark = state.kv.get(DELETED_TABLES_MARK)
    after = max(done_index, 0 if mark is None else int.from_bytes(mark.value, "big"))
    return [erasure for erasure in known if erasure.index > after and erasure.deleted and erasure.scopes]


def are_clean(state: StateMachine, done_index: LogIndex) -> bool:
    """Return whether all queries have applied all erasures and no deleted query's state remains. Raises ``KvDamaged``."""
    has_pending = any(pending_erasures(state, stream, done_index) for stream in state.streams.by_name.values())
    return not has_pending and not pending_for_deleted_tables(state, done_index) and not _has_orphans(state)


def _has_orphans(state: StateMachine) -> bool:
    """Return whether any state of deleted queries remains. The leader removes it shortly."""
    existing = {stream.incarnation for stream in state.streams.by_name.values()}
    space = namespace_prefix(STREAM_STATE)
    after = b""
    while page := state.kv.page(space, after, 1, 1).entries:
        incarnation = int.from_bytes(page[0].key[len(space) : -STATE_KEY_BYTES], "big")
        if incarnation not in existing:
            return True
        after = mark_key(incarnation)
    return False
