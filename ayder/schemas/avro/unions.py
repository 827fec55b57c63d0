"""Selects the branch of a reader's union that reads a writer's type, for schema resolution and compatibility checks.

A branch of the same type is preferred to a promotion. Among named types, a full name is preferred to an alias, and both are
preferred to an unqualified match. See the Avro specification 1.12, "Aliases" and "Schema Resolution".
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from ayder.schemas.avro.names import PROMOTIONS, Definitions, is_named, kind_of, resolved, unqualified


class ReaderUnions:
    """An index of the unions and named types in a reader's schema. Names are indexed once, as many unions can share a type."""

    def __init__(self, readers: Definitions) -> None:
        self._readers = readers
        self._indexes: dict[int, dict[str | int, tuple[int, Any]]] = {}
        """Results of ``_index``, keyed by ``id(union)``."""
        self._by_name: defaultdict[tuple[str, ...], dict[int, int]] = defaultdict(dict)
        """The reader's types that match each kind and name, as ``{id(type): rank}``. Rank 0 matches by name, and 1 by alias."""
        for one in readers.values():
            for rank, names in enumerate(([one["name"]], one["aliases"])):
                for name in names:
                    self._by_name[kind_of(one), "in full", name].setdefault(id(one), rank)
                    self._by_name[kind_of(one), unqualified(name)].setdefault(id(one), rank)

    def reads_name(self, reader: Any, writer: Any) -> bool:
        """Return whether the reader's named type matches the writer's in kind and in name or alias, ignoring namespaces."""
        return id(reader) in self._by_name.get((kind_of(writer), unqualified(writer["name"])), ())

    def branch_for(self, union: list[Any], writer: Any) -> Any:
        """Return the branch that reads ``writer``, or ``None``. ``writer`` must be resolved and must not be a union."""
        index = self._indexes.get(id(union))
        if index is None:
            index = self._indexes[id(union)] = self._index(union)
        kind = kind_of(writer)
        if not is_named(writer):
            found = [index[kind]] if kind in index else [index[one] for one in PROMOTIONS.get(kind, ()) if one in index]
            return min(found)[1] if found else None
        for key in ((kind, "in full", writer["name"]), (kind, unqualified(writer["name"]))):
            ranks = self._by_name.get(key, {})
            if ranked := [(ranks[one], index[one]) for one in ranks.keys() & index.keys()]:
                return min(ranked)[1][1]
        return None

    def _index(self, union: list[Any]) -> dict[str | int, tuple[int, Any]]:
        """Return each branch's position and type, keyed by ``id`` for named types and by kind for others."""
        index: dict[str | int, tuple[int, Any]] = {}
        for position, branch in enumerate(union):
            one = resolved(branch, self._readers)
            index.setdefault(id(one) if is_named(one) else kind_of(one), (position, one))
        return index
