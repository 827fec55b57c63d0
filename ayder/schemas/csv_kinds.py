"""Tells the CSV reader the kind of each field of a schema, by the column names that the schema accepts for it."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final, cast

from ayder.formats.csv_fields import ANY_COLUMN, FieldKind
from ayder.schemas.avro.logical_types import logical_type
from ayder.schemas.avro.names import Definitions, definitions, kind_of, resolved
from ayder.schemas.avro.validation import checked_schema

_PROTOBUF: Final[dict[str, FieldKind]] = {
    "int64": "integer", "uint64": "integer", "double": "number", "boolean": "boolean", "timestamp": "timestamp",
}  # fmt: skip
_AVRO_TEXT: Final = frozenset({"string", "bytes", "enum", "fixed", "uuid"})
_AVRO_NUMBERS: Final = frozenset({"int", "long", "float", "double"})


def protobuf_kinds(value_type: Any, text_fields: Mapping[str, FieldKind], *, is_encoded: bool) -> dict[str, FieldKind]:
    """Return the kinds for a message. The first two arguments are its description by ``versions/field_types.py``.

    That describes an enum as a string. The cells of a string that is not among the ``text_fields`` are therefore all text only
    if each row ``is_encoded``, or an enum's number would be stored as a string.
    """
    types = value_type.get("struct", {}) if isinstance(value_type, dict) else {}
    known: dict[str, FieldKind] = {**_PROTOBUF, "string": "text"} if is_encoded else _PROTOBUF
    kinds = {name: known[kind] for name, kind in types.items() if isinstance(kind, str) and kind in known}
    kinds.update(text_fields)
    return {_json_name(name): kind for name, kind in kinds.items() if _json_name(name) not in types} | kinds


def _json_name(name: str) -> str:
    """Return the other name that Protobuf accepts for a field."""
    return re.sub(r"_+(.?)", lambda match: match[1].upper(), name)


def avro_kinds(schema_text: str) -> dict[str, FieldKind]:
    """Return the kinds for an Avro schema. In a union of records, a field has the types of all fields with its name."""
    schema = checked_schema(schema_text)
    known = definitions(schema)
    types = defaultdict[str, list[Any]](list)
    for row in _branches(schema, known):
        if kind_of(row) == "map":
            types[ANY_COLUMN] += _branches(row["values"], known)
        elif kind_of(row) == "record":
            for field in row["fields"]:
                for name in (field["name"], *field.get("aliases", ())):
                    types[name] += _branches(field["type"], known)
    return {name: kind for name, branches in types.items() if (kind := _avro_kind(branches))}


def _branches(schema: Any, known: Definitions) -> list[Any]:
    schema = resolved(schema, known)
    return [resolved(branch, known) for branch in schema] if isinstance(schema, list) else [schema]


def _avro_kind(branches: list[Any]) -> FieldKind | None:
    """Return the kind of a field with these types, or ``None`` if it has none."""
    names = set[str]()
    for branch in branches:
        logical = logical_type(branch)
        if logical is None:
            names.add(kind_of(branch))
        else:
            names.add(logical.unit if logical.kind.endswith("timestamp") else logical.kind)

    if times := names & {"date", "time", "millis", "micros", "nanos"}:
        return cast(FieldKind, times.pop()) if len(times) == 1 else "timestamp"
    if names - {"null"} <= _AVRO_TEXT:
        if "string" in names:
            return "optional text" if "null" in names else "required text"
        return "bytes" if names & {"bytes", "fixed"} else "text"
    if names - {"null"} == {"boolean"}:
        return "boolean"
    if names - {"null"} <= {"int", "long"}:
        return "integer"
    if names - {"null"} <= _AVRO_NUMBERS or ("decimal" in names and "string" not in names):
        return "number"
    return "text or other" if "string" in names else None
