"""The routes by which records are copied from a topic: queries, pipelines, and the dead-letter topics of queues."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.broker.writing.links import Declaration, QueryLink, Rows, TopicLink, Unowned, stored_links
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, is_grouped, key_paths, sources_of, table_of

Place = int | str
"""The id of a topic, or the namespace of a table."""
_KEEP_KEYS: Final = (Rows.UNCHANGED, Rows.SAME_KEY_AND_TIME, Rows.SAME_KEY)
_LAST_RULES_WITHOUT_KEYS: Final = 2


class QueryRoute(NamedTuple):
    """A continuous query, and its outputs other than its late topic."""

    link: QueryLink
    spec: StreamQuery | StreamJoin
    stream: Stream | None
    """``None`` if the query has been deleted."""

    @property
    def writer(self) -> bytes:
        return writer_of(self.link.definition)

    @property
    def table(self) -> str | None:
        table = table_of(self.spec)
        return None if table is None else table.namespace

    @property
    def outputs(self) -> list[Place]:
        return [*self.link.output_ids, *filter(None, [self.table])]

    @property
    def keeps_keys(self) -> bool:
        return isinstance(self.spec, StreamQuery) and not self.spec.is_grouped and not key_paths(self.spec)

    @property
    def has_keyless_copies(self) -> bool:
        """Whether the query may have written rows before a filter kept its records' keys."""
        return self.keeps_keys and not self.spec.into.by_record_key and self.spec.rules_version <= _LAST_RULES_WITHOUT_KEYS


Route = TopicLink | QueryRoute


class Inflow(NamedTuple):
    """A route into a place, and its source."""

    source: Place
    route: Route


class Routes:
    """The routes that exist at one moment, and what is known of their outputs. The constructor raises ``KvDamaged``."""

    def __init__(self, state: StateMachine) -> None:
        self.persons: dict[bytes, tuple[str, ...]] = {}
        """The declared fields, by ``QueryRoute.writer``."""
        self.unowned: list[Unowned] = []
        self._by_source = defaultdict[Place, list[Route]](list)
        for stream in state.streams.by_name.values():
            with suppress(SpecRefused):  # it was written by another release, and cannot run on this node
                self._add_query(link_of(state, stream), stream)
        for link in stored_links(state.kv):
            if isinstance(link, TopicLink):
                self._by_source[link.source].append(link)
            elif isinstance(link, QueryLink):
                with suppress(SpecRefused):
                    self._add_query(link, stream=None)
            elif isinstance(link, Declaration):
                self.persons[link.writer] = link.person
            elif isinstance(link, Unowned):
                self.unowned.append(link)

        ids_by_name = defaultdict[str, list[int]](list)
        for topic_id, name in state.catalogue.deleted:
            ids_by_name[name].append(topic_id)
        for source_id, name in {(queue.topic_id, queue.settings.dead_letter) for queue in state.queues.by_id.values()}:
            topic = state.catalogue.by_name.get(name)
            for output_id in ids_by_name[name] + ([] if topic is None else [topic.topic_id]):
                if (link := TopicLink(source_id, output_id, Rows.UNCHANGED)) not in self._by_source[source_id]:
                    self._by_source[source_id].append(link)

        self._by_output = defaultdict[Place, list[Inflow]](list)
        for source, routes in self._by_source.items():
            for route in routes:
                for output in outputs_of(route):
                    self._by_output[output].append(Inflow(source, route))

    def _add_query(self, link: QueryLink, stream: Stream | None) -> None:
        route = QueryRoute(link, decode_spec(link.definition), stream)
        for source_id in set().union(*link.source_ids):
            self._by_source[source_id] += [route, *(TopicLink(source_id, late_id, Rows.UNCHANGED) for late_id in link.late_ids)]

    def __iter__(self) -> Iterator[Route]:
        """Yield every route, once for each of its sources."""
        for routes in self._by_source.values():
            yield from routes

    @property
    def namespaces(self) -> list[str]:
        """Those in which pipelines look up data."""
        return [source for source in self._by_source if isinstance(source, str)]

    def of(self, source: Place) -> list[Route]:
        return self._by_source.get(source, [])

    def into(self, output: Place) -> list[Inflow]:
        return self._by_output.get(output, [])

    def upstream(self, place: Place, follows: Callable[[Route], bool] = bool) -> list[Place]:
        """Return a place, and those from which it is made."""
        return _reached([place], lambda output: [inflow.source for inflow in self.into(output) if follows(inflow.route)])

    def downstream(self, places: Iterable[Place], follows: Callable[[Route], bool] = bool) -> list[Place]:
        """Return these places, and those that are made from them."""
        return _reached(
            places, lambda source: [output for route in self.of(source) if follows(route) for output in outputs_of(route)]
        )

    def with_same_keys(self, topic_ids: Iterable[Place], avoiding: Container[Place] = ()) -> list[int]:
        """Return these topics, and those that get their records under the same keys."""

        def with_keys(source: Place) -> list[Place]:
            return [
                output for route in self.of(source) if keeps_keys(route) for output in outputs_of(route) if output not in avoiding
            ]

        return [place for place in _reached(topic_ids, with_keys) if isinstance(place, int)]


def _reached(places: Iterable[Place], next_places: Callable[[Place], list[Place]]) -> list[Place]:
    reached = list(dict.fromkeys(places))
    seen = set(reached)
    for place in reached:  # the list grows meanwhile
        for other in next_places(place):
            if other not in seen:
                seen.add(other)
                reached.append(other)
    return reached


def writer_of(definition: bytes) -> bytes:
    """Return what identifies a query's rows. A query that is deleted and created again keeps it, and so its declaration."""
    return hashlib.blake2b(definition, digest_size=16).digest()


def link_of(state: StateMachine, stream: Stream) -> QueryLink:
    """Return the link of an existing query. Raises ``SpecRefused``."""
    spec = decode_spec(stream.spec)
    catalogue = state.catalogue
    source_ids = []
    for side, source in enumerate(sources_of(spec)):
        read = [topic_id for topic_id in sorted(stream.topic_ids) if side in stream.sides_of({topic_id})]
        topic = catalogue.by_name.get(source.topic)
        source_ids.append(tuple(read or ([] if topic is None else [topic.topic_id])))
    output_ids = catalogue.ids_named(filter(None, [spec.into.topic]))
    late_ids = catalogue.ids_named(filter(None, [spec.into.late]))
    return QueryLink(stream.spec, tuple(source_ids), tuple(output_ids), tuple(late_ids))


def outputs_of(route: Route) -> list[Place]:
    return route.outputs if isinstance(route, QueryRoute) else [route.output_id]


def keeps_keys(route: Route) -> bool:
    return route.keeps_keys if isinstance(route, QueryRoute) else route.rows in _KEEP_KEYS


def makes_copies(route: Route) -> bool:
    """Return whether the route's rows inherit the owners of its source's records."""
    return not is_grouped(route.spec) if isinstance(route, QueryRoute) else route.rows is not Rows.JOINED
