"""Declarations: which fields of a query's rows hold people's keys, and whether the keys of unowned rows are people's.

A query that groups needs one if it keeps the values of any field. A group's record names all the values that it shows as its
owners, so a declaration also applies to the earlier ones. Other queries need one only for their unowned rows (``unowned.py``),
which can be found by nothing but their keys.

The functions return the links to store, and raise ``KvDamaged``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Cause, Declaration, Link, Unowned, stored_version
from ayder.schemas.errors import SpecRefused, Violation
from ayder.streams.continuous.erasing.routes import Place, QueryRoute, Routes, makes_copies
from ayder.streams.continuous.erasing.values import stored_fields
from ayder.streams.continuous.spec import StreamQuery, cuts_off_key_fields, key_paths
from ayder.streams.fields.field_names import field_names

KEY: Final = "_key"
"""Stands for the key of an output's records."""


def must_declare(route: QueryRoute) -> bool:
    return not makes_copies(route) and bool(stored_fields(route.spec))


def person_of(state: StateMachine, route: QueryRoute) -> tuple[str, ...] | None:
    declaration = stored_version(state.kv, Declaration(route.writer))
    return None if declaration is None else declaration.person


def undeclared_outputs(state: StateMachine, route: QueryRoute) -> list[Place]:
    """Return the outputs of a query that would stop an erasure."""
    if must_declare(route) and person_of(state, route) is None:
        return route.outputs
    return [link.place for link in _unowned_of(state, route) if link.prefixes is None]


def declared_for_query(state: StateMachine, route: QueryRoute, person: Sequence[str]) -> list[Link]:
    """Raises ``SpecRefused`` if an erasure could not find the rows by one of these fields."""
    fields = tuple(dict.fromkeys(person))
    unowned = list(_unowned_of(state, route))
    if fields and makes_copies(route) and not unowned and fields != person_of(state, route):
        raise _refused("is not needed: the rows of a query that does not group belong to the keys of their records")
    _require_kept(fields, stored_fields(route.spec))
    return [
        *(replace(link, prefixes=_prefixes(route, link.place, fields)) for link in unowned),
        Declaration(route.writer, fields),
    ]


def declared_for_output(state: StateMachine, routes: Routes, places: Collection[Place], person: Sequence[str]) -> list[Link]:
    """Declare the writers of an output: the undeclared ones, or else all. Raises ``SpecRefused``."""
    inflows = [inflow.route for place in places for inflow in routes.into(place)]
    by_writer = {route.writer: route for route in inflows if isinstance(route, QueryRoute)}
    queries = [route for route in by_writer.values() if must_declare(route) or any(_unowned_of(state, route))]
    others = [link for link in routes.unowned if link.place in places and link.writer not in by_writer]
    if person and not queries and not others:
        raise _refused("is not needed: the output has no rows whose owners are unknown")
    undeclared_queries = [route for route in queries if undeclared_outputs(state, route)]
    undeclared_others = [link for link in others if link.prefixes is None]
    if undeclared_queries or undeclared_others:
        queries = undeclared_queries
        others = undeclared_others

    _require_kept(person, [field for route in queries for field in stored_fields(route.spec)] + [KEY] * bool(others))
    links: list[Link] = [replace(link, prefixes=("",) if KEY in person else ()) for link in others]
    for route in queries:
        links += declared_for_query(state, route, [field for field in person if field in stored_fields(route.spec)])
    return links


def _unowned_of(state: StateMachine, route: QueryRoute) -> Iterator[Unowned]:
    cause = Cause.KEYS if makes_copies(route) else Cause.GROUPS
    return filter(None, (stored_version(state.kv, Unowned(place, cause, route.writer)) for place in route.outputs))


def _prefixes(route: QueryRoute, place: Place, person: Sequence[str]) -> tuple[str, ...] | None:
    """Return ``Unowned.prefixes`` for a query's rows. It is ``None`` if their keys do not suffice to find the person's."""
    spec = route.spec
    if not person:
        return ()
    if isinstance(place, str):  # a table is examined row by row, but a key that is cut off needs its fields in the row
        selected = spec.transform.left_fields if isinstance(spec, StreamQuery) and cuts_off_key_fields(spec) else None
        return None if selected and not set(selected).issuperset(key_paths(spec)) else ("",)
    if isinstance(spec, StreamQuery) and spec.is_grouped:
        return (f"{field_names(person)[0]}=",) if len(person) == 1 and spec.aggregate.group_by == list(person) else None
    return ("",) if len(stored_fields(spec)) == 1 else None


def _require_kept(person: Sequence[str], kept: Sequence[str]) -> None:
    if unknown := [field for field in person if field not in kept]:
        choices = ", ".join(map(repr, dict.fromkeys(kept))) or "none"
        raise _refused(f"the rows do not keep the values of {unknown[0]!r}; the fields that can be declared are: {choices}")


def _refused(message: str) -> SpecRefused:
    return SpecRefused([Violation("person", message)])
