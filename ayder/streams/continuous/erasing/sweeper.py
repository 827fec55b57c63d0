"""Deletes the links, marks, erasure notes and owners of table rows that no longer matter.

Each of them is stored just before what it describes: a pipeline's first commit, or an erasure. So it is deleted only if two
sweeps in a row have found it obsolete, with the same version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

import attrs
import msgspec
import trio

from ayder.broker.state.machine import StateMachine
from ayder.broker.time_slices import TimeSlice
from ayder.broker.writing.links import Declaration, Link, Mirror, QueryLink, TopicLink, Unowned, key_of_link, stored_links
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import ROW_OWNERS, encode_delete, encode_put, namespace_prefix
from ayder.model.commands import KV_DELETE, KV_PUT, LEVEL_10
from ayder.model.errors import AyderError
from ayder.model.owners import DIGEST_BYTES
from ayder.schemas.errors import SpecRefused
from ayder.storage.interface import KvDamaged
from ayder.streams.continuous.erasing.notes import unclaimed_notes
from ayder.streams.continuous.erasing.routes import Place, QueryRoute, Routes, writer_of
from ayder.streams.continuous.erasing.row_owners import owners_prefix
from ayder.streams.continuous.erasing.unowned import is_current, remaining
from ayder.streams.continuous.pipelines import marks
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import table_of

SWEEP_INTERVAL_S: Final = 60.0
_ROWS_EXAMINED: Final = 100
_OWNERS_PER_SWEEP: Final = 10_000


@attrs.define(eq=False)
class LinkSweeper:
    _state: StateMachine
    _proposer: Proposer
    _due_at: float = attrs.field(default=0.0, init=False)
    _suspects: set[tuple[bytes, int]] = attrs.field(factory=set, init=False)
    """The keys and versions that the last sweep found obsolete."""

    async def sweep_if_due(self) -> None:
        if trio.current_time() < self._due_at or not self._proposer.is_leading:
            return
        self._due_at = trio.current_time() + SWEEP_INTERVAL_S
        earlier = self._suspects
        self._suspects = set()
        time_slice = TimeSlice()
        with suppress(AyderError, KvDamaged):  # the next sweeps find the rest
            routes = Routes(self._state)
            self._advance_unowned(routes)
            for key in self._obsolete_keys(routes):
                if (entry := self._state.kv.get(key)) is None:
                    continue
                if (key, entry.version) in earlier:
                    self._proposer.submit(KV_DELETE, encode_delete(key, entry.version), None)
                else:
                    self._suspects.add((key, entry.version))
                await time_slice.next_if_over()

    def _advance_unowned(self, routes: Routes) -> None:
        """Note how far the copies of unowned rows reach, once the rows are gone, so that the copies can expire in turn."""
        for link in routes.unowned:
            extents = remaining(self._state, routes, link.extents or ())
            entry = self._state.kv.get(key_of_link(link))
            if extents and extents != link.extents and entry is not None:
                value = msgspec.json.encode(msgspec.structs.replace(link, extents=extents))
                self._proposer.submit(KV_PUT, encode_put(entry.key, value, entry.version, ttl_ms=0), None)

    def _obsolete_keys(self, routes: Routes) -> Iterator[bytes]:
        state = self._state
        yield from unclaimed_notes(state)
        yield from (mark.key for mark in marks(state) if not mark.exists(state))
        yield from self._owners_without_table(routes)

        # A deleted topic still leads to whatever was made from it.
        links = list(stored_links(state.kv))
        if not links:
            return
        sources = {source for link in links for source in _sources_of(link)}
        needed = sources.union(state.catalogue.by_id, *(stream.topic_ids for stream in state.streams.by_name.values()))
        writers = {route.writer for route in routes if isinstance(route, QueryRoute)}
        yield from (key_of_link(link) for link in links if not self._is_needed(link, routes, needed, writers))

    def _is_needed(self, link: Link, routes: Routes, topics: set[Place], writers: set[bytes]) -> bool:
        state = self._state
        match link:
            case TopicLink():
                return link.output_id in topics
            case QueryLink():
                # The archive may have the groups of a declared query long after its outputs are gone.
                is_declared = routes.persons.get(writer_of(link.definition)) and state.catalogue.by_id.keys() & _sources_of(link)
                return bool(is_declared) or not topics.isdisjoint([*link.output_ids, *link.late_ids]) or self._may_have_rows(link)
            case Declaration():
                return link.writer in writers
            case Unowned():
                return is_current(state, routes, link)
            case Mirror():
                return state.level < LEVEL_10

    def _owners_without_table(self, routes: Routes) -> Iterator[bytes]:
        written = {owners_prefix(route.table) for route in routes if isinstance(route, QueryRoute) and route.table is not None}
        after = b""
        while first := self._state.kv.page(namespace_prefix(ROW_OWNERS), after, 1, 1).entries:
            prefix = first[0].key[:-DIGEST_BYTES]
            if prefix not in written:
                yield from (entry.key for entry in self._state.kv.page(prefix, b"", _OWNERS_PER_SWEEP, 1 << 20).entries)
            after = prefix + b"\xff" * DIGEST_BYTES

    def _may_have_rows(self, link: QueryLink) -> bool:
        try:
            table = table_of(decode_spec(link.definition))
        except SpecRefused:  # a later release has written it
            return True
        if table is None:
            return False
        page = self._state.kv.page(namespace_prefix(table.namespace), b"", _ROWS_EXAMINED, 1 << 16)
        return page.next_after is not None or any(entry.version <= link.revision for entry in page.entries)


def _sources_of(link: Link) -> Collection[int | str]:
    if isinstance(link, QueryLink):
        return [topic_id for of_side in link.source_ids for topic_id in of_side]
    return [link.source] if isinstance(link, TopicLink) else []
