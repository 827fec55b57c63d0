"""Carries the branches of a value's unions from the decoder to the encoder, so that a copy of a record has the same ones.

A decoded value does not show its branches: the records ``Deposit`` and ``Withdrawal`` may have the same fields, and 5 may be an
``int`` or a ``long``. They travel beside it, as a JSON tree with the value's shape that leads only to its unions::

    {"change": "Withdrawal", "items": {"0": ["Parcel", {"weight": "double"}]}}

An array's items are keyed by their index. A union is the name of its branch, or a pair of that name and the tree within. A union
whose only choice is between null and one type is left out.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ayder.schemas.errors import Undecodable


class Branch(msgspec.Struct):
    """A union's value, with the name of its branch."""

    name: str
    value: Any


class RecordWithBranches(dict[str, Any]):
    """A decoded record that has unions."""

    branches: Any


def split_branches(value: Any) -> tuple[Any, Any]:
    """Return a value without its ``Branch`` objects, and their tree, which is ``None`` if it has none."""
    if type(value) is Branch:
        bare, within = split_branches(value.value)
        return bare, value.name if within is None else [value.name, within]
    if not isinstance(value, dict | list):
        return value, None
    bare = value.copy()  # a default is shared by all records
    tree = {}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(item, Branch | dict | list):
            bare[key], within = split_branches(item)
            if within is not None:
                tree[str(key)] = within
    return bare, tree or None


def join_branches(value: Any, tree: Any) -> Any:
    """Reverse ``split_branches``. Raises ``Undecodable`` if ``tree`` does not have the shape of the value."""
    match tree, value:
        case None, _:
            return value
        case str(name), _:
            return Branch(name, value)
        case [str(name), dict(within)], _:
            return Branch(name, join_branches(value, within))
        case dict(), dict():
            return {key: join_branches(item, tree.get(key)) for key, item in value.items()}
        case dict(), list():
            return [join_branches(item, tree.get(str(index))) for index, item in enumerate(value)]
    raise Undecodable("branches does not have the shape of the value", "$")
