"""The routes by which records are copied from a topic: queries, pipelines, and the dead-letter topics of queues."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.broker.writing.links import QueryLink, Rows, TopicLink, stored_links
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, key_paths, sources_of, table_of

Place = int | str
"""The id of a topic, or the namespace of a table."""
KEEP_KEYS: Final = (Rows.UNCHANGED, Rows.SAME_KEY_AND_TIME, Rows.SAME_KEY)
_LAST_RULES_WITHOUT_KEYS: Final = 2


class QueryRoute(NamedTuple):
    """One source of a continuous query, and the query's outputs other than its late topic."""

    link: QueryLink
    spec: StreamQuery | StreamJoin
    side: int
    incarnation: int | None
    """``None`` if the query has been deleted."""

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
    """A route that gives keys to the rows of a topic, and its source."""

    source_id: int
    route: Route

    @property
    def writer(self) -> TopicLink | QueryLink:
        """It is the same for both sources of a join."""
        return self.route.link if isinstance(self.route, QueryRoute) else self.route


class Routes:
    """The routes that exist at one moment. The constructor raises ``KvDamaged``."""

    def __init__(self, state: StateMachine) -> None:
        self._by_source = defaultdict[Place, list[Route]](list)
        for stream in state.streams.by_name.values():
            with suppress(SpecRefused):  # it was written by another release, and cannot run on this node
                self._add_query(link_of(state, stream), stream.incarnation)
        for link in stored_links(state.kv):
            if isinstance(link, TopicLink):
                self._by_source[link.source].append(link)
            elif isinstance(link, QueryLink):
                with suppress(SpecRefused):
                    self._add_query(link, incarnation=None)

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
                if isinstance(source, int) and (isinstance(route, QueryRoute) or route.rows is not Rows.JOINED):
                    for output in outputs_of(route):
                        self._by_output[output].append(Inflow(source, route))

    def _add_query(self, link: QueryLink, incarnation: int | None) -> None:
        spec = decode_spec(link.definition)
        for side, source_ids in enumerate(link.source_ids):
            for source_id in source_ids:
                self._by_source[source_id].append(QueryRoute(link, spec, side, incarnation))
                self._by_source[source_id] += [TopicLink(source_id, late_id, Rows.UNCHANGED) for late_id in link.late_ids]

    def of(self, source: Place) -> list[Route]:
        return self._by_source.get(source, [])

    def into(self, output: Place) -> list[Inflow]:
        return self._by_output.get(output, [])

    def foreign(self, places: Iterable[Place]) -> dict[int, list[Inflow]]:
        """For each topic that is made from these places, return the writers that read none of their data, if it has any."""
        reached = set(self.downstream(places))
        foreign = {}
        for topic_id in reached:
            if isinstance(topic_id, int):
                writers = [inflow.writer for inflow in self.into(topic_id) if inflow.source_id in reached]
                if others := [inflow for inflow in self.into(topic_id) if inflow.writer not in writers]:
                    foreign[topic_id] = others
        return foreign

    def downstream(self, places: Iterable[Place]) -> list[Place]:
        """Return these places, and all that are made from them."""
        return self._reached(places, outputs_of)

    def with_same_keys(self, topic_ids: Iterable[int], avoiding: Container[int] = ()) -> list[int]:
        """Return these topics, and those that get their records under the same keys."""

        def with_keys(route: Route) -> list[Place]:
            if not keeps_keys(route):
                return []
            return [output for output in outputs_of(route) if isinstance(output, int) and output not in avoiding]

        return [place for place in self._reached(topic_ids, with_keys) if isinstance(place, int)]

    def _reached(self, places: Iterable[Place], next_places: Callable[[Route], list[Place]]) -> list[Place]:
        reached = list(dict.fromkeys(places))
        seen = set(reached)
        for place in reached:  # the list grows meanwhile
            for route in self.of(place):
                new = [output for output in next_places(route) if output not in seen]
                seen.update(new)
                reached += new
        return reached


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
    return route.keeps_keys if isinstance(route, QueryRoute) else route.rows in KEEP_KEYS
