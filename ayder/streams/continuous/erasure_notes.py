"""What the leader has found out while it prepared an erasure, and the erasure's command has no place for.

The *note* is an internal KV key, which is stored just before the command. Its name is a random *token*, which the command lists
as its first digest, where it matches no key. An erasure that has nothing to add, or comes from an earlier release, has no note.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from ayder.broker.state.machine import StateMachine
from ayder.kv.commands import ERASURE_NOTES, namespace_prefix
from ayder.model.erasure import Erasure
from ayder.streams.continuous.state_store import state_pages

_PREFIX: Final = namespace_prefix(ERASURE_NOTES)


class Reason(StrEnum):
    """Why an erasure could not tell which rows of an output are the person's."""

    RECORDS_GONE = "records-gone"
    TOO_MANY = "too-many"
    INDISTINCT = "indistinct"
    JOINED = "joined"
    UNKNOWN = "unknown"


class Unchecked(msgspec.Struct, frozen=True):
    """An output that may still have copies of the person's records."""

    output: int | str
    """The id of a topic, or the namespace of a table."""
    reason: Reason


class Note(msgspec.Struct, frozen=True):
    other_fields: dict[int, list[str]] = {}
    """By a query's incarnation, the fields that do not hold the record key. Their values may equal an erased key by chance."""
    unchecked: list[Unchecked] = []
    revision: int = 0
    """The KV store's revision at the time. A row with a later version was made without the erased records."""


def key_of_note(token: bytes) -> bytes:
    return _PREFIX + token


def note_of(state: StateMachine, erasure: Erasure) -> Note:
    """Return an erasure's note, or an empty one. Raises ``KvDamaged``."""
    entry = state.kv.get(key_of_note(erasure.digests[0])) if erasure.digests else None
    return Note() if entry is None else msgspec.json.decode(entry.value, type=Note)


def unclaimed_notes(state: StateMachine) -> Iterator[bytes]:
    """Yield the KV keys of the notes that belong to no known erasure. Raises ``KvDamaged``."""
    claimed = {key_of_note(erasure.digests[0]) for erasure in state.erasures.known if erasure.digests}
    for entries in state_pages(state.kv, _PREFIX):
        yield from (entry.key for entry in entries if entry.key not in claimed)
