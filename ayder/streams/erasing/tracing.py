"""Follows the person's records from the topics that an erasure names, through every route, to all their copies.

In each topic that it reaches, the person's records are known in one of two ways:

* *By key*, if every route into the topic keeps the key, or builds it from a field that mirrors the key. This
  needs no search, and holds for any number of records.
* *By offset*, if the topic is *re-keyed*, or shared with another source (``shared_outputs.py``). The erased key may then be
  someone else's, so it is never matched. Instead, the rows are recomputed from the person's records in the route's source
  (``expected_rows.py``), and looked up. A pipeline's rows cannot be recomputed, so one that sets their keys labels them with
  their records' positions. A group's row that shows the key in a measure is erased by offset too.

An output whose rows cannot be told apart in these ways is *unchecked*, and so is everything that is made from it. Nothing is
guessed there, and the erasure never counts as done.

Nothing is changed here. The caller must keep queries and pipelines from writing until the erasure has been proposed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Final

import attrs
import msgspec
import trio

from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Mirror, Rows, TopicLink, is_stored
from ayder.kv.commands import encode_delete, namespace_prefix
from ayder.model.commands import KV_DELETE
from ayder.model.errors import AyderError
from ayder.model.records import partition_of
from ayder.model.runs import decode_headers
from ayder.schemas.errors import SpecRefused
from ayder.schemas.registry import SchemaRegistry
from ayder.streams.continuous.erased_rows import RowCleaner
from ayder.streams.continuous.erased_values import (
    ErasedKeys,
    clean_measures,
    may_be_cleaned_row,
    shown_fields,
    split_key,
    stored_fields,
)
from ayder.streams.continuous.erasure_notes import Reason
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.key_fields import KeyFields, key_fields, row_key_paths, texts_in
from ayder.streams.continuous.plan import build_machine
from ayder.streams.continuous.record_search import Columns, Found, Stored, find, newest
from ayder.streams.continuous.row_check import RowCheck
from ayder.streams.continuous.spec import RULES, StreamJoin, StreamQuery, is_grouped, key_paths
from ayder.streams.continuous.state_store import state_pages
from ayder.streams.continuous.steps import MAX_RECORD_KEY_BYTES, StepTooLarge, field_digest, truncate_key
from ayder.streams.erasing.expected_rows import Expected, rows_of_filter, rows_of_join
from ayder.streams.erasing.findings import Findings, Target
from ayder.streams.erasing.routes import Inflow, Place, QueryRoute, Route, Routes
from ayder.streams.erasing.shared_outputs import has_lost_records, has_others, origins_of, shared_outputs
from ayder.streams.fields.field_names import field_names

MAX_TABLE_ROWS: Final = 200_000
"""The most rows that are examined in the table of a deleted query."""
_LABEL: Final = "sql-source"


@attrs.frozen
class _Own:
    """The person's records in one topic."""

    found: Found = attrs.Factory(Found)
    problem: Reason | None = None
    """Why the person may have had other records."""

    @property
    def may_exist(self) -> bool:
        return bool(self.found.records) or self.problem is not None


@attrs.define(eq=False)
class Tracer:
    """Traces one erasure, whose keys are ``_keys``. Its methods raise ``KvDamaged``."""

    _state: StateMachine
    _fetcher: Fetcher
    _schemas: SchemaRegistry
    _row_check: RowCheck
    _routes: Routes
    _keys: set[bytes]
    _findings: Findings = attrs.field(init=False)
    _foreign: dict[int, list[Inflow]] = attrs.field(init=False)
    """By output, the writers that read none of the erased data."""
    _joins: list[TopicLink] = attrs.field(factory=list, init=False)
    """The pipelines that join the person's records to those of their source."""
    _key_measures: dict[Place, set[str]] = attrs.field(factory=dict, init=False)
    """By topic, the names of the measures that an earlier query has made of a field that holds the key."""
    _searches: dict[tuple[int, frozenset[bytes]], Found] = attrs.field(factory=dict, init=False)
    _samples: dict[int, list[Columns]] = attrs.field(factory=dict, init=False)

    async def trace(self, target: Target, unchecked: Mapping[Place, Reason]) -> Findings:
        """``unchecked`` is what earlier erasures of the same keys could not check."""
        catalogue = self._state.catalogue
        self._foreign = target.foreign(self._routes)
        shared = await shared_outputs(catalogue, self._fetcher, self._foreign, self._keys)
        while True:
            findings = await self._trace(target, unchecked, rekeyed=set(shared))
            # Erasing by key is better if it hits nobody else, because it also covers deleted records and the archive.
            still_shared = set[int]()
            for topic_id in shared:
                copies = findings.copies.get(topic_id, {})
                if await has_others(self._fetcher, catalogue.by_id.get(topic_id), self._keys, besides=copies):
                    still_shared.add(topic_id)
            if still_shared == shared:
                return findings
            shared = still_shared

    async def _trace(self, target: Target, unchecked: Mapping[Place, Reason], rekeyed: set[int]) -> Findings:
        while True:
            findings = self._findings = Findings(target.named_ids, rekeyed, unchecked=dict(unchecked))
            for topic_id in target.topic_ids:
                findings.erase_keys(topic_id, self._keys)
            self._joins = [link for namespace in target.namespaces for link in self._links_of_table(namespace)]
            await self._visit_all()

            # Start again if a topic was erased by key before another route turned out to re-key it, or if a join that an earlier
            # erasure could not check is covered this time.
            covered = {place for place, reason in unchecked.items() if reason is Reason.JOINED and place in findings.keys}
            if rekeyed.isdisjoint(findings.keys) and not covered:
                return findings
            unchecked = {place: reason for place, reason in unchecked.items() if place not in covered}

    async def _visit_all(self) -> None:
        findings = self._findings
        while findings.unvisited or self._joins:
            while findings.unvisited:
                topic_id, _ = findings.unvisited.popitem()
                for route in self._routes.of(topic_id):
                    if isinstance(route, QueryRoute):
                        await self._follow_query(topic_id, route)
                    else:
                        await self._follow_link(topic_id, route)
                    await trio.lowlevel.checkpoint()
            # If the output is erased by key as well, the request says that the person has the same key in both inputs.
            while self._joins:
                link = self._joins.pop()
                if link.output_id not in findings.keys:
                    findings.give_up(link.output_id, Reason.JOINED)

    def _links_of_table(self, namespace: str) -> list[TopicLink]:
        return [route for route in self._routes.of(namespace) if isinstance(route, TopicLink)]

    # -- the person's records ---------------------------------------------------------------------------------------
    async def _own(self, topic_id: int, *, with_keys: bool = True) -> _Own:
        """Return the person's records in a topic. Without ``with_keys``, leave out those that are known by key."""
        findings = self._findings
        topic = self._state.catalogue.by_id.get(topic_id)
        keys = frozenset(findings.keys.get(topic_id, ()) if with_keys else ())
        found = Found(dict(findings.copies.get(topic_id, {})))
        if keys and topic is not None:
            if (topic_id, keys) not in self._searches:
                self._searches[topic_id, keys] = await find(self._fetcher, topic, keys)
            found.records |= self._searches[topic_id, keys].records
            found.is_complete = self._searches[topic_id, keys].is_complete

        if topic_id in findings.unchecked:
            return _Own(found, findings.unchecked[topic_id])
        if not found.is_complete:
            return _Own(found, Reason.TOO_MANY)
        if has_lost_records(topic) and (keys or topic_id in findings.suspected):
            return _Own(found, Reason.RECORDS_GONE)
        return _Own(found)

    async def _pass_keys_on(self, source_id: int, output_id: int, keys: Collection[bytes]) -> _Own:
        """Erase these keys from an output if that is possible, and return the records whose copies are still to be found."""
        if keys and self._findings.erase_keys(output_id, keys):
            return await self._own(source_id, with_keys=False)
        self._findings.note_rekeyed(output_id)
        return await self._own(source_id)

    async def _erase_where(self, topic_id: int, keys: set[bytes] | None, accepts: Callable[[Stored], bool]) -> Found:
        topic = self._state.catalogue.by_id.get(topic_id)
        found = Found() if topic is None else await find(self._fetcher, topic, keys, accepts)
        self._findings.erase_copies(topic_id, found)
        return found

    def _give_up_if(self, places: Iterable[Place], reason: Reason | None) -> None:
        for place in places:
            if reason is not None:
                self._findings.give_up(place, reason)

    # -- pipelines, dead letters and late records -------------------------------------------------------------------
    async def _follow_link(self, source_id: int, link: TopicLink) -> None:
        output_id = link.output_id
        if link.rows is Rows.JOINED:
            if (await self._own(source_id)).may_exist:
                self._joins.append(link)
            return
        has_other_keys = link.rows in (Rows.LABELLED, Rows.UNKNOWN)
        own = await self._pass_keys_on(source_id, output_id, () if has_other_keys else self._findings.keys.get(source_id, ()))
        if not own.may_exist:
            return
        if link.rows is Rows.LABELLED:
            await self._find_labelled(source_id, output_id, own)
            return

        if link.rows is Rows.UNCHANGED:
            await self._find_unchanged(source_id, output_id, own)
            return

        self._give_up_if([output_id], own.problem)
        if link.rows is Rows.SAME_KEY_AND_TIME:
            await self._find_by_time(source_id, output_id, own)
        else:
            self._findings.give_up(output_id, Reason.UNKNOWN if link.rows is Rows.UNKNOWN else Reason.INDISTINCT)

    async def _find_unchanged(self, source_id: int, output_id: int, own: _Own) -> None:
        """Find dead letters and late records. Those that name their topic are recognised even if their record is gone."""
        findings = self._findings
        catalogue = self._state.catalogue
        names = dict(catalogue.deleted) | {topic_id: topic.name for topic_id, topic in catalogue.by_id.items()}
        other_sources = {names.get(inflow.source_id) for inflow in self._routes.into(output_id)} - {names.get(source_id)}
        own_keys = findings.keys.get(source_id, set()) - findings.keys.get(output_id, set())
        contents = {(record.key, record.value) for record in own.found.records}

        def is_own(row: Stored) -> bool:
            origins = origins_of(row)
            if names.get(source_id) in origins:
                return row.key in own_keys or (row.key, row.value) in contents
            if not origins.isdisjoint(other_sources):
                return False
            if row.key in own_keys and (row.key, row.value) not in contents:
                self._give_up_if([output_id], own.problem)
            return (row.key, row.value) in contents

        self._give_up_if([output_id], (await self._own(source_id, with_keys=False)).problem)
        await self._erase_where(output_id, own_keys | {key for key, _ in contents}, is_own)

    async def _find_by_time(self, source_id: int, output_id: int, own: _Own) -> None:
        """Find the rows that have the key and time of one of the person's records, and of nobody else's."""
        topics = self._state.catalogue.by_id
        if source_id not in topics:
            return
        marks = {(record.key, record.time_ms) for record in own.found.records}
        keys = {key for key, _ in marks}
        source_ids = {source_id, *(inflow.source_id for inflow in self._foreign.get(output_id, ()))}
        for source in filter(None, map(topics.get, source_ids)):
            alike = await find(self._fetcher, source, keys, lambda record: (record.key, record.time_ms) in marks)
            if not alike.is_complete:
                self._findings.give_up(output_id, Reason.TOO_MANY)
                return
            if shared := {(record.key, record.time_ms) for record in alike.records if record not in own.found.records}:
                self._findings.give_up(output_id, Reason.INDISTINCT)
            marks.difference_update(shared)
        await self._erase_where(output_id, keys, lambda record: (record.key, record.time_ms) in marks)

    async def _find_labelled(self, source_id: int, output_id: int, own: _Own) -> None:
        """Find the rows whose label has the position of one of the person's records."""
        source = self._state.catalogue.by_id.get(source_id)
        if source is None or own.problem is not Reason.RECORDS_GONE or source_id in self._findings.unchecked:
            self._give_up_if([output_id], own.problem)  # otherwise the labels show whether any row's record is gone
        if source is None:
            return
        written_ms = {(partition_of(record.uid), record.offset): record.log_time_ms for record in own.found.records}

        def is_own(row: Stored) -> bool:
            label = _label_of(row)
            if label is None:
                self._findings.give_up(output_id, Reason.UNKNOWN)
                return False
            name, number, offset = label
            if name != source.name or number >= len(source.partitions):
                return False
            if offset < source.partitions[number].log_start_offset:
                self._findings.give_up(output_id, Reason.RECORDS_GONE)
            # A row that is older than the record at its position comes from a deleted topic of the same name.
            return (number, offset) in written_ms and written_ms[number, offset] <= row.log_time_ms

        await self._erase_where(output_id, None, is_own)

    # -- queries ----------------------------------------------------------------------------------------------------
    async def _follow_query(self, source_id: int, route: QueryRoute) -> None:
        findings = self._findings
        findings.has_deleted_queries |= route.incarnation is None
        if route.table is not None:
            findings.reach(route.table)
            if (links := self._links_of_table(route.table)) and (await self._own(source_id)).may_exist:
                self._joins += links
        try:
            if route.keeps_keys:
                await self._follow_same_keys(source_id, route)
            elif isinstance(route.spec, StreamQuery) and route.spec.is_grouped:
                await self._follow_groups(source_id, route, route.spec)
            else:
                await self._follow_new_keys(source_id, route)
        except (AyderError, SpecRefused, StepTooLarge):  # for example, its schema has been deleted
            self._give_up_if(route.outputs, Reason.INDISTINCT)

    async def _follow_same_keys(self, source_id: int, route: QueryRoute) -> None:
        keys = self._findings.keys.get(source_id, set())
        for output_id in route.link.output_ids:
            await self._find_rows(route, [output_id], await self._pass_keys_on(source_id, output_id, keys))
        if route.has_keyless_copies and (await self._own(source_id)).may_exist:
            for output_id in route.link.output_ids:
                await self._erase_where(output_id, None, lambda record: not record.key)
        if route.table is not None:
            await self._clean_table(route, keys, holding=())
            await self._find_rows(route, [route.table], await self._own(source_id, with_keys=False))

    async def _follow_new_keys(self, source_id: int, route: QueryRoute) -> None:
        """Follow a join, or a filter with ``partition_by``."""
        spec = route.spec
        names = stored_fields(spec)
        paths = row_key_paths(spec, route.side)
        self._findings.note_fields(route.incarnation, names, holding=())
        fields = await self._key_fields(source_id, route, paths)
        mirroring = fields.mirroring
        if not fields.has_evidence:
            mirroring = {path for path in paths if is_stored(self._state.kv, Mirror(source_id, path))}
        indexes = [index for index, path in enumerate(paths) if path in mirroring]
        holding = [names[index] for index in indexes]
        self._findings.note_fields(route.incarnation, names, holding)

        own = await self._own(source_id)
        if not indexes:
            for output_id in route.link.output_ids:
                self._findings.note_rekeyed(output_id)
            await self._find_rows(route, route.outputs, own)
            return
        await self._clean_table(route, self._keys, holding)
        # The field covers every record that has it, even one that is gone. Some may lack it.
        known = _Own(own.found, (await self._own(source_id, with_keys=False)).problem)
        for output_id in route.link.output_ids:
            if len(paths) == 1:
                is_covered = self._erase_by_key(output_id, prefix=b"")
            elif is_covered := all(inflow.writer == route.link for inflow in self._routes.into(output_id)):
                await self._erase_where(output_id, None, self._has_part(output_id, [b""] * len(paths), indexes, is_nested=False))
            await self._find_rows(route, [output_id], known if is_covered else own, has_keys=len(paths) == 1)

    async def _follow_groups(self, source_id: int, route: QueryRoute, spec: StreamQuery) -> None:
        """Follow the groups that are the person's. The others are not copies of any one record."""
        paths = stored_fields(spec)
        fields = await self._key_fields(source_id, route, paths)
        measures = self._key_measures.get(source_id, set())
        fields.of_groups.update(path for path in paths if not measures.isdisjoint([*field_names([path]), path.split(".")[-1]]))
        self._findings.note_fields(route.incarnation, paths, fields.of_groups)
        await self._clean_table(route, self._keys, fields.of_groups)

        group_by = spec.aggregate.group_by
        indexes = [index for index, path in enumerate(group_by) if path in fields.of_groups]
        if group_by and not indexes and source_id in self._findings.unchecked:
            self._give_up_if(route.outputs, self._findings.unchecked[source_id])

        prefixes = [f"{name}=".encode() for name in field_names(group_by)]
        is_nested = not fields.nested.isdisjoint(group_by)
        erased = ErasedKeys.of_keys(self._keys)
        in_measures = {name: erased for name, path in shown_fields(spec).items() if path in fields.of_groups.difference(group_by)}
        if in_measures and not fields.is_assumed:
            for place in self._routes.downstream(route.link.output_ids):
                self._key_measures.setdefault(place, set()).update(in_measures)
        for output_id in route.link.output_ids:
            self._findings.reach(output_id)
            has_rival = any(_may_write_same_groups(inflow.route, spec) for inflow in self._foreign.get(output_id, ()))
            has_own_key = len(indexes) == len(group_by) == 1 and not is_nested and not has_rival
            if indexes and not (has_own_key and self._erase_by_key(output_id, prefixes[0])):
                has_part = self._has_part(output_id, prefixes, indexes, is_nested=is_nested)
                await self._erase_groups(output_id, has_part, is_certain=not has_rival)
            if in_measures:
                await self._erase_groups(
                    output_id,
                    lambda row: clean_measures(row.value, in_measures) is not None,
                    is_certain=not has_rival and not fields.is_assumed,
                )

    async def _erase_groups(self, output_id: int, accepts: Callable[[Stored], bool], *, is_certain: bool) -> None:
        """Erase these rows of a topic. Unless they are certain to be the person's, only report that there are some."""

        def is_own(row: Stored) -> bool:
            if row.key in self._findings.keys.get(output_id, ()) or not accepts(row):
                return False
            if not is_certain:
                self._findings.give_up(output_id, Reason.INDISTINCT)
            return is_certain

        await self._erase_where(output_id, None, is_own)

    async def _key_fields(self, source_id: int, route: QueryRoute, paths: Collection[str]) -> KeyFields:
        if not paths:
            return KeyFields(set(), set(), set())
        if source_id not in self._samples:
            topic = self._state.catalogue.by_id.get(source_id)
            self._samples[source_id] = [] if topic is None else await newest(self._fetcher, topic)
        has_record_keys = not self._keys.isdisjoint(self._findings.keys.get(source_id, ()))
        own = (await self._own(source_id)).found
        codecs = (await build_machine(route.spec, self._schemas)).codecs
        sample = self._samples[source_id]
        return await key_fields(
            paths, codecs, route.side, keys=self._keys, own=own, sample=sample, has_record_keys=has_record_keys
        )

    def _erase_by_key(self, output_id: int, prefix: bytes) -> bool:
        """Erase the rows whose key is the person's after a prefix, such as ``id=``. Return whether that is possible."""
        keys = {truncate_key(prefix + key, MAX_RECORD_KEY_BYTES) for key in self._keys}
        return self._findings.erase_keys(output_id, keys if prefix else keys | self._keys)

    def _has_part(
        self, output_id: int, prefixes: Sequence[bytes], indexes: Sequence[int], *, is_nested: bool
    ) -> Callable[[Stored], bool]:
        """Return a test for the rows whose key has the person's in one of these parts. Each part begins with its prefix."""

        def is_own(row: Stored) -> bool:
            parts = [row.key] if len(prefixes) == 1 else split_key(row.key)
            if len(row.key) == MAX_RECORD_KEY_BYTES and len(parts) <= max(indexes) + 1:  # the part may have been cut off
                self._findings.give_up(output_id, Reason.INDISTINCT)
            texts = [
                parts[at].removeprefix(prefixes[at]) for at in indexes if at < len(parts) and parts[at].startswith(prefixes[at])
            ]
            return any(text in self._keys or (is_nested and self._is_inside(text)) for text in texts)

        return is_own

    def _is_inside(self, text: bytes) -> bool:
        try:
            return not self._keys.isdisjoint(texts_in(msgspec.json.Decoder(float_hook=Decimal).decode(text)))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return False

    async def _find_rows(self, route: QueryRoute, outputs: Collection[Place], own: _Own, *, has_keys: bool = False) -> None:
        """Recompute the rows of these records, and look them up. With ``has_keys``, skip those that are erased by key."""
        self._give_up_if(outputs, own.problem)
        if not own.found.records or not outputs:
            return
        machine = await build_machine(route.spec, self._schemas)
        if isinstance(route.spec, StreamQuery):
            expected = await rows_of_filter(route.spec, machine, self._row_check, own.found.records.values())
        else:
            assert isinstance(machine, ContinuousJoin)
            expected = await rows_of_join(machine, route.side, own.found.records.values())
        for output in outputs:
            if isinstance(output, str):
                await self._find_in_table(route, output, expected)
            else:
                await self._find_in_topic(route, output, expected, self._findings.keys.get(output, ()) if has_keys else ())

    async def _find_in_topic(self, route: QueryRoute, topic_id: int, expected: Expected, erased_keys: Collection[bytes]) -> None:
        wanted = {identity for identity in expected.in_topic if identity[0] not in erased_keys}
        if not wanted:
            return
        keys = {key for key, _ in wanted}
        missing = set(wanted)
        keys_of_others = set[bytes]()

        def is_own(row: Stored) -> bool:
            identity = (row.key, expected.of_record(row.value, row.time_ms))
            missing.discard(identity)
            if identity not in wanted:
                keys_of_others.add(row.key)
            return identity in wanted

        await self._erase_where(topic_id, None if b"" in keys else keys, is_own)
        # Usually a row is missing because it was never written. But it may also have been stored in an older form.
        topic = self._state.catalogue.by_id.get(topic_id)
        may_differ = route.spec.rules_version < RULES or (topic is not None and topic.schema is not None)
        if may_differ and any(key in keys_of_others for key, _ in missing):
            self._findings.give_up(topic_id, Reason.INDISTINCT)

    async def _find_in_table(self, route: QueryRoute, namespace: str, expected: Expected) -> None:
        for key in {key for key, _ in expected.in_table}:
            entry = self._state.kv.get(namespace_prefix(namespace) + key)
            if entry is not None and (key, expected.of_table_row(entry.value)) in expected.in_table:
                self._findings.table_changes[entry.key] = (KV_DELETE, encode_delete(entry.key, entry.version))
            await trio.lowlevel.checkpoint()

    async def _clean_table(self, route: QueryRoute, keys: Collection[bytes], holding: Collection[str]) -> None:
        """Remove the rows that have one of these keys as theirs, or in a ``holding`` field. An existing query does so itself."""
        spec = route.spec
        if route.table is None or not keys or not (holding or route.keeps_keys):
            return
        row_keys = {*keys, *map(truncate_key, keys)}
        if len(key_paths(spec)) > 1:
            row_keys.update(map(field_digest, keys))
        self._findings.further_keys |= row_keys
        if route.incarnation is not None:
            return

        erased = ErasedKeys.of_keys(row_keys)
        cleaner = RowCleaner(spec, erased, {name: erased if name in holding else ErasedKeys(()) for name in stored_fields(spec)})
        prefix = namespace_prefix(route.table)
        pages = state_pages(self._state.kv, prefix)
        if not is_grouped(spec) and not isinstance(spec, StreamJoin) and len(key_paths(spec)) <= 1:  # the key is the row's
            pages = iter([[entry for key in row_keys if (entry := self._state.kv.get(prefix + key)) is not None]])
        source_ids = route.link.source_ids[0]
        has_rival = any(
            inflow.source_id not in source_ids and isinstance(spec, StreamQuery) and _may_write_same_groups(inflow.route, spec)
            for inflow in self._routes.into(route.table)
        )
        examined = 0
        for entries in pages:
            for entry in entries:
                # A row that is newer than the query's deletion is someone else's, unless an earlier erasure has rewritten it.
                is_newer = entry.version > route.link.revision
                if (is_newer and not may_be_cleaned_row(entry.value, spec)) or (change := cleaner.change(entry)) is None:
                    continue
                if is_newer and has_rival:
                    self._findings.give_up(route.table, Reason.INDISTINCT)
                else:
                    self._findings.table_changes[entry.key] = change
            examined += len(entries)
            if examined > MAX_TABLE_ROWS:
                self._findings.give_up(route.table, Reason.TOO_MANY)
                break
            await trio.lowlevel.checkpoint()
        if cleaner.unchecked:
            self._findings.give_up(route.table, Reason.INDISTINCT)


def _may_write_same_groups(route: Route, spec: StreamQuery) -> bool:
    if not isinstance(route, QueryRoute) or not isinstance(route.spec, StreamQuery) or not route.spec.is_grouped:
        return False
    names = {*spec.aggregate.group_by, *shown_fields(spec)}
    return not names.isdisjoint([*route.spec.aggregate.group_by, *shown_fields(route.spec)])


def _label_of(row: Stored) -> tuple[str, int, int] | None:
    """Return the topic, partition and offset of the record from which a pipeline has made a row."""
    match dict(decode_headers(row.headers) if row.headers else ()).get(_LABEL, b"").split():
        case [name, number, offset] if number.isdigit() and offset.isdigit() and len(number) < 20 > len(offset):
            return name.decode(errors="replace"), int(number), int(offset)
        case _:
            return None
