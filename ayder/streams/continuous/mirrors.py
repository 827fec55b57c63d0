"""Remembers which of a query's key fields mirror the record key, for an erasure that comes after the records are gone.

A table outlives its records. Once retention or a deletion has emptied the source, nothing else could show whether the row ``7``
belongs to the user 7 or to the shop 7 (``key_fields.py``). So a task examines its source while it reads its first records.
"""

from __future__ import annotations

from contextlib import suppress

import attrs

from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Mirror, is_stored, key_of_link, store_link
from ayder.broker.writing.proposer import Proposer
from ayder.model.errors import AyderError
from ayder.schemas.errors import SpecRefused
from ayder.schemas.registry import SchemaRegistry
from ayder.storage.interface import KvDamaged
from ayder.streams.continuous.key_fields import key_fields, row_key_paths
from ayder.streams.continuous.plan import build_machine
from ayder.streams.continuous.record_search import SAMPLE_RECORDS, Found, newest
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, sources_of
from ayder.streams.continuous.state_store import kv_command


@attrs.define(eq=False)
class MirrorLearner:
    _state: StateMachine
    _proposer: Proposer
    _fetcher: Fetcher
    _schemas: SchemaRegistry
    _examined_at: int = attrs.field(default=0, init=False)
    """The number of records that the query had read at the last examination."""

    async def learn_if_due(self, spec: StreamQuery | StreamJoin, records_in: int) -> None:
        """Examine the sources each time that the query's count of records has doubled, until there is a full sample."""
        if self._examined_at >= SAMPLE_RECORDS or records_in < max(1, 2 * self._examined_at):
            return
        self._examined_at = records_in
        for side, source in enumerate(sources_of(spec)):
            with suppress(AyderError, KvDamaged, SpecRefused):  # an erasure then says that it could not check the rows
                await self._learn(spec, side, source.topic)

    async def _learn(self, spec: StreamQuery | StreamJoin, side: int, name: str) -> None:
        paths = row_key_paths(spec, side)
        topic = self._state.catalogue.by_name.get(name)
        if not paths or topic is None:
            return
        sample = await newest(self._fetcher, topic)
        codecs = (await build_machine(spec, self._schemas)).codecs
        fields = await key_fields(paths, codecs, side, keys=frozenset(), own=Found(), sample=sample, has_record_keys=True)
        for path in paths if fields.has_evidence else ():
            mirror = Mirror(topic.topic_id, path)
            was_mirror = is_stored(self._state.kv, mirror)
            if path in fields.mirroring and not was_mirror:
                await store_link(self._proposer, mirror)
            elif was_mirror and path not in fields.mirroring:
                await self._proposer.execute_encoded(*kv_command(key_of_link(mirror), None))
