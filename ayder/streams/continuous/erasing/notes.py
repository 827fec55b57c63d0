"""Reads the *note* in which an erasure of feature level 9 says what its command has no place for.

A note is an internal KV key. Its name is the command's first digest, which matches no record key.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from ayder.broker.state.machine import StateMachine
from ayder.kv.commands import ERASURE_NOTES, namespace_prefix
from ayder.model.erasure import Erasure
from ayder.streams.continuous.state_store import state_pages

_PREFIX: Final = namespace_prefix(ERASURE_NOTES)


class _Unchecked(msgspec.Struct, frozen=True):
    output: int | str


class Note(msgspec.Struct, frozen=True):
    other_fields: dict[int, list[str]] = {}
    """By a query's incarnation, the fields in which the keys are not erased."""
    unchecked: list[_Unchecked] = []
    """The outputs that may still have copies of the person's records."""


def note_of(state: StateMachine, erasure: Erasure) -> Note:
    """Return an erasure's note, or an empty one. Raises ``KvDamaged``."""
    entry = state.kv.get(_PREFIX + erasure.digests[0]) if erasure.digests else None
    return Note() if entry is None else msgspec.json.decode(entry.value, type=Note)


def left_out(state: StateMachine, erasure: Erasure) -> list[int | str]:
    """Return the places that keep an erasure of any level from being done. Raises ``KvDamaged``."""
    return list(erasure.owned.left_out) if erasure.owned else [item.output for item in note_of(state, erasure).unchecked]


def unclaimed_notes(state: StateMachine) -> Iterator[bytes]:
    """Yield the KV keys of the notes that belong to no known erasure. Raises ``KvDamaged``."""
    claimed = {_PREFIX + erasure.digests[0] for erasure in state.erasures.known if erasure.digests}
    for entries in state_pages(state.kv, _PREFIX):
        yield from (entry.key for entry in entries if entry.key not in claimed)
