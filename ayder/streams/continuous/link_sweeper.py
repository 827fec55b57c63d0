"""Deletes the links, marks and erasure notes that no longer matter.

Each of them is stored just before what it describes: a pipeline's first commit, or an erasure. So it is deleted only if two
sweeps in a row have found it obsolete, with the same version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

import attrs
import trio

from ayder.broker.state.machine import StateMachine
from ayder.broker.time_slices import TimeSlice
from ayder.broker.writing.links import Link, Mirror, QueryLink, TopicLink, key_of_link, stored_links
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import encode_delete, namespace_prefix
from ayder.model.commands import KV_DELETE
from ayder.model.errors import AyderError
from ayder.schemas.errors import SpecRefused
from ayder.storage.interface import KvDamaged
from ayder.streams.continuous.erasure_notes import unclaimed_notes
from ayder.streams.continuous.pipelines import marks
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import table_of

SWEEP_INTERVAL_S: Final = 60.0
_ROWS_EXAMINED: Final = 100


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
            for key in self._obsolete_keys():
                if (entry := self._state.kv.get(key)) is None:
                    continue
                if (key, entry.version) in earlier:
                    self._proposer.submit(KV_DELETE, encode_delete(key, entry.version), None)
                else:
                    self._suspects.add((key, entry.version))
                await time_slice.next_if_over()

    def _obsolete_keys(self) -> Iterator[bytes]:
        state = self._state
        yield from unclaimed_notes(state)
        yield from (mark.key for mark in marks(state) if not mark.exists(state))

        # A deleted topic still leads to whatever was made from it.
        links = list(stored_links(state.kv))
        if not links:
            return
        sources = {source for link in links for source in _sources_of(link)}
        needed = sources.union(state.catalogue.by_id, *(stream.topic_ids for stream in state.streams.by_name.values()))
        for link in links:
            if needed.isdisjoint(_topics_of(link)) and not (isinstance(link, QueryLink) and self._may_have_rows(link)):
                yield key_of_link(link)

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


def _topics_of(link: Link) -> Collection[int]:
    """Return the topics for whose sake a link is kept."""
    if isinstance(link, QueryLink):
        return [*link.output_ids, *link.late_ids]
    return [link.topic_id] if isinstance(link, Mirror) else [link.output_id]
