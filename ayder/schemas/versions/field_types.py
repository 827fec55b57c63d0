"""Describes the type of a schema's decoded values, in the same terms for Avro and Protobuf, for topic exports.

A type is a name (``"int64"``, ``"timestamp"``, ``"decimal(9,2)"``) or an object with one key: ``{"struct": {name: type}}``,
``{"list": type}`` or ``{"map": type}``. ``"mixed"`` stands for scalars of several types, and ``"json"`` for any value.

For example, ``message Order { int32 id = 1; repeated string tags = 2; }`` has the type::

    {"struct": {"id": "int64", "tags": {"list": "string"}}}
"""

from __future__ import annotations

from typing import Any, Final, Literal, TypeAlias

from ayder.schemas.avro.logical_types import logical_type
from ayder.schemas.avro.names import definitions, kind_of, resolved
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.errors import MAX_DEPTH, MAX_NODES
from ayder.schemas.protobuf.descriptors import WELL_KNOWN, is_map, root_message
from ayder.schemas.protobuf.values import WRAPPERS
from ayder.schemas.versions.subjects import SchemaContent

FieldType: TypeAlias = str | dict[str, Any]

_AVRO: Final = {"null": "null", "boolean": "boolean", "int": "int64", "long": "int64", "float": "double", "double": "double"}
"""Types by Avro's name. Enums, strings, bytes and fixed types all become strings."""
_AVRO_LOGICAL: Final[dict[str, FieldType]] = {
    "date": "date",
    "time": "time",
    "timestamp": "timestamp",
    "local-timestamp": "local_timestamp",
    "uuid": "string",
    "duration": {"struct": dict.fromkeys(("months", "days", "milliseconds"), "int64")},
}
_PROTOBUF_WELL_KNOWN: Final = {"Timestamp": "timestamp", "Duration": "string", "FieldMask": "string"}


def type_of(content: SchemaContent) -> FieldType:
    """Return the type of the values that a registered schema decodes to."""
    walk = _Walk()
    if content.type == "avro":
        schema = checked_schema(content.text)
        return walk.avro(schema, definitions(schema))

    root = root_message(content.compiled, content.message)
    if root is None:  # each value may be a different message
        return "json"
    return walk.message(root, enclosing=())


def text_fields(content: SchemaContent) -> dict[str, Literal["bytes", "optional text"]]:
    """Return the top-level fields of a Protobuf message that hold bytes, or a text that can be unset.

    ``type_of`` describes both as strings, but they read a CSV file's cells differently.
    """
    root = root_message(content.compiled, content.message) if content.type == "proto" else None
    fields: dict[str, Literal["bytes", "optional text"]] = {}
    field: Any
    for field in () if root is None else root.fields:
        scalar = field.message_type.fields[0] if getattr(field.message_type, "full_name", "") in WRAPPERS else field
        if scalar.type == field.TYPE_BYTES and not field.is_repeated:
            fields[field.name] = "bytes"
        elif scalar.type == field.TYPE_STRING and field.has_presence:
            fields[field.name] = "optional text"
    return fields


def split_container(field_type: dict[str, Any]) -> tuple[str, Any]:
    """Return the only key of a struct, list or map type, and its value: the struct's fields, or else the type of the items."""
    return next(iter(field_type.items()))


def _union_of(branches: list[FieldType]) -> FieldType:
    not_null = [branch for branch in branches if branch != "null"]  # every type allows null
    if not not_null:
        return "null"
    if len(not_null) == 1:
        return not_null[0]
    are_scalars = all(isinstance(branch, str) and branch != "json" for branch in not_null)
    return "mixed" if are_scalars else "json"


def _protobuf_scalar(field: Any) -> FieldType:
    match field.cpp_type:
        case field.CPPTYPE_INT32 | field.CPPTYPE_INT64 | field.CPPTYPE_UINT32:
            return "int64"
        case field.CPPTYPE_UINT64:
            return "uint64"
        case field.CPPTYPE_FLOAT | field.CPPTYPE_DOUBLE:
            return "double"
        case field.CPPTYPE_BOOL:
            return "boolean"
    return "string"  # also for enums and bytes


class _Walk:
    """Converts a schema to a ``FieldType``, replacing each reference to a named type with its definition.

    That can grow exponentially, so after ``MAX_NODES`` fields any further record or message is described as ``"json"``.
    """

    def __init__(self) -> None:
        self._fields_left = MAX_NODES

    def _reserve_fields(self, fields: int) -> bool:
        """Count this many fields towards the limit, and return whether they fit."""
        self._fields_left -= fields
        return self._fields_left >= 0

    def avro(self, schema: Any, named_types: dict[str, Any]) -> FieldType:
        schema = resolved(schema, named_types)
        kind = kind_of(schema)
        match kind:
            case "union":
                return _union_of([self.avro(branch, named_types) for branch in schema])
            case "record":
                if not self._reserve_fields(len(schema["fields"])):
                    return "json"
                return {"struct": {field["name"]: self.avro(field["type"], named_types) for field in schema["fields"]}}
            case "array":
                return {"list": self.avro(schema["items"], named_types)}
            case "map":
                return {"map": self.avro(schema["values"], named_types)}
        logical = logical_type(schema)
        if logical is None:
            return _AVRO.get(kind, "string")
        if logical.kind == "decimal":
            return f"decimal({logical.precision},{logical.scale})"
        return _AVRO_LOGICAL[logical.kind]

    def message(self, message_type: Any, enclosing: tuple[str, ...]) -> FieldType:
        """Describe a Protobuf message type. ``enclosing`` has the names of the messages through which it was reached."""
        if message_type.full_name.startswith(WELL_KNOWN):
            if message_type.file.name.endswith("wrappers.proto"):  # such as Int32Value, which decodes to its only field
                return self._field(message_type.fields[0], enclosing)
            return _PROTOBUF_WELL_KNOWN.get(message_type.name, "json")

        is_recursive = message_type.full_name in enclosing
        if is_recursive or len(enclosing) >= MAX_DEPTH:
            return "json"
        if not self._reserve_fields(len(message_type.fields)):
            return "json"
        enclosing = (*enclosing, message_type.full_name)
        return {"struct": {field.name: self._field(field, enclosing) for field in message_type.fields}}

    def _field(self, field: Any, enclosing: tuple[str, ...]) -> FieldType:
        if is_map(field):
            return {"map": self._field(field.message_type.fields_by_name["value"], enclosing)}
        if field.message_type is not None:
            item = self.message(field.message_type, enclosing)
        else:
            item = _protobuf_scalar(field)
        return {"list": item} if field.is_repeated else item
