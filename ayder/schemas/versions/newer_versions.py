"""Derives the schema with which a reader of one version reads the records of a newer one.

A continuous query keeps the version that it was created with, the *reader*, while producers move on to newer ones.
Backward compatibility does not let the older version read them: a field may have grown from 32 to 64 bits, or become nullable.
The derived schema has the newer version's fields and types under the reader's names, so that a query's paths keep their meaning::

    reader    qty: int                    note: string = ""
    newer     amount: long (alias qty)                         tax: long
    derived   qty: long (alias amount)    note: string = ""    tax: long

``removed_paths`` finds the paths of a query that a newer version no longer has.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from ayder.schemas.avro.names import PRIMITIVES, Definitions, branch_name, definitions, source_field, unqualified
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.protobuf.old_names import with_old_names
from ayder.schemas.versions.field_paths import without_naming_style
from ayder.schemas.versions.field_types import FieldType, split_container, type_of
from ayder.schemas.versions.subjects import SchemaContent

AvroField = dict[str, Any]
"""A field of an Avro record: ``name``, ``type``, and optionally ``aliases`` and ``default``."""


def with_names_of(reader: SchemaContent, newer: SchemaContent, *, restores_removed: bool = True) -> SchemaContent:
    """Return ``newer`` with its renames undone and, optionally, the removed scalar fields for which ``reader`` has defaults."""
    if reader.type == "proto":
        compiled = with_old_names(reader.compiled, newer.compiled, restores_removed=restores_removed)
        return msgspec.structs.replace(newer, compiled=compiled)

    # A record may have moved to another namespace, so it can be found by its short name too. A full name takes precedence.
    by_full_name = definitions(checked_schema(reader.text))
    by_short_name = {unqualified(name): definition for name, definition in by_full_name.items()}
    reader_types = by_short_name | by_full_name

    derived = checked_schema(newer.text)  # a new copy, whose definitions are replaced below
    for definition in definitions(derived).values():
        definition["namespace"] = ""  # its name is already qualified
        if "fields" in definition:
            reader_fields = _fields_of_record([definition["name"], *definition["aliases"]], reader_types)
            definition["fields"] = _derived_fields(reader_fields, definition["fields"], restores_removed=restores_removed)
    return msgspec.structs.replace(newer, text=msgspec.json.encode(derived).decode())


def _fields_of_record(names: list[str], types: Definitions) -> list[AvroField]:
    """Return the fields of the record that has one of these names, or none if there is no such record."""
    for name in (*names, *map(unqualified, names)):
        if name in types:
            return list(types[name].get("fields", ()))
    return []


def _derived_fields(reader_fields: list[AvroField], newer_fields: list[AvroField], *, restores_removed: bool) -> list[AvroField]:
    """Return the fields of one record of the derived schema, as in the module's example."""
    reader_names = {field["name"] for field in reader_fields}
    newer_names = {field["name"] for field in newer_fields}
    only_in_reader = {field["name"]: field for field in reader_fields if field["name"] not in newer_names}

    derived = []
    for newer_field in newer_fields:
        field = dict(newer_field)
        # The default is never used, because the records have this field. It could also be invalid now: the default of a
        # nested record uses the newer names.
        field.pop("default", None)
        renamed_from = source_field(field, only_in_reader)  # matches the field's aliases
        if renamed_from is not None and field["name"] not in reader_names:
            field["name"] = renamed_from["name"]
            field["aliases"] = [newer_field["name"]]
            del only_in_reader[renamed_from["name"]]
        derived.append(field)

    # The reader's remaining fields were not renamed, so they were removed.
    if restores_removed:
        derived += [field for field in only_in_reader.values() if _has_scalar_default(field)]
    return derived


def _has_scalar_default(field: AvroField) -> bool:
    """Return whether a field has a default, and only primitive types. The newer version may not define a named type."""
    branches = field["type"] if isinstance(field["type"], list) else [field["type"]]
    return "default" in field and PRIMITIVES.issuperset(map(branch_name, branches))


def removed_paths(reader: SchemaContent, newer: SchemaContent, paths: Sequence[Sequence[str]]) -> list[str]:
    """Return those of ``paths``, each a sequence of field names, that values of ``reader`` have and values of ``newer`` lack."""
    normalise = without_naming_style if reader.type == "proto" else _unchanged
    reader_type = type_of(reader)
    newer_type = type_of(newer)
    in_reader = [path for path in paths if _has_path(reader_type, path, normalise)]
    return [".".join(path) for path in in_reader if not _has_path(newer_type, path, normalise)]


def _unchanged(name: str) -> str:
    return name


def _has_path(field_type: FieldType, path: Sequence[str], normalise: Callable[[str], str]) -> bool:
    """Return whether values of a type can have ``path``. Names of fields are compared after applying ``normalise``."""
    if not path:
        return True
    if isinstance(field_type, str):
        return field_type == "json"  # which can hold anything

    step, *rest = path
    container, content = split_container(field_type)
    if container != "struct":  # the step is an index in a list, or a key of a map
        return _has_path(content, rest, normalise)
    matching = [field for name, field in content.items() if normalise(name) == normalise(step)]
    return any(_has_path(field, rest, normalise) for field in matching)
