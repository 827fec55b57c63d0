"""Finds out whether a schema version changes stored values, by writing samples with earlier versions and reading them with it.

A version can pass the compatibility check and still change values. For example, Protobuf lets an ``int64`` field become an
``int32``, which truncates large numbers. Here the new version is the *reader*, and each earlier one is a *writer*.

A field that is added, removed or renamed is not a change. A value that differs or cannot be read is one. The number of samples
is limited, so changes in a very large schema may be missed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from ayder.schemas.avro.names import definitions
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.avro.value_changes import avro_changes
from ayder.schemas.changed_value import Change
from ayder.schemas.versions.compatibility import messages_by_name
from ayder.schemas.versions.protobuf_changes import protobuf_changes
from ayder.schemas.versions.subjects import Registered, SchemaContent
from ayder.schemas.worker import in_worker

_MAX_CHANGES: Final = 100
_MAX_VALUES: Final = 200_000
"""Approximate number of field values to try, shared among the earlier versions."""


def field_keys(content: SchemaContent, *, with_aliases: bool) -> set[str]:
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
        for path, description in changes:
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
