"""Selects the branch of a reader's union that reads a writer's type, for schema resolution and compatibility checks.

The *writer* is the schema with which a value was encoded, and the *reader* is the one into which it is decoded. A type's *kind*
is a word such as ``int``, ``array`` or ``record``. A *promotion* is a change of kind that Avro allows, as from int to double.

A branch of the same kind is preferred to a promotion: ``["double", "int"]`` reads an ``int`` with its second branch, and a
``long`` with its first. For a *named type* (a record, enum or fixed type) called ``shop.Order``, the order of preference is:

1. a branch with the name ``shop.Order``, and then one with that alias;
2. a branch with the name ``Order`` in any namespace, and then one with such an alias.

Among equal matches, the first branch wins. Unions can be large, so the branches are indexed instead of searched. Types are dicts
and lists, which are not hashable, so the indexes refer to them by ``id``.

See the Avro specification 1.12, "Aliases" and "Schema Resolution".
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final, NamedTuple

from ayder.schemas.avro.names import PROMOTIONS, Definitions, is_named, kind_of, resolved, unqualified

_BY_NAME: Final = 0
_BY_ALIAS: Final = 1
_Ranks = dict[int, int]
"""The reader's types that match a name, as ``{id(type): _BY_NAME or _BY_ALIAS}``. The lower rank is preferred."""


class _Branch(NamedTuple):
    """A branch of a union. Branches compare by their position."""

    position: int
    schema: Any


class _UnionIndex(NamedTuple):
    """The branches of one union."""

    named: dict[int, _Branch]
    """The named types, by ``id``."""
    unnamed: dict[str, _Branch]
    """The other types, by kind."""


class ReaderUnions:
    """Finds the types in a reader's Avro schema that can read a writer's type. ``readers`` are that schema's named types."""

    def __init__(self, readers: Definitions) -> None:
        self._readers = readers
        self._indexes: dict[int, _UnionIndex] = {}
        """Results of ``_index``, keyed by ``id(union)``."""
        # Both are keyed by kind and name, such as ("record", "Order"), because a record never matches an enum.
        self._by_full_name: defaultdict[tuple[str, str], _Ranks] = defaultdict(dict)
        self._by_short_name: defaultdict[tuple[str, str], _Ranks] = defaultdict(dict)
        for definition in readers.values():
            self._add_name(definition, definition["name"], _BY_NAME)
            for alias in definition["aliases"]:
                self._add_name(definition, alias, _BY_ALIAS)

    def _add_name(self, definition: Any, name: str, rank: int) -> None:
        kind = kind_of(definition)
        self._by_full_name[kind, name].setdefault(id(definition), rank)
        self._by_short_name[kind, unqualified(name)].setdefault(id(definition), rank)

    def reads_name(self, reader: Any, writer: Any) -> bool:
        """Return whether the reader's named type matches the writer's in kind and in name or alias, ignoring namespaces."""
        return id(reader) in self._by_short_name.get((kind_of(writer), unqualified(writer["name"])), ())

    def branch_for(self, union: list[Any], writer: Any) -> Any:
        """Return the branch that reads ``writer``, or ``None``. ``writer`` must be neither a reference nor a union."""
        index = self._indexes.get(id(union))
        if index is None:
            index = self._indexes[id(union)] = self._index(union)
        kind = kind_of(writer)
        if not is_named(writer):
            if kind in index.unnamed:
                return index.unnamed[kind].schema
            promotions = [index.unnamed[promoted] for promoted in PROMOTIONS.get(kind, ()) if promoted in index.unnamed]
            return min(promotions).schema if promotions else None

        # Find the matching types in the reader's whole schema, and choose among those that are branches of this union.
        with_full_name = self._by_full_name.get((kind, writer["name"]), {})
        with_short_name = self._by_short_name.get((kind, unqualified(writer["name"])), {})
        for ranks in (with_full_name, with_short_name):
            in_this_union = ranks.keys() & index.named.keys()
            if in_this_union:
                _, best = min((ranks[type_id], index.named[type_id]) for type_id in in_this_union)
                return best.schema
        return None

    def _index(self, union: list[Any]) -> _UnionIndex:
        index = _UnionIndex(named={}, unnamed={})
        for position, branch in enumerate(union):
            schema = resolved(branch, self._readers)
            if is_named(schema):
                index.named.setdefault(id(schema), _Branch(position, schema))
            else:
                index.unnamed.setdefault(kind_of(schema), _Branch(position, schema))
        return index
