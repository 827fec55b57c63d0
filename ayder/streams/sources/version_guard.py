"""Stops a continuous query before it reads records whose version of the schema lacks a field that it needs.

The *reader* is the schema version that the query was created with, and a record's *writer* is the version that it was written
with. The query fails, without committing a record, if the writer lacks a field that the query needs. For example, the query sums
``total``, and version 2 has removed that field.

Resuming the query *accepts* the versions that existed when it stopped. Their highest id is part of the error message, which is
stored as the query's ``reason``. A field that an accepted version lacks no longer stops the query, but
``streams/continuous/missing_fields.py`` warns of it.

A record rarely says which version wrote it. Records with the same possible writers share a ``FirstFit`` codec, which has a
``Candidate`` for each of these writers. ``candidate.result`` is the schema that its values have after decoding. Where possible,
decoding undoes renames. Otherwise the values keep the writer's *own names*, and a renamed field counts as removed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

import attrs
import trio

from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.codecs import run_schema_work
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.topics.version_codecs import Candidate, FirstFit, is_same_schema
from ayder.schemas.versions.newer_versions import removed_paths, with_names_of
from ayder.schemas.versions.subjects import Registered, SchemaContent

_ACCEPTANCE: Final = re.compile(r"schema versions up to id (\d+) are accepted$")
"""The end of a query's ``reason``. It is stored and parsed: never reword it."""
_RECORD_ACCEPTANCE: Final = re.compile(r"the key of record (\d+):(\d+) is deleted(, and schema versions .*)?$")
"""The same, for a query by record key that has stopped at a record (``streams/continuous/upserting_query.py``)."""


def reason_after_resume(reason: str) -> str:
    """Return the part of a stopped query's ``reason`` that it keeps when it is paused or resumed."""
    match = _RECORD_ACCEPTANCE.search(reason) or _ACCEPTANCE.search(reason)
    return match[0] if match else ""


def record_acceptance(partition: int, offset: int, reason: str) -> str:
    """Return the end of the ``reason`` of a query that stops at a record. It keeps the schemas that ``reason`` has accepted."""
    match = _ACCEPTANCE.search(reason)
    return f"the key of record {partition}:{offset} is deleted" + (f", and {match[0]}" if match else "")


def accepted_record(reason: str) -> tuple[int, int] | None:
    """Return the partition and offset of the record that no longer stops a running query with this ``reason``."""
    match = _RECORD_ACCEPTANCE.search(reason)
    return (int(match[1]), int(match[2])) if match else None


def accepted_id(reason: str) -> int:
    """Return the highest schema id that a running query with this ``reason`` has accepted, or 0 if there is none."""
    match = _ACCEPTANCE.search(reason)
    return int(match[1]) if match else 0


@attrs.frozen
class StopConditions:
    """The properties of a continuous query that decide whether it stops for a schema version."""

    accepted_id: int
    """The query stops only for versions with a higher id."""
    needed_paths: Sequence[Sequence[str]]
    """The fields that the query needs, each as a path such as ``("customer", "id")``."""


@attrs.define(eq=False, kw_only=True)
class VersionGuard:
    """Checks each codec of one input topic against the query's stop conditions, before the codec is first used."""

    _registry: SchemaRegistry
    _topic: str
    _schema_name: str | None
    _stops: StopConditions
    _removed_cache: dict[tuple[int, bool], list[str]] = attrs.field(init=False, factory=dict)
    """The results of ``_removed_paths``, by the writer's id and whether its records keep their own field names."""

    async def check(self, codec: FirstFit, reader: Registered, newer_ids: Iterable[int]) -> None:
        """Raise ``AyderError`` (schema_mismatch) if the records that ``codec`` decodes lack a needed field.

        ``codec.candidates`` has the records' possible writers, the most likely one first. ``newer_ids`` has the ids of all
        versions after the reader, oldest first.
        """
        other_ids = [candidate.writer.id for candidate in codec.candidates if candidate.writer.id != reader.id]
        are_all_writers_accepted = all(schema_id <= self._stops.accepted_id for schema_id in other_ids)
        if are_all_writers_accepted:
            return

        # Check only the most likely writer. The others are tried only for values that it cannot decode, and there may be none.
        candidate = codec.candidates[0]
        writer = candidate.writer
        removed = await self._removed_paths(reader, writer, decoded_schema=candidate.result)
        unaccepted = await self._unaccepted_paths(removed, reader, candidate, newer_ids)
        if unaccepted:
            raise self._error(f"version {writer.version} has no field {unaccepted[0]!r}", "they are read without that field")

    async def _unaccepted_paths(
        self, removed: list[str], reader: Registered, candidate: Candidate, newer_ids: Iterable[int]
    ) -> list[str]:
        """Return the paths in ``removed``, except those that an accepted version already lacked."""
        accepted_ids = [schema_id for schema_id in newer_ids if schema_id <= self._stops.accepted_id]
        # If a candidate neither converts nor renames, ``VersionCodecs`` uses the writer's own schema object as its ``result``.
        has_own_names = candidate.result is candidate.writer.content
        for schema_id in reversed(accepted_ids):
            if not removed:
                break
            accepted = self._registry.with_id(schema_id)
            if accepted is None:
                continue
            # Read it in the same way as the candidate, so that a renamed field counts as removed in both or in neither.
            if has_own_names:
                already_removed = await self._removed_paths(reader, accepted, decoded_schema=accepted.content)
            else:
                already_removed = await self._removed_paths(reader, accepted)
            removed = [path for path in removed if path not in already_removed]
        return removed

    async def _removed_paths(
        self, reader: Registered, writer: Registered, *, decoded_schema: SchemaContent | None = None
    ) -> list[str]:
        """Return the needed paths that the reader has, but the writer's decoded records lack.

        ``decoded_schema`` is the schema of those records. It defaults to the writer's schema with its renames undone.
        """

        def find_removed() -> list[str]:
            if decoded_schema is not None:
                decoded = decoded_schema
            elif is_same_schema(writer, reader):  # two versions of one schema
                decoded = with_names_of(reader.content, writer.content)
            else:
                decoded = writer.content
            return removed_paths(reader.content, decoded, self._stops.needed_paths)

        has_own_names = decoded_schema is writer.content  # the same test as in ``_unaccepted_paths``
        key = (writer.id, has_own_names)
        if key not in self._removed_cache:
            self._removed_cache[key] = await run_schema_work(find_removed, reader.content.text, writer.content.text)
            await trio.lowlevel.checkpoint()  # the caller may be looping over many versions
        return self._removed_cache[key]

    def _error(self, problem: str, consequence: str) -> AyderError:
        newest_id = self._registry.directory().next_id - 1
        return AyderError(
            ErrorCode.SCHEMA_MISMATCH,
            f"topic {self._topic!r} has records of another version of schema {self._schema_name!r}, and {problem}; "
            f"none was skipped. If you resume the query, {consequence}, and "
            f"schema versions up to id {newest_id} are accepted",
        )
