"""Decides what an erasure's command names. This takes only the routes and declarations, and reads no records.

The erasure *reaches* the places that the request names, and whatever is made from them, except groups that are declared to be
nobody's. In all of them it erases by owner. In some topics it also erases *by key*: in those that the request names, and in those
that get records under their own keys from these, and from no others.

An output is *unknown* if it may have rows of the person that neither way finds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

import attrs

from ayder.broker.cleaning.erasure import Reach
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Cause, Rows, TopicLink, Unowned
from ayder.model.owners import field_scope
from ayder.streams.continuous.erasing.declarations import KEY, must_declare
from ayder.streams.continuous.erasing.routes import Place, QueryRoute, Route, Routes, keeps_keys, makes_copies, outputs_of
from ayder.streams.continuous.erasing.unowned import extent_of, is_current, remaining
from ayder.streams.continuous.erasing.values import stored_fields
from ayder.streams.continuous.steps import MAX_RECORD_KEY_BYTES, field_digest, truncate_key


class Target(NamedTuple):
    """The places that a request names."""

    topic_ids: Sequence[int]
    namespaces: Collection[str] = ()
    """Those of its KV keys, which a pipeline may have looked up."""


class Problem(Enum):
    UNDECLARED = auto()
    """The output needs a declaration."""
    LOOKUPS = auto()
    """A pipeline has written rows with other data, before it declared whose that is."""
    NOT_IN_KEY = auto()
    """It has unowned rows, and the declared fields are not their key."""
    MERGED = auto()
    """It has records under their own keys from an erased topic and from another."""
    COPIES = auto()
    """It is named, but has copies with other keys, and no topic in which they have their owners is named."""


class Unknown(NamedTuple):
    place: Place
    problem: Problem
    choices: tuple[str, ...] = ()
    """The fields that can be declared."""
    sources: tuple[Place, ...] = ()
    """The topics that the request would have to name too."""


@attrs.frozen
class Plan:
    topic_ids: list[int]
    """The topics to erase by key."""
    reach: Reach
    unknown: list[Unknown]
    is_by_key_only: bool
    """Whether a command of feature level 9 would do."""
    _prefixes: set[str]

    def forms_of(self, keys: Collection[bytes]) -> list[bytes]:
        """Return the keys, and the other forms that they have in the keys of unowned rows."""
        forms = set(keys)
        for prefix in self._prefixes:
            for key in keys:
                forms.add(truncate_key(prefix.encode() + key, MAX_RECORD_KEY_BYTES))
                forms.update((truncate_key(key), field_digest(key)))
        return sorted(forms)


def plan_erasure(state: StateMachine, routes: Routes, target: Target) -> Plan:
    """Raises ``KvDamaged``."""
    reached = routes.downstream([*target.topic_ids, *target.namespaces], lambda route: _passes_person_on(routes, route))
    followed = [route for place in reached for route in routes.of(place)]
    unowned = _unowned_among(state, routes, set(reached), followed)

    # In these topics, a key that equals the person's may be a shop's.
    misleading = routes.with_same_keys(
        link.place for link in unowned if link.cause in (Cause.KEYS, Cause.CLIENT) and not link.prefixes
    )
    keyed = [link for link in unowned if link.prefixes]
    by_key = _erased_by_key(routes, [*target.topic_ids, *(link.place for link in keyed)], set(misleading))

    unknown = [
        *_undeclared_groups(state, routes, followed),
        *_undeclared_rows(routes, unowned, by_key),
        *(Unknown(link.place, Problem.NOT_IN_KEY) for link in keyed if link.place in misleading),
        *_merged(routes, by_key),
        *_named_copies(routes, target, {link.place for link in keyed}),
    ]
    by_place = {item.place: item for item in reversed(unknown)}
    scopes = {topic_id for topic_id in by_key if routes.of(topic_id)}  # some may be deleted
    scopes.update(scope for route in followed for scope in _field_scopes(routes, route))
    scopes.update(column_scope(link.place, KEY) for link in keyed if link.cause is Cause.LOOKUPS)
    holder_ids = [place for place in reached if isinstance(place, int) and place not in by_key]
    has_tables = any(isinstance(route, QueryRoute) and route.table is not None for route in followed)
    reach = Reach(tuple(holder_ids), tuple(sorted(scopes)), tuple(by_place), has_tables)
    inflows = [route for topic_id in by_key for _, route in routes.into(topic_id)]
    is_by_key_only = not holder_ids and not unknown and all(map(_needs_only_keys, [*followed, *inflows]))
    prefixes = {prefix for link in keyed for prefix in link.prefixes or ()}
    return Plan(list(by_key), reach, list(by_place.values())[::-1], is_by_key_only, prefixes)


def column_scope(output_id: Place, column: str) -> int:
    """Return the scope of a column of the pipelines that write to a topic."""
    return field_scope(str(output_id).encode(), column)


def _passes_person_on(routes: Routes, route: Route) -> bool:
    return isinstance(route, TopicLink) or makes_copies(route) or bool(routes.persons.get(route.writer))


def _needs_only_keys(route: Route) -> bool:
    if isinstance(route, TopicLink):
        return keeps_keys(route)
    if route.keeps_keys:
        return not route.has_keyless_copies and (route.stream is not None or route.table is None)
    return not makes_copies(route) and not must_declare(route)


def _field_scopes(routes: Routes, route: Route) -> list[int]:
    if isinstance(route, TopicLink):
        return [column_scope(route.output_id, column) for column in route.person]
    return [field_scope(route.writer, field) for field in routes.persons.get(route.writer, ())]


def _unowned_among(state: StateMachine, routes: Routes, reached: set[Place], followed: Sequence[Route]) -> list[Unowned]:
    """Return the links of the unowned rows that may be the person's."""
    if not routes.unowned:
        return []
    looked_up = {route.output_id for route in followed if isinstance(route, TopicLink) and route.rows is Rows.JOINED}
    with_owners = set(routes.downstream(output for route in followed if not keeps_keys(route) for output in outputs_of(route)))
    shared = {place for place in reached if len({source for source, _ in routes.into(place)}) > 1}
    with_owners.update(routes.downstream(shared))  # dead letters have owners too, which matter only there

    def matters(link: Unowned) -> bool:
        if link.cause is Cause.CLIENT:
            return any(source in with_owners for source, route in routes.into(link.place) if isinstance(route, TopicLink))
        return link.place in (looked_up if link.cause is Cause.LOOKUPS else reached)

    return [link for link in routes.unowned if matters(link) and is_current(state, routes, link)]


def _erased_by_key(routes: Routes, named: Sequence[Place], misleading: set[Place]) -> dict[int, None]:
    """Return the topics in which the erased keys are the person's, in order."""
    roots = dict.fromkeys(place for place in named if place not in misleading)
    avoided = set(misleading)
    while True:
        by_key = dict.fromkeys(routes.with_same_keys(roots, avoided))
        shared = [topic_id for topic_id in by_key if topic_id not in roots and _other_sources(routes, topic_id, by_key)]
        if not shared:
            return by_key
        avoided.update(shared)


def _other_sources(routes: Routes, topic_id: int, by_key: Collection[int]) -> tuple[Place, ...]:
    """Return the topics that give this one records under their own keys, and are not erased by key."""
    return tuple({source: None for source, route in routes.into(topic_id) if keeps_keys(route) and source not in by_key})


# -- unknown outputs ------------------------------------------------------------------------------------------------
def _undeclared_groups(state: StateMachine, routes: Routes, followed: Sequence[Route]) -> Iterator[Unknown]:
    for route in followed:
        if isinstance(route, QueryRoute) and must_declare(route) and route.writer not in routes.persons:
            for place in route.outputs:
                if route.stream is not None or remaining(state, routes, [extent_of(state, place)]):
                    yield Unknown(place, Problem.UNDECLARED, tuple(dict.fromkeys(stored_fields(route.spec))))


def _undeclared_rows(routes: Routes, unowned: Sequence[Unowned], by_key: Collection[int]) -> Iterator[Unknown]:
    for link in unowned:
        if link.prefixes is not None or (link.cause is Cause.LETTERS and link.place in by_key):
            continue
        queries = [route for _, route in routes.into(link.place) if isinstance(route, QueryRoute) and route.writer == link.writer]
        if link.writer in routes.persons:
            yield Unknown(link.place, Problem.NOT_IN_KEY)
        elif link.cause is Cause.LOOKUPS:
            yield Unknown(link.place, Problem.LOOKUPS)
        else:
            yield Unknown(link.place, Problem.UNDECLARED, tuple(stored_fields(queries[0].spec)) if queries else (KEY,))


def _merged(routes: Routes, by_key: Collection[int]) -> Iterator[Unknown]:
    for topic_id in by_key:
        for route in routes.of(topic_id):
            has_owners = isinstance(route, TopicLink) and route.rows is Rows.UNCHANGED
            for output in outputs_of(route) if keeps_keys(route) and not has_owners else ():
                if isinstance(output, int) and output not in by_key:
                    yield Unknown(output, Problem.MERGED, sources=_other_sources(routes, output, by_key))


def _named_copies(routes: Routes, target: Target, keyed: Collection[Place]) -> Iterator[Unknown]:
    named = set(target.topic_ids)
    for topic_id in target.topic_ids:
        if not routes.into(topic_id) or not named.isdisjoint(routes.upstream(topic_id)[1:]):
            continue
        inflows = [
            inflow for place in routes.upstream(topic_id, keeps_keys) if place not in keyed for inflow in routes.into(place)
        ]
        if sources := [source for source, route in inflows if _gives_other_keys(route)]:
            yield Unknown(topic_id, Problem.COPIES, sources=tuple(dict.fromkeys(sources)))


def _gives_other_keys(route: Route) -> bool:
    return route.rows in (Rows.LABELLED, Rows.UNKNOWN) if isinstance(route, TopicLink) else not route.keeps_keys
