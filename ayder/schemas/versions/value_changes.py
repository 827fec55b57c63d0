"""Finds out whether a schema version changes stored values, by writing samples with earlier versions and reading them with it.

A version can be able to decode stored values and still change them. Here the new version is the *reader*, and each earlier one is
a *writer*. Protobuf lets an ``int64`` field become an ``int32``, which truncates large numbers. The registry refuses such
``misreadings``. Other ``value_changes``, such as the rounding when an Avro ``long`` becomes a ``double``, get a warning.

A field that is added, removed or renamed is not a change. A value that differs or cannot be read is one. The number of samples
is limited, so changes in a very large schema may be missed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from ayder.schemas.avro.names import definitions
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.avro.value_changes import avro_changes
from ayder.schemas.changed_value import Change
from ayder.schemas.versions.compatibility import messages_by_name
from ayder.schemas.versions.history import MAX_WRITERS
from ayder.schemas.versions.protobuf_changes import protobuf_changes
from ayder.schemas.versions.subjects import Registered, SchemaContent
from ayder.schemas.worker import in_worker

_MAX_CHANGES: Final = 100
_MAX_VALUES: Final = 200_000
"""Approximate number of field values to try, shared among the earlier versions."""
_MAX_SEARCHED_CHARACTERS: Final = 2 << 20
"""How much schema text a registration searches for earlier uses of a field's name or number."""


async def versions_to_try(find: Callable[[int], Registered | None], latest: int, content: SchemaContent) -> list[Registered]:
    """Return the versions whose stored values ``content`` is most likely to change, newest first. ``find`` looks one up.

    Trying all versions would take too long, so these are chosen:

    * The recent versions.
    * The first version, whose values need the most defaults.
    * For each *field key* (an Avro name or a Protobuf number) that ``content`` adds or drops, the last version that had it. An
      old alias could otherwise be dropped, or an old number reused, with no warning.
    """
    chosen: list[Registered] = []
    keys_to_find: set[str] = set()
    searched_characters = 0
    for number in range(latest, 0, -1):
        is_recent = latest - number < MAX_WRITERS
        is_always_tried = is_recent or number == 1
        is_within_limits = len(chosen) < 2 * MAX_WRITERS and searched_characters < _MAX_SEARCHED_CHARACTERS
        is_searching = bool(keys_to_find) and is_within_limits
        if not (is_always_tried or is_searching):
            continue

        version = find(number)
        if version is None:  # the schema has just been deleted
            break
        if number == latest and latest > MAX_WRITERS:  # with fewer versions, all are tried anyway
            new_keys = await _keys_of(content, with_aliases=True)
            latest_keys = await _keys_of(version.content, with_aliases=True)
            keys_to_find = new_keys.symmetric_difference(latest_keys)

        found_keys: set[str] = set()
        if keys_to_find:
            # This version is the writer, and Avro ignores a writer's aliases.
            found_keys = keys_to_find & await _keys_of(version.content, with_aliases=False)
            keys_to_find -= found_keys
            searched_characters += len(version.content.text)
        if is_always_tried or found_keys:
            chosen.append(version)
    return chosen


async def _keys_of(content: SchemaContent, *, with_aliases: bool) -> set[str]:
    return await in_worker(partial(_field_keys, content, with_aliases=with_aliases))


def _field_keys(content: SchemaContent, *, with_aliases: bool) -> set[str]:
    """Return what identifies a schema's fields in other versions: their names in Avro, and their numbers in Protobuf.

    Registration uses these to find old versions that had a field's name or number, and so should be tried as writers.
    """
    if content.type == "proto":
        messages = messages_by_name(content.compiled)
        return {f"{name}.{field.number}" for name, message in messages.items() for field in message.field}

    keys = set()
    for definition in definitions(checked_schema(content.text)).values():
        for field in definition.get("fields", ()):
            keys.add(field["name"])
            if with_aliases:
                keys.update(field.get("aliases", ()))
    return keys


async def value_changes(reader: SchemaContent, earlier: Sequence[Registered], *, tries_json: bool = False) -> list[str]:
    """Return a message for each field whose values change. ``earlier`` has the versions to write with, newest first.

    ``tries_json`` also tries Protobuf's JSON encoding, which identifies fields by name instead of by number.
    """
    writers = [writer for writer in earlier if writer.content.type == reader.type]
    if not writers:
        return []
    contents = [writer.content for writer in writers]
    newest = contents[0]
    max_values = _MAX_VALUES // len(writers)
    by_path: dict[str, str] = {}  # only the first change found for each field

    def collect(changes: Iterator[Change], version: int) -> None:
        for path, description, _misread_field in changes:
            if len(by_path) == _MAX_CHANGES:
                return
            by_path.setdefault(path, f"{path}: in a value of version {version}, {description}")

    for writer in writers:
        if reader.type == "avro":
            # Comparing with what the newest version reads also shows changed defaults of fields that the writer lacks.
            changes = avro_changes(reader.text, writer.content.text, newest.text, max_values)
        else:
            # The other versions tell a renamed field from a new one that reuses its number.
            changes = protobuf_changes(reader, writer.content, contents, max_values, tries_json=tries_json)
        # ``changes`` is a generator, so the samples are tried in the worker thread that consumes it.
        await in_worker(partial(collect, changes, writer.version))
    return list(by_path.values())


async def misreadings(reader: SchemaContent, earlier: Sequence[Registered]) -> list[str]:
    """Return a message for each field that a Protobuf version would misread. ``earlier`` is as for ``value_changes``.

    A misreading that the newest version already makes is left out, or it would prevent every further version.
    """
    writers = [writer for writer in earlier if writer.content.type == "proto"]
    found = await _misreadings(reader, writers, versions_tried=len(writers))
    if found:
        newest, *older = writers
        for known in await _misreadings(newest.content, older, versions_tried=len(writers)):
            found.pop(known, None)
    by_field: dict[str, str] = {}
    for (_version, field), message in found.items():
        by_field.setdefault(field, message)
    return list(by_field.values())


async def _misreadings(reader: SchemaContent, writers: Sequence[Registered], versions_tried: int) -> dict[tuple[int, str], str]:
    """Return a message for each misreading, by the writer's version and field."""
    contents = [writer.content for writer in writers]
    found: dict[tuple[int, str], str] = {}

    def collect(writer: Registered) -> None:
        for change in protobuf_changes(reader, writer.content, contents, _MAX_VALUES // versions_tried, tries_json=False):
            if change.misread_field is not None:
                message = f"{change.path}: in a value of version {writer.version}, {change.description}"
                found.setdefault((writer.version, change.misread_field), message)

    for writer in writers:
        await in_worker(partial(collect, writer))
    return found
