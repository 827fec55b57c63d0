"""Carries out the steps of an erasure that precede its command, while nothing can make further copies.

The copies are found from the person's records, so both must go in one command: a request that fails before it can be repeated,
and nothing is left to do after it. From the first search until that command is proposed, the topics are therefore *held*. The
queries that read them write nothing, as if the erasure had been proposed already, and pipelines and dead letters wait.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import Final

import attrs
import msgspec
import trio

from ayder.broker.broker import Broker
from ayder.broker.cleaning.erasure import Derived
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.proposals import Hold
from ayder.kv.commands import namespace_prefix
from ayder.model.erasure import digest_of
from ayder.model.errors import AyderError, ErrorCode
from ayder.streams.continuous.erasure_notes import Note, Reason, Unchecked, key_of_note, note_of
from ayder.streams.continuous.record_search import find
from ayder.streams.continuous.state_store import kv_command
from ayder.streams.continuous.supervisor import StreamSupervisor
from ayder.streams.erasing.findings import Findings, Target
from ayder.streams.erasing.routes import Place, QueryRoute, Routes, keeps_keys, outputs_of
from ayder.streams.erasing.tracing import Tracer

_ROWS_EXAMINED: Final = 1000
_CHANGES_AT_ONCE: Final = 250


@attrs.frozen
class Prepared:
    """A traced erasure whose topics are still held."""

    _broker: Broker
    _findings: Findings
    _term: int
    note: Note
    spared: Sequence[str]
    """In an erasure from all topics, the re-keyed ones in which other people's copies have an erased key."""

    @property
    def keys(self) -> list[bytes]:
        """The erased keys, and the other forms that they have in outputs."""
        return sorted(self._findings.further_keys.union(*self._findings.keys.values()))

    @property
    def copies(self) -> dict[int, tuple[int, ...]]:
        return self._findings.offsets()

    def topic_ids(self) -> list[int]:
        """Return the topics to erase by key. A queue may have got a dead-letter topic since they were traced."""
        return Routes(self._broker.state).with_same_keys(self._findings.keys, avoiding=self._findings.rekeyed)

    async def write(self, token: bytes) -> Derived:
        """Remove the rows of tables, and store the note under ``token``. This may be repeated. Raises ``AyderError``."""
        proposer = self._broker.proposer
        commands = list(self._findings.table_changes.values())
        has_note = bool(self.note.other_fields or self.note.unchecked)
        if has_note:
            commands.append(kv_command(key_of_note(token), msgspec.json.encode(self.note)))
        for count, (tag, body) in enumerate(commands, 1):
            if count % _CHANGES_AT_ONCE and count < len(commands):
                proposer.submit(tag, body, None, purpose=Purpose.DELETION)
            else:
                await self._execute(tag, body)
        purges_kv = self._findings.has_deleted_queries or bool(self._findings.table_changes)
        return Derived(self.copies, token if has_note else b"", purges_kv)

    async def _execute(self, tag: int, body: bytes) -> None:
        try:
            await self._broker.proposer.execute_encoded(tag, body, purpose=Purpose.DELETION)
        except AyderError as error:
            if error.code is not ErrorCode.CAS_MISMATCH:  # a user has replaced the row, which is then theirs
                raise

    def require_same_term(self) -> None:
        """Raise ``AyderError`` (no_quorum) if another leader may have run the queries meanwhile."""
        if self._broker.driver.consensus.current_term != self._term:
            raise AyderError(ErrorCode.NO_QUORUM, "the leader has changed, so no record was erased", leader_url=None)


@asynccontextmanager
async def prepared(broker: Broker, streams: StreamSupervisor, target: Target) -> AsyncIterator[Prepared]:
    """Trace an erasure, and hold its topics until the block exits. Raises ``AyderError`` and ``KvDamaged``."""
    state = broker.state
    term = broker.driver.consensus.current_term
    routes = Routes(state)
    places = routes.downstream([*target.topic_ids, *target.namespaces])
    followed = [route for place in places for route in routes.of(place)]
    searched = routes.downstream(output for route in followed if not keeps_keys(route) for output in outputs_of(route))
    with broker.proposals.holding(Hold(_topics_among(places), _topics_among(searched))):
        if searched or any(isinstance(route, QueryRoute) for route in followed):
            await _until_applied(broker)
            routes = Routes(state)
        tracer = Tracer(state, streams.fetcher, streams.schemas, streams.row_check, routes, target.keys)
        findings = await tracer.trace(target, _left_by_earlier(state, target.keys))
        spared = await _spared(state, streams.fetcher, target, findings) if target.is_all_topics else []
        yield Prepared(broker, findings, term, _note_of(state, target, findings), spared)


def _topics_among(places: Sequence[Place]) -> set[int]:
    return {place for place in places if isinstance(place, int)}


async def _spared(state: StateMachine, fetcher: Fetcher, target: Target, findings: Findings) -> list[str]:
    names = []
    for topic_id in sorted(findings.rekeyed):
        if (topic := state.catalogue.by_id.get(topic_id)) is not None:
            found = await find(fetcher, topic, target.keys)
            if not found.is_complete or found.records.keys() - findings.copies.get(topic_id, {}).keys():
                names.append(topic.name)
    return names


async def _until_applied(broker: Broker) -> None:
    """Wait until the rows, and the deletions of queries, that were on their way when the topics were held have been applied."""
    with trio.move_on_after(broker.proposer.timeout_s):
        for _ in range(2):  # a transaction is only proposed the first time
            flushed = trio.Event()
            broker.proposals.call_after_queued(flushed.set)
            await flushed.wait()
        return
    raise AyderError(ErrorCode.OVERLOADED, "nothing was erased, because earlier writes are still in progress", retry_after=1)


def _left_by_earlier(state: StateMachine, keys: Collection[bytes]) -> dict[Place, Reason]:
    """Return what earlier erasures of these keys could not check. Their records are gone, so tracing would not find it again."""
    digests = {salt: {digest_of(salt, key) for key in keys} for salt in {erasure.salt for erasure in state.erasures.known}}
    unchecked: dict[Place, Reason] = {}
    for erasure in reversed(state.erasures.known):
        if not digests[erasure.salt].isdisjoint(erasure.digests):
            note = note_of(state, erasure)
            unchecked |= {item.output: item.reason for item in note.unchecked if _has_rows(state, item.output, note.revision)}
    return unchecked


def _note_of(state: StateMachine, target: Target, findings: Findings) -> Note:
    other_fields = {}
    for incarnation, holds_key in findings.fields.items():
        if names := [name for name, holds in holds_key.items() if not holds]:
            other_fields[incarnation] = names
    vouched = {*target.namespaces, *target.named_ids}
    unchecked = [
        Unchecked(place, reason)
        for place, reason in findings.unchecked.items()
        if place in findings.reached and place not in vouched and _has_rows(state, place, state.kv.revision)
    ]
    return Note(other_fields, unchecked, state.kv.revision)


def _has_rows(state: StateMachine, place: Place, revision: int) -> bool:
    """Return whether a topic has records, or a table may have a row from before ``revision``."""
    if isinstance(place, str):
        page = state.kv.page(namespace_prefix(place), b"", _ROWS_EXAMINED, 1 << 20)
        return page.next_after is not None or any(entry.version <= revision for entry in page.entries)
    topic = state.catalogue.by_id.get(place)
    return topic is not None and any(partition.log_start_offset < partition.next_offset for partition in topic.partitions)
