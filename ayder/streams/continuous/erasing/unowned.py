"""Tracks the rows that do not name all their owners, because they were written by an earlier release or an undeclared pipeline.

An ``Unowned`` link (``broker/writing/links.py``) stands for one writer's rows in one place. It is in one of these states:

* *Open*: the writer may add more. Only a pipeline does.
* *Closed*: it has the *extents* that may hold such rows. When an extent's rows are gone, the current extents of the outputs that
  copy from there replace it. Once none is left, the link is obsolete.
* *Declared*: a user has said whether the rows' keys are people's. It then stays as long as its place, or any copy of that.

The rows of earlier releases get their links just before the first owner is written, when no more of them can be added.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Cause, Extent, Rows, TopicLink, Unowned
from ayder.kv.commands import namespace_prefix
from ayder.streams.continuous.erasing.routes import Place, Route, Routes, makes_copies, outputs_of
from ayder.streams.continuous.erasing.values import stored_fields

_ROWS_EXAMINED: Final = 1000
_CAUSES: Final = {Rows.UNCHANGED: Cause.LETTERS, Rows.JOINED: Cause.LOOKUPS, Rows.LABELLED: Cause.KEYS, Rows.UNKNOWN: Cause.KEYS}


def of_earlier_releases(state: StateMachine, routes: Routes) -> list[Unowned]:
    """Return the links for all rows that have been written so far, and would have owners now. Raises ``KvDamaged``."""
    links = {link for route in routes for link in _written_by(route)}
    found = [(link, remaining(state, routes, [extent_of(state, link.place)])) for link in sorted(links, key=repr)]
    return [Unowned(link.place, link.cause, link.writer, extents) for link, extents in found if extents]


def _written_by(route: Route) -> Iterator[Unowned]:
    if isinstance(route, TopicLink):
        if route.rows in _CAUSES:
            yield Unowned(route.output_id, _CAUSES[route.rows])
    elif route.stream is not None and not route.stream.metadata:  # it has written nothing yet
        return
    elif not makes_copies(route):  # a group's table row shows its fields, and needs no owners
        yield from (Unowned(place, Cause.GROUPS, route.writer) for place in route.link.output_ids if stored_fields(route.spec))
    elif not route.keeps_keys or route.has_keyless_copies:
        yield from (Unowned(place, Cause.KEYS, route.writer) for place in route.outputs)


def extent_of(state: StateMachine, place: Place) -> Extent:
    """Return the extent of all the rows that a place has now."""
    if isinstance(place, str):
        return Extent(place, revision=state.kv.revision)
    topic = state.catalogue.by_id.get(place)
    return Extent(place, () if topic is None else tuple([partition.next_offset for partition in topic.partitions]))


def remaining(state: StateMachine, routes: Routes, extents: Iterable[Extent]) -> tuple[Extent, ...]:
    """Return the extents that still have rows, and in place of the others those of their copies. Raises ``KvDamaged``."""
    kept = {}
    emptied = set[Place]()
    unvisited = list(extents)
    for extent in unvisited:  # the list grows meanwhile, and a later extent of a place includes the earlier ones
        if _has_rows(state, extent):
            kept[extent.place] = extent
        elif extent.ends and not any(extent.ends):
            continue  # it has never had rows, so they have no copies
        elif extent.place not in emptied:
            emptied.add(extent.place)
            outputs = [output for route in routes.of(extent.place) if makes_copies(route) for output in outputs_of(route)]
            unvisited += [extent_of(state, output) for output in outputs if output not in emptied]
    return tuple(kept.values())


def is_current(state: StateMachine, routes: Routes, link: Unowned) -> bool:
    """Return whether a link is declared, or may stand for any rows. Raises ``KvDamaged``."""
    if link.extents is None and link.place in state.catalogue.by_id:
        return True
    if link.extents is not None and link.prefixes is None:
        return bool(remaining(state, routes, link.extents))
    return link.place in state.catalogue.by_id or bool(remaining(state, routes, [extent_of(state, link.place)]))


def _has_rows(state: StateMachine, extent: Extent) -> bool:
    """A table that is too large to examine is taken to have some."""
    if isinstance(extent.place, str):
        page = state.kv.page(namespace_prefix(extent.place), b"", _ROWS_EXAMINED, 1 << 20)
        return page.next_after is not None or any(entry.version <= extent.revision for entry in page.entries)
    topic = state.catalogue.by_id.get(extent.place)
    partitions = () if topic is None else topic.partitions
    return any(partition.log_start_offset < end for partition, end in zip(partitions, extent.ends, strict=False))
