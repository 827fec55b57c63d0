"""The codec of a query's source that names a registered schema, which changes with the version that the records have.

``scheduler.execute`` calls ``select`` before it feeds a batch, and feeds only the records that the selected codec is for.

A continuous query *stops* instead of dropping or misreading the records of another version. It fails, without committing them,
if a newer version lacks a field that it needs, or if its rules are older than version 5 and decode a record wrongly. Resuming it
*accepts* the versions that existed when it stopped: their highest id is kept in the query's ``reason``.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import attrs

from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.codecs import run_schema_work
from ayder.schemas.confluent import HEADER_BYTES, header_for
from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.schemas.history import NO_HISTORY, SchemaHistory
from ayder.schemas.newer_versions import removed_paths
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.version_codecs import FirstFit, VersionCodecs
from ayder.streams.machine import Batch

_CACHED_CODECS: Final = 8
_ACCEPTANCE: Final = re.compile(r"schema versions up to id (\d+) are accepted$")
"""The end of a query's ``reason``. It is stored and parsed: never reword it."""


def reason_after_resume(reason: str) -> str:
    """Return the ``reason`` that a query with this one has once it is paused or resumed."""
    return match[0] if (match := _ACCEPTANCE.search(reason)) else ""


def accepted_id(reason: str) -> int:
    """Return the highest schema id that a running query with this ``reason`` does not stop for."""
    return int(match[1]) if (match := _ACCEPTANCE.search(reason)) else 0


@attrs.frozen
class StopConditions:
    """When a continuous query stops for a version with an id above ``accepted_id``."""

    accepted_id: int
    needed_paths: Sequence[Sequence[str]]
    has_old_rules: bool


@attrs.define(eq=False)
class VersionedCodec:
    """Decodes the values of the batch that was last selected."""

    _registry: SchemaRegistry
    _topic: str
    _versions: VersionCodecs
    _stops: StopConditions | None
    _old_codec: Codec
    """How rules before version 5 decode every record."""
    first: Codec | None = None
    """The codec that is tried first on the selected records."""
    _selected: Codec = FirstFit(())
    _revision: object = None
    _history: SchemaHistory = NO_HISTORY
    _newer_ids: dict[bytes, int] = attrs.field(factory=dict)
    """The id of each version after the reader, by its Confluent header."""
    _codecs: dict[int, tuple[Codec, Codec | None]] = attrs.field(factory=dict)
    """Values for ``_selected`` and ``first``, by the key that ``_leading`` returns."""

    def decode(self, value: bytes, /) -> object:
        return self._selected.decode(value)

    def decode_leading(self, values: Sequence[bytes]) -> list[Any] | None:
        must_compare = isinstance(self._selected, _Compared) and not self._selected.trusts_old
        decode = None if must_compare else getattr(self.first, "decode_leading", None)
        return None if decode is None else decode(values)

    def select(self, batch: Batch) -> int:
        """Switch to the codec of the first record, and return how many records it is for. If 0, await ``prepare`` and repeat."""
        key, count = self._leading(batch)
        if key not in self._codecs or self._is_outdated():
            return 0
        self._selected, self.first = self._codecs[key]
        return count

    async def prepare(self, batch: Batch) -> None:
        """Build the codec of the first record. Raises ``AyderError`` (schema_mismatch) if the query must stop."""
        registry, reader = self._registry, self._versions.reader
        if self._is_outdated():
            self._revision = registry.history_revision(self._topic)
            self._history = await registry.history(self._topic)
            subject = registry.directory().subjects.get(reader.name)
            newer = () if subject is None else subject.versions[reader.version :]
            self._newer_ids = {header_for(entry.id): entry.id for entry in newer}
            self._codecs.clear()
        key, _ = self._leading(batch)
        if self._versions.decode.framing == "none":
            codec = await self._versions.at(self._history, batch.arrivals[0])
        else:
            codec = await self._versions.of([registry.with_id(key) or reader])
        if len(self._codecs) >= _CACHED_CODECS:
            self._codecs.clear()
        self._codecs[key] = await self._guarded(codec), codec.candidates[0].codec if codec.candidates else None

    def _is_outdated(self) -> bool:
        """Return whether the history must be loaded. Only a continuous query reads records that are newer than its start."""
        if self._versions.follows:
            return self._revision != self._registry.history_revision(self._topic)
        return self._revision is None

    def _leading(self, batch: Batch) -> tuple[int, int]:
        """Return the first record's key, and how many leading records have it. A key is a period, a newer schema's id, or 0."""
        count, changes = len(batch.values), self._history.changes
        if self._versions.decode.framing == "none":
            period = self._history.period(batch.arrivals[0])
            return period, count if period == len(changes) else bisect_left(batch.arrivals, changes[period], hi=count)
        if not self._newer_ids:
            return 0, count
        ids = (self._newer_ids.get(value[:HEADER_BYTES], 0) for value in batch.values)
        first = next(ids)
        return first, next((index for index, other in enumerate(ids, 1) if other != first), count)

    async def _guarded(self, codec: FirstFit) -> Codec:
        """Apply the stop conditions to a codec."""
        stops, reader = self._stops, self._versions.reader
        others = [candidate.writer.id for candidate in codec.candidates if candidate.writer.id != reader.id]
        if stops is None or not others or max(others) <= stops.accepted_id:
            return codec.candidates[0].codec if len(codec.candidates) == 1 else codec
        writer, _, result = codec.candidates[0]
        find_removed = partial(removed_paths, reader.content, result, stops.needed_paths)
        if removed := await run_schema_work(find_removed, reader.content.text, result.text):
            raise self._stop(f"version {writer.version} has no field {removed[0]!r}", "they are read without that field")
        if not stops.has_old_rules:
            return codec
        stop = partial(self._stop, "the query's rules would drop or misread them", "they are read with their own version")
        return _Compared(self._old_codec, codec, stop, trusts_old=writer.id == reader.id)

    def _stop(self, problem: str, consequence: str) -> AyderError:
        return AyderError(
            ErrorCode.SCHEMA_MISMATCH,
            f"topic {self._topic!r} has records of another version of schema {self._versions.reader.name!r}, and {problem}; none "
            f"was skipped. If you resume the query, {consequence}, and "
            f"schema versions up to id {self._registry.directory().next_id - 1} are accepted",
        )


@attrs.frozen
class _Compared:
    """Decodes with the codec of older rules, and stops the query where that would drop or misread a record."""

    _old: Codec
    _correct: Codec
    _stop: Callable[[], AyderError]
    trusts_old: bool
    """Whether ``_old`` has the right writer's schema, so that it can drop a record but not misread one."""

    def decode(self, value: bytes, /) -> object:
        try:
            decoded = self._old.decode(value)
        except Undecodable:
            self._correct.decode(value)  # raises for a value that no version can decode
            raise self._stop() from None
        try:
            is_right = self.trusts_old or _is_part_of(decoded, self._correct.decode(value))
        except Undecodable:
            return decoded
        if not is_right:
            raise self._stop()
        return decoded


def _is_part_of(value: object, whole: object) -> bool:
    """Return whether two decoded values are equal, apart from fields that only ``whole`` has."""
    if isinstance(value, dict) and isinstance(whole, dict):
        return all(name in whole and _is_part_of(item, whole[name]) for name, item in value.items())
    if isinstance(value, list) and isinstance(whole, list):
        return len(value) == len(whole) and all(map(_is_part_of, value, whole))
    return value == whole or (not isinstance(value, str) and str(value) == str(whole))  # NaN, or a float and its ``Decimal``
