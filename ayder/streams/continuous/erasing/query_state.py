"""Removes erased keys from the stored state and the table of a continuous query.

An *erasure* removes the records with certain keys from a topic. A query that has read them may still hold copies in three places:

* its groups;
* its *events*, which are the records that a join has buffered while they wait for a match;
* its *table*, the KV namespace to which it writes rows.

Before the query continues, the leader scans those of them that the erasure concerns. An event is deleted if one of its owners is
erased. ``values.py`` and ``table_rows.py`` have the rules for groups and rows.

The changes are committed as *steps*, the query's numbered atomic updates. Every member therefore applies them, and any step
computed from the older state is rejected. The last step stores a marker with the log index of the last erasure processed
(``broker/cleaning/erasure_streams.py``).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs
import msgspec
import trio

from ayder.broker.cleaning.erasure_streams import (
    UncheckedRows,
    mark_key,
    pending_erasures,
    report_prefix,
)
from ayder.broker.reading.erasure_mask import ErasedRecords
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.broker.writing.entry_size import encoded_size
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import UNCHECKED_ROWS, namespace_prefix
from ayder.kv.state_machine import KvStateMachine
from ayder.model.commands import ErasingStep
from ayder.model.erasure import Erasure
from ayder.model.owners import owners_in, owners_of_copy
from ayder.model.records import partition_uid
from ayder.streams.continuous.erasing.fence import ErasureFence
from ayder.streams.continuous.erasing.notes import note_of
from ayder.streams.continuous.erasing.routes import writer_of
from ayder.streams.continuous.erasing.table_rows import RowCleaner, in_declared_fields
from ayder.streams.continuous.erasing.values import ErasedKeys, ErasedOwners, clean_accumulator, clean_group
from ayder.streams.continuous.group_state import FIRST_SPILL, owners_of
from ayder.streams.continuous.join import partners_of
from ayder.streams.continuous.join_buffer import BufferedEvent, JoinBuffer
from ayder.streams.continuous.join_state import JoinMetadata, decode_event
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, table_of
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.continuous.state_store import LogCommand, kv_command, operator_state, state_key, state_pages
from ayder.streams.continuous.steps import MAX_STEP_CHANGES
from ayder.streams.join.windowed_join import key_parts
from ayder.streams.scheduler import SLICE_S

logger = logging.getLogger("ayder.streams")

_STEP_TIMEOUT_MS: Final = 10_000
_MAX_STEP_BYTES: Final = 256 << 10


class StepRejected(Exception):
    """Another step was applied while the query's state was being scanned, so the scan must restart."""


@attrs.define(slots=True, eq=False)
class StateEraser:
    """Removes erased keys from the state of one query. The query must not run concurrently."""

    state: StateMachine
    proposer: Proposer
    erased: ErasedRecords
    """Its ``done_index`` is the log index up to which erasures are complete on this node."""
    store: KvStateMachine
    stream: Stream
    """The query's replicated definition and progress."""
    fence: ErasureFence
    """Stops the scan if another erasure is proposed meanwhile."""
    _seq: int = 0
    """Sequence number of the query's last step."""
    _metadata: bytes = b""
    """The counters and watermark that each step stores."""
    _commands: list[LogCommand] = attrs.field(factory=list)
    """Commands buffered for the next step."""

    async def run(self) -> None:
        """Apply the query's pending erasures.

        May raise ``TaskOutdated``, ``StepRejected``, ``AyderError``, ``KvDamaged`` or ``SpecRefused``.
        """
        stream = self.stream
        erasures = pending_erasures(self.state, stream, self.erased.done_index)
        if not erasures:
            return
        self._seq = stream.seq
        self._metadata = stream.metadata
        if stream.metadata:  # otherwise the query has no state yet
            await self._erase(decode_spec(stream.spec), erasures)
        marker = erasures[-1].index.to_bytes(8, "big")
        self._commands.append(kv_command(mark_key(stream.incarnation), marker))
        await self._step()

    async def _erase(self, spec: StreamQuery | StreamJoin, erasures: Sequence[Erasure]) -> None:
        by_field = in_declared_fields(spec, writer_of(self.stream.spec), erasures)
        for erasure in erasures:
            if erasure.owned is None:  # it applies to every field that its note does not spare
                for path in by_field.keys() - note_of(self.state, erasure).other_fields.get(self.stream.incarnation, ()):
                    by_field[path].append(erasure)
        in_fields = {path: ErasedKeys(of_field) for path, of_field in by_field.items()}
        if isinstance(spec, StreamJoin):
            await self._erase_from_events(spec, erasures, in_fields)
        elif spec.is_grouped and any(in_fields.values()):
            await self._erase_from_groups(spec, in_fields)

        if (table := table_of(spec)) is not None:
            cleaner = RowCleaner(self.state, spec, erasures, in_fields, self.stream.topic_ids)
            async for commands in cleaner.changes():
                for command in commands:
                    await self._add(command)
            if cleaner.unchecked:
                await self._report(UncheckedRows(self.stream.name, table.namespace, cleaner.unchecked), erasures)

    def _record_keys(self, erasures: Sequence[Erasure], side: int) -> ErasedKeys:
        """Return the keys that are erased from one of the query's sources."""
        return ErasedKeys(erasure for erasure in erasures if side in self.stream.sides_of(erasure.key_topic_ids))

    async def _report(self, report: UncheckedRows, erasures: Sequence[Erasure]) -> None:
        """Store a report for each of ``erasures``, and delete the reports of erasures that are no longer tracked."""
        logger.warning(
            "an erasure could not check table rows whose keys are shortened; delete the table and recreate the query",
            extra={"stream": report.stream, "rows": report.rows},
        )
        oldest_tracked = report_prefix(self.state.erasures.known[0].index)
        for entries in state_pages(self.store, namespace_prefix(UNCHECKED_ROWS)):
            for entry in entries:
                if entry.key < oldest_tracked:  # reports sort by the log index of their erasure
                    await self._add(kv_command(entry.key, None))
            await trio.lowlevel.checkpoint()

        for erasure in erasures:
            await self._add(kv_command(report_prefix(erasure.index) + report.stream.encode(), msgspec.json.encode(report)))

    async def _erase_from_groups(self, spec: StreamQuery, in_fields: Mapping[str, ErasedKeys]) -> None:
        """Delete or rewrite the stored groups that hold an erased key.

        A large group keeps some values in further entries, called *spills* (``group_state.py``). Each spill has an *owner*
        number, which its group lists. Spills sort after all groups, so by then it is known which groups remain.
        """
        in_key_fields = [in_fields[path] for path in spec.aggregate.group_by]
        measures = [(measure.op, in_fields.get(measure.field or "", ErasedKeys(()))) for measure in spec.aggregate.measures]
        kept_owners: set[int] = set()
        for page in operator_state(self.store, self.stream.incarnation):
            pause_at = time.perf_counter() + SLICE_S
            for number, packed in page:
                stored = unpack(packed)
                if number < FIRST_SPILL:
                    cleaned = clean_group(stored, in_key_fields, measures)
                    if cleaned is not None:
                        kept_owners.update(owners_of(stored))
                else:
                    cleaned = _clean_spill(stored, measures, kept_owners)

                if cleaned is None:
                    await self._add(self._state_command(number, None))
                elif cleaned != stored:
                    await self._add(self._state_command(number, pack(cleaned)))
                if time.perf_counter() > pause_at:
                    await trio.lowlevel.checkpoint()
                    pause_at = time.perf_counter() + SLICE_S
            await trio.lowlevel.checkpoint()

    async def _erase_from_events(
        self, spec: StreamJoin, erasures: Sequence[Erasure], in_fields: Mapping[str, ErasedKeys]
    ) -> None:
        """Delete the records that a join has buffered, if they have been erased or a declared join key is erased.

        The oldest joins buffered records without their keys, so there is no telling whether those match. They are all deleted
        if they came from an erased topic.
        """
        in_record_keys = [self._record_keys(erasures, side) for side in (0, 1)]
        in_join_key = [in_fields[path] for path in spec.on.left]
        copies = {(uid, offset) for erasure in erasures for uid, offsets in erasure.copies.items() for offset in offsets}
        topic_ids = [
            [topic_id for topic_id in self.stream.topic_ids if side in self.stream.sides_of({topic_id})] for side in (0, 1)
        ]

        owners = ErasedOwners(erasures)
        salt = self.state.erasures.owner_salt

        def is_erased(event: BufferedEvent) -> bool:
            if owners_in(salt, event.owners):
                return any(
                    owners.matches(owners_of_copy(salt, topic_id, b"", event.owners)) for topic_id in topic_ids[event.side]
                )
            if any((partition_uid(topic_id, event.partition), event.offset) in copies for topic_id in topic_ids[event.side]):
                return True
            if any(erased.matches_value(part) for erased, part in zip(in_join_key, key_parts(event.written_key), strict=False)):
                return True
            erased = in_record_keys[event.side]
            return bool(erased) if event.record_key is None else event.record_key != b"" and erased.matches(event.record_key)

        emitted = await self._emitted_partners(spec)
        for page in operator_state(self.store, self.stream.incarnation):
            for number, packed in page:
                if is_erased(decode_event(number, packed)):
                    await self._add(self._state_command(number, None))
                    self._correct_emitted_pairs(number, was_emitted=number in emitted)
            await trio.lowlevel.checkpoint()

    async def _emitted_partners(self, spec: StreamJoin) -> set[int]:
        """Return the numbers of the partners that a join would skip when it continues.

        A join emits one row for each *partner* of its newest event, that is, each matching event of the other input. If a step
        fills up after 3 of 5 partners, the join stores ``emitted_pairs = 3``, and later skips the first 3. If one of those is
        deleted, the count must become 2, or the join would skip a partner that it has not emitted.
        """
        metadata = JoinMetadata(*unpack(self._metadata))
        if metadata.emitted_pairs is None:
            return set()
        entry = self.store.get(state_key(self.stream.incarnation, metadata.newest_number))
        assert entry is not None
        newest = decode_event(metadata.newest_number, entry.value)
        same_key = JoinBuffer()
        for page in operator_state(self.store, self.stream.incarnation):
            for number, packed in page:
                event = decode_event(number, packed)
                if event.key == newest.key:
                    same_key.add(event)
            await trio.lowlevel.checkpoint()
        partners = partners_of(newest, same_key, spec)
        return {partner.number for partner in partners[: metadata.emitted_pairs]}

    def _correct_emitted_pairs(self, deleted_number: int, *, was_emitted: bool) -> None:
        """Correct the join's count of emitted partners, in the same step as the deletion of an event."""
        metadata = JoinMetadata(*unpack(self._metadata))
        if deleted_number == metadata.newest_number:
            emitted_pairs = None  # there is nothing left to continue
        elif was_emitted:
            assert metadata.emitted_pairs is not None  # the newest event is scanned last, so it has not been deleted yet
            emitted_pairs = metadata.emitted_pairs - 1
        else:
            return
        self._metadata = pack(metadata._replace(emitted_pairs=emitted_pairs).dump())

    def _state_command(self, number: int, packed: bytes | None) -> LogCommand:
        return kv_command(state_key(self.stream.incarnation, number), packed)

    async def _add(self, command: LogCommand) -> None:
        """Buffer a command. If the buffer has no space for it, first commit the buffered commands as one atomic update."""
        is_full = len(self._commands) >= MAX_STEP_CHANGES or encoded_size([*self._commands, command]) > _MAX_STEP_BYTES
        if is_full and self._commands:
            await self._step()
        self._commands.append(command)

    async def _step(self) -> None:
        commands = self._commands
        self._commands = []
        self.fence.check()
        self._seq += 1
        next_offsets: dict[int, int] = {}  # no record was read
        step = ErasingStep(self.stream.name, self.stream.incarnation, self._seq, next_offsets, self._metadata, len(commands))
        if not await self.proposer.step(step, commands, timeout_ms=_STEP_TIMEOUT_MS):
            raise StepRejected("another step was applied while erased keys were being removed from the query's state")


def _clean_spill(entry: Any, measures: Sequence[tuple[str, ErasedKeys]], kept_owners: set[int]) -> Any:
    """Return a spill without the erased values, or ``None`` if its group has been deleted."""
    owner, measure_index, values = entry
    if owner not in kept_owners:
        return None
    op, erased = measures[measure_index]
    return (owner, measure_index, clean_accumulator(op, values, erased))
