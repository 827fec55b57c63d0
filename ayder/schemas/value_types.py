"""Describes a schema for clients, which have no Avro or Protobuf library.

A write accepts several spellings of one value. With the schema's *value type*, a client turns each into the value that an export
has (``client/typed/exported.py``). It comes with each page of records, so it is never outdated, and needs no other request or
scope. ``docs/internals/value-types.md`` specifies the format.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from google.protobuf.descriptor import FieldDescriptor

from ayder.schemas.avro.logical_types import FRACTION_DIGITS, is_decimal, logical_type
from ayder.schemas.avro.names import ITEMS_KEY, branch_name, definitions, kind_of, resolved
from ayder.schemas.avro.plain_values import stored_default
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.protobuf.descriptors import WELL_KNOWN, files_of, is_map, root_message
from ayder.schemas.protobuf.values import AS_JSON, WRAPPERS
from ayder.schemas.versions.subjects import SchemaContent

_Type = list[Any]
"""A kind, followed by its arguments."""
_SCALARS: Final = {
    FieldDescriptor.TYPE_BOOL: ("boolean", False),
    FieldDescriptor.TYPE_STRING: ("string", ""),
    FieldDescriptor.TYPE_BYTES: ("bytes", ""),
    FieldDescriptor.TYPE_FLOAT: ("float", 0),
    FieldDescriptor.TYPE_DOUBLE: ("double", 0),
}
"""The kind and the zero of each Protobuf scalar that is not an integer."""
_INTEGER: Final = ("integer", 0)
_ANY: Final = f"{WELL_KNOWN}Any"
_WELL_KNOWN_TYPES: Final[dict[str, _Type]] = {f"{WELL_KNOWN}Timestamp": ["timestamp", 0], f"{WELL_KNOWN}Duration": ["seconds"]}


class ValueType(NamedTuple):
    text: str
    has_bytes: bool
    is_avro: bool


def value_type(
    content: SchemaContent, earlier: Sequence[SchemaContent], *, is_avro_json: bool, is_undecided: bool = False
) -> ValueType:
    """Describe a version. ``earlier`` has those before it, whose Protobuf names stored values may still have.

    In a topic that ``is_undecided`` between the kinds of Avro's JSON, only the program that wrote bytes knows their spelling.
    They are described as strings, so that its class gets what it sent.
    """
    types = _AvroTypes(content, is_undecided) if content.type == "avro" else _ProtobufTypes(content, earlier)
    spelling = "protobuf" if content.type == "proto" else "avro-json" if is_avro_json else "plain-json"
    text = msgspec.json.encode({"spelling": spelling, "root": types.root, "named": types.named}).decode()
    return ValueType(text, types.has_bytes, content.type == "avro")


class _AvroTypes:
    def __init__(self, content: SchemaContent, is_undecided: bool) -> None:
        self._is_undecided = is_undecided
        schema = checked_schema(content.text)
        self._definitions = definitions(schema)
        self.has_bytes = False
        self.named = {name: self._define(each) for name, each in self._definitions.items() if kind_of(each) != "fixed"}
        self.root = self._type(schema)

    def _define(self, schema: Any) -> _Type:
        if kind_of(schema) == "enum":
            return ["enum", dict.fromkeys(schema["symbols"]), {}, schema.get("default")]
        return ["record", list(map(self._field, schema["fields"]))]

    def _field(self, field: Any) -> dict[str, Any]:
        described = {"names": [field["name"], *field.get("aliases", ())], "type": self._type(field["type"])}
        if "default" in field:
            described["default"] = field["default"]
            schema = resolved(field["type"], self._definitions)
            if is_decimal(schema):  # an old version may spell it as a number
                described["default"] = stored_default(schema, field["default"]).decode("latin-1")
        return described

    def _type(self, schema: Any) -> _Type:
        schema = resolved(schema, self._definitions)
        kind = kind_of(schema)
        if kind == "union":
            return [kind, {branch_name(branch): self._type(branch) for branch in schema}]
        if kind in ITEMS_KEY:
            return [kind, self._type(schema[ITEMS_KEY[kind]])]
        if kind in ("record", "enum"):
            return ["named", schema["name"]]
        if logical := logical_type(schema):
            digits = [FRACTION_DIGITS[logical.unit]] if logical.unit else []
            return [logical.kind, *([logical.precision, logical.scale] if logical.kind == "decimal" else digits)]
        if kind in ("bytes", "fixed"):
            self.has_bytes = True
            if self._is_undecided:
                return ["string"]
            return ["bytes", schema["size"]] if kind == "fixed" else ["bytes"]
        return ["integer" if kind in ("int", "long") else kind]


class _ProtobufTypes:
    def __init__(self, content: SchemaContent, earlier: Sequence[SchemaContent]) -> None:
        roots = [root_message(old.compiled, old.message) for old in earlier if old.type == "proto"]
        self._earlier_pools = [root.file.pool for root in roots if root is not None]
        self._undefined: list[Any] = []
        """Messages can form long chains, so they are defined one after another."""
        self.has_bytes = False
        self.named: dict[str, _Type] = {}
        root = root_message(content.compiled, content.message)
        self._files = [] if root is None else [root.file.pool.FindFileByName(file.name) for file in files_of(content.compiled)]
        self.root = ["json"] if root is None else self._message(root)
        while self._undefined:
            message = self._undefined.pop()
            self.named[message.full_name] = self._record(message)

    def _message(self, message: Any) -> _Type:
        name = message.full_name
        if name in WRAPPERS:
            return self._item(message.fields_by_name["value"])
        if name == _ANY:
            if name not in self.named:
                self.named[name] = []
                self.named[name] = ["any", {packed.full_name: self._message(packed) for packed in self._packable()}]
            return ["named", name]
        if name in AS_JSON:
            return _WELL_KNOWN_TYPES.get(name, ["json"])
        if name not in self.named:
            self.named[name] = []
            self._undefined.append(message)
        return ["named", name]

    def _packable(self) -> list[Any]:
        """Return the messages that an ``Any`` can hold."""
        messages = [message for file in self._files for message in file.message_types_by_name.values()]
        for message in messages:  # the list grows
            messages += [nested for nested in message.nested_types if not nested.GetOptions().map_entry]
        return messages

    def _record(self, message: Any) -> _Type:
        current_names = {name for field in message.fields for name in (field.name, field.json_name)}
        old_fields = [old.fields_by_number for old in self._earlier("FindMessageTypeByName", message)]
        fields = []
        for field in message.fields:
            versions = [by_number[field.number] for by_number in old_fields if field.number in by_number]
            old_names = [name for old in versions if old.type == field.type for name in (old.name, old.json_name)]
            names = [field.name, field.json_name, *(name for name in old_names if name not in current_names)]
            fields.append({"names": list(dict.fromkeys(names)), **self._field(field)})
            if field.json_name != field.name:
                fields[-1]["json_name"] = field.json_name
        return ["record", fields]

    def _field(self, field: Any) -> dict[str, Any]:
        if is_map(field):
            return {"type": ["map", self._item(field.message_type.fields_by_name["value"])], "default": {}}
        if field.is_repeated:
            return {"type": ["array", self._item(field)], "default": []}
        if field.has_presence:
            return {"type": self._item(field)}
        return {"type": self._item(field), "default": _SCALARS.get(field.type, _INTEGER)[1]}

    def _item(self, field: Any) -> _Type:
        if field.message_type is not None:
            return self._message(field.message_type)
        if field.enum_type is not None:
            return self._enum(field.enum_type)
        self.has_bytes |= field.type == FieldDescriptor.TYPE_BYTES
        if field.cpp_type in (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64):
            return ["integer", 64]
        return [_SCALARS.get(field.type, _INTEGER)[0]]

    def _enum(self, enum: Any) -> _Type:
        if enum.full_name == f"{WELL_KNOWN}NullValue":
            return ["null"]
        if enum.full_name not in self.named:
            numbers = {value.name: value.number for value in enum.values_by_number.values()}
            versions = [*self._earlier("FindEnumTypeByName", enum), enum]
            others = {value.name: value.number for version in versions for value in version.values if value.name not in numbers}
            self.named[enum.full_name] = ["enum", numbers, others, None]
        return ["named", enum.full_name]

    def _earlier(self, method: str, definition: Any) -> list[Any]:
        """Return a message or an enum as each earlier version has it."""
        found = []
        for pool in self._earlier_pools:
            try:
                found.append(getattr(pool, method)(definition.full_name))
            except KeyError:
                continue
        return found
