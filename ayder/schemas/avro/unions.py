"""Finds the branch of a reader's union that reads a written type, for schema resolution and for the check of compatibility.

Owns: this choice. Must not know: values. A branch of the same type goes before one that promotes the written type. Among named
types a full name goes before an alias, and both before names without their namespace.
Source: Avro specification 1.12, "Aliases", "Schema Resolution".
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from ayder.schemas.avro.names import PROMOTIONS, Definitions, is_named, kind_of, resolved, unqualified

__all__ = ["ReaderUnions"]


class ReaderUnions:
    """The unions and named types of one reader's schema. Names are indexed once: many unions may contain the same type."""

    def __init__(self, readers: Definitions) -> None:
        self._readers = readers
        self._indexes: dict[int, dict[str | int, tuple[int, Any]]] = {}
        """By the identity of a union, see ``_index``."""
        self._by_name: defaultdict[tuple[str, ...], dict[int, int]] = defaultdict(dict)
        """The identities of the types that read a kind and name, each with its rank: 0 by its own name, 1 by an alias."""
        for one in readers.values():
            for rank, names in enumerate(([one["name"]], one["aliases"])):
                for name in names:
                    self._by_name[kind_of(one), "in full", name].setdefault(id(one), rank)
                    self._by_name[kind_of(one), unqualified(name)].setdefault(id(one), rank)

    def reads_name(self, reader: Any, writer: Any) -> bool:
        """Whether the name or an alias of a named type is that of a written type of the same kind, ignoring namespaces."""
        return id(reader) in self._by_name.get((kind_of(writer), unqualified(writer["name"])), ())

    def branch_for(self, union: list[Any], writer: Any) -> Any:
        """The branch that reads ``writer``, which ``resolved`` returned and is no union; ``None`` if none does."""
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
        """The position and type of each branch: a named type by its identity, any other by its kind."""
        index: dict[str | int, tuple[int, Any]] = {}
        for position, branch in enumerate(union):
            one = resolved(branch, self._readers)
            index.setdefault(id(one) if is_named(one) else kind_of(one), (position, one))
        return index
