"""Selects the branch of a reader's union that reads a writer's type, for schema resolution and compatibility checks.

A branch of the same type is preferred to a promotion. Among named types, a full name is preferred to an alias, and both are
preferred to an unqualified match. See the Avro specification 1.12, "Aliases" and "Schema Resolution".
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, NamedTuple

from ayder.schemas.avro.names import PROMOTIONS, Definitions, is_named, kind_of, resolved, unqualified


class _Branch(NamedTuple):
    position: int
    schema: Any


class ReaderUnions:
    """Finds the types in a reader's Avro schema that can read a writer's type. ``readers`` are that schema's named types."""

    def __init__(self, readers: Definitions) -> None:
        self._readers = readers
        self._indexes: dict[int, dict[str | int, _Branch]] = {}
        """Results of ``_index``, keyed by ``id(union)``."""
        self._by_name: defaultdict[tuple[str, ...], dict[int, int]] = defaultdict(dict)
        """Maps (kind, "in full", full name) and (kind, unqualified name) to the reader's types that match.

        Each value is ``{id(type): rank}``, where rank 0 is a match by name and 1 a match by alias.
        """
        for definition in readers.values():
            for rank, names in enumerate(([definition["name"]], definition["aliases"])):
                for name in names:
                    self._by_name[kind_of(definition), "in full", name].setdefault(id(definition), rank)
                    self._by_name[kind_of(definition), unqualified(name)].setdefault(id(definition), rank)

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
            readable_as = [kind] if kind in index else PROMOTIONS.get(kind, ())
            branches = [index[name] for name in readable_as if name in index]
            return min(branches).schema if branches else None
        for key in ((kind, "in full", writer["name"]), (kind, unqualified(writer["name"]))):
            ranks = self._by_name.get(key, {})
            if ranked := [(ranks[type_id], index[type_id]) for type_id in ranks.keys() & index.keys()]:
                _, branch = min(ranked)
                return branch.schema
        return None

    def _index(self, union: list[Any]) -> dict[str | int, _Branch]:
        """Return a union's branches, keyed by ``id`` for named types and by kind for others."""
        index: dict[str | int, _Branch] = {}
        for position, branch in enumerate(union):
            schema = resolved(branch, self._readers)
            index.setdefault(id(schema) if is_named(schema) else kind_of(schema), _Branch(position, schema))
        return index
