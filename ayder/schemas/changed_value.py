"""Describes a sample value that reads differently with another schema version.

Registering a version tries it on sample values of the earlier ones (``versions/value_changes.py``). Each ``Change`` becomes a
warning. An example is ``Change("$.price", "19.99 is read as 19.989999771118164")``.
"""

from __future__ import annotations

import reprlib
from typing import Final, NamedTuple

_MAX_REASON_CHARACTERS: Final = 200


class Change(NamedTuple):
    path: str
    description: str
    misread_field: str | None = None
    """The writer's name for the field, if the change is a misreading of Protobuf (``versions/protobuf_changes.py``)."""


def changed(path: str, before: object, after: object) -> Change:
    return Change(path, f"{_shown(before)} is read as {_shown(after)}")


def unreadable(path: str, error: Exception) -> Change:
    reason = str(error).partition("\n")[0]
    return Change(path, f"decoding fails: {reason[:_MAX_REASON_CHARACTERS]}")


def is_same(before: object, after: object) -> bool:
    """Return whether two values are equal. The number 1 equals 1.0, but not true."""
    if isinstance(before, list) and isinstance(after, list):
        return len(before) == len(after) and all(map(is_same, before, after))
    return before == after and isinstance(before, bool) == isinstance(after, bool)


def _shown(value: object) -> str:
    return "null" if value is None else reprlib.repr(value)
