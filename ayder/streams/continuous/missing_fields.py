"""Warns of the fields that a continuous query uses or returns, and that a later version of its schema lacks.

Suppose that a query sums ``amount``, and that version 3 of its topic's schema removes this field. The query reads the new records
with the field's old default, or without it (``schemas/versions/newer_versions.py``), so its sum goes wrong without any error.
The same happens to a field that was renamed twice, if the newest version no longer lists the original name as an alias.

For each *source* (input topic), this module takes the schema version that the query starts from, and compares each later version
with it. A source's ``decode`` options may name that version. Otherwise it comes from the topic's *setting*, which says what
schema the topic requires. ``SchemaHistory`` holds the topic's current setting and the earlier ones, which have *ended*.

The warnings follow from the query's definition and the registry, and not from the records that a task has read. A wrong sum
therefore keeps its warning after a restart, while the query is paused, and on every node.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import attrs
import trio
from msgspec import structs

from ayder.schemas.codecs import run_schema_work
from ayder.schemas.decoding import INT64_MAX, Decode
from ayder.schemas.errors import SchemaRefused
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.registry_codecs import codec_of
from ayder.schemas.versions.field_paths import Path, fields_lost, type_at
from ayder.schemas.versions.field_types import FieldType, type_of
from ayder.schemas.versions.history import EndedSetting, SchemaHistory
from ayder.schemas.versions.newer_versions import with_names_of
from ayder.schemas.versions.subjects import Registered, SchemaContent
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, decodes_records, is_grouped
from ayder.streams.fields.expressions import segments
from ayder.streams.fields.read_options import paths_of
from ayder.streams.spec import Source

_MAX_FIELDS: Final = 100
"""Maximum number of fields to report for one source."""
_WHOLE_RECORD: Final[Path] = ()
"""A path is a tuple of nested field names. The empty one is shown as ``$``."""


@attrs.define(eq=False)
class _Comparison:
    """Compares the versions of a schema, in ascending order, with the paths that a query uses in one source."""

    first: Registered
    """The version that the query starts from."""
    decode: Decode
    paths: Sequence[Path]
    next_version: int
    missing: dict[str, int] = attrs.Factory(dict)
    """The first version that lacks each field."""
    _types: dict[Path, FieldType] = attrs.Factory(dict)
    """The type at each path, in the first version that has the path."""

    def compare(self, version: Registered) -> None:
        """Add the fields that this version lacks to ``missing``."""
        record_type = self._type_of(version)
        ignores_style = version.content.type == "proto"  # in Protobuf, ``user_id`` and ``userId`` name the same field
        for path in self.paths:
            new_type = type_at(record_type, path, ignores_style=ignores_style)
            if path not in self._types:  # no earlier version had the field, so it cannot have been lost
                if new_type is not None:
                    self._types[path] = new_type
                continue
            # The field itself may be gone, or only some of the fields that are nested in it.
            for relative_path in fields_lost(self._types[path], new_type):
                if len(self.missing) < _MAX_FIELDS:
                    field = ".".join(path + relative_path) or "$"
                    self.missing.setdefault(field, version.version)
        self.next_version = version.version + 1

    def _type_of(self, version: Registered) -> FieldType:
        """Return the type of the fields that a version's values hold, under the names that the query gives them."""
        content = version.content
        # A query that names its schema still reads a renamed field under the old name, so such a field is not missing.
        reads_old_names = self.decode.schema is not None
        is_later_version = version.id != self.first.id
        has_same_format = content.type == self.first.content.type
        if reads_old_names and is_later_version and has_same_format:
            content = _under_readers_names(self.first.content, content)
        if self.decode.message:  # the query selects one of the messages of a Protobuf schema
            content = structs.replace(content, message=self.decode.message)
        return type_of(content)


@attrs.define(eq=False)
class MissingFields:
    """Finds the warnings for one query. It remembers its progress, so that each version is compared only once."""

    _registry: SchemaRegistry
    _spec: StreamQuery | StreamJoin
    _comparisons: dict[str, _Comparison] = attrs.field(factory=dict, init=False)
    """By the name of the source."""
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    async def warnings(self) -> list[str]:
        """Return a warning for each missing field. Raises ``AyderError`` if the registry is damaged."""
        spec = self._spec
        if not decodes_records(spec):
            return []
        async with self._lock:
            if isinstance(spec, StreamQuery):
                return await self._warnings_of("source", spec.source, spec.transform.left_fields)
            left = await self._warnings_of("left", spec.left, spec.emit.left_fields)
            right = await self._warnings_of("right", spec.right, spec.emit.right_fields)
            return left + right

    async def _warnings_of(self, name: str, source: Source, returned: Sequence[str] | None) -> list[str]:
        """Return the warnings for one source. ``returned`` lists the fields that the query selects from it for its rows."""
        history = await self._registry.history(self._registry.topic_id(source.topic))
        first = self._first_version(source.decode, history)
        if first is None:
            return []
        comparison = self._comparisons.get(name)
        if comparison is None or comparison.first.id != first.id:
            paths = self._used_paths(name, source.decode, returned)
            comparison = _Comparison(first, source.decode, paths, next_version=first.version)
            self._comparisons[name] = comparison

        last_version = _last_version(first, source.decode, history)
        while comparison.next_version <= last_version:
            version = self._registry.find(first.name, comparison.next_version)
            if version is None:
                break
            # The texts are passed so that large schemas can be compared in a thread.
            await run_schema_work(partial(comparison.compare, version), first.content.text, version.content.text)
            await trio.lowlevel.checkpoint()  # a name may have many versions

        return [
            f"{name}: version {number} of schema {first.name!r} has no field {field!r}, so the query reads such records with the "
            "field's old default or without it; if the field was renamed, recreate the query with the new name"
            for field, number in comparison.missing.items()
        ]

    def _first_version(self, decode: Decode, history: SchemaHistory) -> Registered | None:
        """Return the version that the query starts from, or ``None`` if it uses no registered schema."""
        has_inline_schema = decode.writer_schema_text is not None or decode.schema_text is not None
        if has_inline_schema:
            return None
        if decode.schema is not None:
            return self._registry.find(decode.schema, decode.version)

        # The query was created before its topic had a schema. Start from the first version of it that the topic used.
        setting = history.last_setting()
        if setting is None:
            return None
        earliest_setting = setting
        for ended in history.ended:  # oldest first
            if ended.schema.name == setting.name:
                earliest_setting = ended.schema
                break
        version = history.required_version(earliest_setting, history.first_set_ms)
        return self._registry.find(setting.name, version)

    def _used_paths(self, source_name: str, decode: Decode, returned: Sequence[str] | None) -> list[Path]:
        """Return the paths that the query reads in a source, with the names that they have in the schema."""
        # A join's options start with the name of their side, as in ``left_key``. A single source counts as the left side.
        other_side_prefix = "left_" if source_name == "right" else "right_"
        # In Protobuf, ``field_aliases`` gives a top-level field the name by which the query knows it.
        schema_names = {alias: name for name, alias in decode.field_aliases.items() if isinstance(alias, str)}
        paths: list[Path] = []
        for dotted_path in paths_of(self._spec, ignored=(other_side_prefix,)):
            top_field, *nested_fields = segments(dotted_path)
            paths.append((schema_names.get(top_field, top_field), *nested_fields))

        selects_no_fields = not returned and not is_grouped(self._spec)
        if decode.schema is not None and selects_no_fields:  # then any field of the schema may be in its rows
            paths.append(_WHOLE_RECORD)
        return paths


def _under_readers_names(reader: SchemaContent, newer: SchemaContent) -> SchemaContent:
    """Return ``newer`` with each renamed field under the name that it has in ``reader``, the query's own version."""
    try:
        codec_of(with_names_of(reader, newer), Decode())  # only to check that the query can build its decoder this way
    except SchemaRefused:  # the restored names collide, so the values are read with their own
        return newer
    # Unlike the decoder, do not add removed fields back: they are the ones to report.
    return with_names_of(reader, newer, restores_removed=False)


def _last_version(first: Registered, decode: Decode, history: SchemaHistory) -> int:
    """Return an upper limit for the versions that the query reads records with."""
    settings = [*history.ended]
    if history.current is not None:
        settings.append(EndedSetting(INT64_MAX, history.current))  # as if it ended in the distant future
    # A setting may stand for the newest version, so it requires its highest version at the time when it ends.
    required = [history.required_version(setting, until_ms) for until_ms, setting in settings if setting.name == first.name]
    if required:
        return max(required)

    # The topic has never required this schema. Any version is possible if the query follows new ones, or values name their own.
    if decode.follow is not None or decode.framing == "confluent":
        return INT64_MAX
    return first.version
