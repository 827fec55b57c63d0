"""Derives the schema with which a reader of one version reads the records of a newer one.

Backward compatibility does not let the older version read them: a field may have grown from 32 to 64 bits, or become nullable.
The derived schema has the newer version's fields and types under the reader's names, so that a query's paths keep their meaning.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from ayder.schemas.avro.names import PRIMITIVES, branch_name, definitions, source_field, unqualified
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.descriptors import with_old_names
from ayder.schemas.field_types import FieldType, type_of
from ayder.schemas.subjects import SchemaContent


def with_names_of(reader: SchemaContent, newer: SchemaContent) -> SchemaContent:
    """Return ``newer`` with its renames undone, and with the removed scalar fields for which ``reader`` has defaults."""
    if reader.type == "proto":
        return msgspec.structs.replace(newer, compiled=with_old_names(reader.compiled, newer.compiled))
    schema = checked_schema(newer.text)
    olds = definitions(checked_schema(reader.text))
    olds = {unqualified(name): definition for name, definition in olds.items()} | olds
    for definition in definitions(schema).values():
        definition["namespace"] = ""  # its name is already qualified
        names = [definition["name"], *definition["aliases"]]
        before: Any = next((olds[name] for name in (*names, *map(unqualified, names)) if name in olds), {})
        _restore_avro(before.get("fields", []), definition.get("fields", []))
    return msgspec.structs.replace(newer, text=msgspec.json.encode(schema).decode())


def _restore_avro(old_fields: list[Any], fields: list[Any]) -> None:
    names, old_names = {field["name"] for field in fields}, {field["name"] for field in old_fields}
    removed = {field["name"]: field for field in old_fields if field["name"] not in names}
    for field in fields:
        field.pop("default", None)  # the writer has this field, and the default may mention a renamed one
        if field["name"] not in old_names and (old := source_field(field, removed)) is not None:
            field["name"], field["aliases"] = removed.pop(old["name"])["name"], [field["name"]]
    for old in removed.values():
        branches = old["type"] if isinstance(old["type"], list) else [old["type"]]
        if "default" in old and PRIMITIVES.issuperset(map(branch_name, branches)):
            fields.append(old)


def removed_paths(reader: SchemaContent, newer: SchemaContent, paths: Sequence[Sequence[str]]) -> list[str]:
    """Return those of ``paths``, each a sequence of field names, that values of ``reader`` have and values of ``newer`` lack."""

    def spelling(name: str) -> str:  # a query may use a Protobuf field's JSON name
        return name.replace("_", "").lower() if reader.type == "proto" else name

    def has(kind: FieldType, path: Sequence[str]) -> bool:
        if not path or isinstance(kind, str):
            return not path or kind == "json"
        ((container, inner),) = kind.items()
        if container != "struct":
            return has(inner, path[1:])
        return any(spelling(name) == spelling(path[0]) and has(field, path[1:]) for name, field in inner.items())

    old, new = type_of(reader), type_of(newer)
    return [".".join(path) for path in paths if has(old, path) and not has(new, path)]
