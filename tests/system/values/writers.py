"""Writes records in each schema language, and reads their reference values back, without any of ayder's code."""

import datetime
import functools
import io
import json
import math
import struct
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import avro.io
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

from tests.schemas.official_avro import official_schema
from tests.system.values import field_types
from tests.system.values.comparison import EndOfDay, Instant, Message, Single, Unreadable, parse_json


@dataclass(frozen=True)
class Layout:
    """How a schema differs from the first version."""

    definition: str = "definition"
    """The attribute of each ``FieldType`` that defines the field, if the type has it."""
    has_added_field: bool = False
    has_required_field: bool = False
    """Whether the added field lacks a default, so that Avro cannot read the first version's records."""
    has_removed_field: bool = False
    is_reversed: bool = False
    is_renamed: bool = False
    is_renumbered: bool = False

    def name_of(self, kind):
        return f"{kind.field}_new" if self.is_renamed else kind.field

    def definition_of(self, kind):
        return getattr(kind, self.definition) or kind.definition


@dataclass(frozen=True)
class Written:
    """A record in both encodings."""

    binary: bytes
    json: bytes
    expected: dict
    """The reference value of each field."""


class Writer:
    types = ()
    message_indexes = b""
    """What follows the schema id in a Confluent header."""

    def __init__(self, layout):
        self.layout = layout

    def write(self, number, value_names):
        """Return a record whose ``id`` is ``number``. ``value_names`` is one of the results of ``records_of``."""
        values = {self.layout.name_of(kind): kind.values[value_names.get(kind.name, "ordinary")] for kind in self.types}
        return self._write({"id": number, **values})

    def _write(self, values):
        raise NotImplementedError


class JsonWriter(Writer):
    types = field_types.JSON

    def _write(self, values):
        text = "{" + ",".join(f'"{name}":{value}' for name, value in values.items()) + "}"
        expected = parse_json(text)
        expected["the_timestamp"] = Instant.parse(expected["the_timestamp"])
        expected["the_date"] = datetime.date.fromisoformat(expected["the_date"])
        return Written(text.encode(), text.encode(), expected)


class AvroWriter(Writer):
    types = field_types.AVRO

    def __init__(self, layout):
        super().__init__(layout)
        fields = [{"name": "id", "type": "long"}]
        if not layout.has_removed_field:
            fields.append({"name": "removed", "type": "long"})
        if layout.has_added_field:
            default = {} if layout.has_required_field else {"default": 0}
            fields.append({"name": "added", "type": "long", **default})
        for kind in self.types:
            aliases = [kind.field] if layout.is_renamed else []
            fields.append({"name": layout.name_of(kind), "type": layout.definition_of(kind), "aliases": aliases})
        if layout.is_reversed:
            fields.reverse()
        self._fields = {field["name"]: field["type"] for field in fields}
        self._readers = {name: avro.io.DatumReader(official_schema(kind)) for name, kind in self._fields.items()}
        schema = {"type": "record", "name": "Row", "fields": fields}
        self.text = json.dumps(schema)
        # Without logical types, the library also writes values that no Python date or time can hold.
        self._underlying = official_schema(json.loads(self.text.replace('"logicalType"', '"ignored"')))

    def _write(self, values):
        values = {"removed": 1, "added": 2, **values}
        parts = {one.name: _avro_bytes(values[one.name], one.type) for one in self._underlying.fields}
        text = json.dumps(_avro_json(values, self._underlying))
        expected = {field: self._read(data, field) for field, data in parts.items()}
        return Written(b"".join(parts.values()), text.encode(), expected)

    def _read(self, data, field):
        definition = self._fields[field]
        try:
            value = self._readers[field].read(avro.io.BinaryDecoder(io.BytesIO(data)))
        except OverflowError:
            return Unreadable()
        except ValueError:  # Python's times end before 24:00
            assert definition["logicalType"].startswith("time-")
            return EndOfDay()
        if isinstance(value, datetime.datetime):
            return Instant.parse(value)
        if definition == "float":
            return Single(value)
        # The library does not know the remaining logical types, and returns their underlying values.
        match definition:
            case {"logicalType": "timestamp-nanos"}:
                return Instant(value)
            case {"logicalType": "local-timestamp-micros"}:
                return Instant(value * 1000, has_zone=False)
            case {"logicalType": "duration"}:
                return dict(zip(("months", "days", "milliseconds"), struct.unpack("<III", value), strict=True))
            case {"logicalType": "uuid"}:
                return str(value)
        return value


def _avro_bytes(value, schema):
    out = io.BytesIO()
    avro.io.DatumWriter(schema).write(value, avro.io.BinaryEncoder(out))
    return out.getvalue()


def _avro_json(value, schema):
    """Return a value in the specification's JSON encoding, which the library lacks. NaN is a string, as in Java's."""
    match schema.type:
        case "record":
            return {field.name: _avro_json(value[field.name], field.type) for field in schema.fields}
        case "array":
            return [_avro_json(item, schema.items) for item in value]
        case "map":
            return {key: _avro_json(item, schema.values) for key, item in value.items()}
        case "union" if value is not None:
            branch = next(branch for branch in reversed(schema.schemas) if avro.io.validate(branch, value))  # as the library does
            return {getattr(branch, "fullname", branch.type): _avro_json(value, branch)}
        case "bytes" | "fixed":
            return value.decode("latin-1")
        case "float" | "double" if not math.isfinite(value):
            return json.dumps(value)
    return value


class ProtobufWriter(Writer):
    types = field_types.PROTOBUF
    message_indexes = b"\0"

    def __init__(self, layout):
        super().__init__(layout)
        fields = ["int64 id = 1;"]
        if not layout.has_removed_field:
            fields.append("int64 removed = 2;")
        if layout.has_added_field:
            fields.append("int64 added = 3;")
        numbered = reversed(self.types) if layout.is_renumbered else self.types
        for number, kind in enumerate(numbered, start=4):
            fields.append(f"{layout.definition_of(kind)} {layout.name_of(kind)} = {number};")
        if layout.is_reversed:
            fields.reverse()
        files = ("timestamp", "duration", "wrappers", "field_mask", "struct")
        imports = " ".join(f'import "google/protobuf/{name}.proto";' for name in files)
        self.text = f'syntax = "proto3"; {imports} message Row {{ {field_types.PROTOBUF_DEFINITIONS} {" ".join(fields)} }}'
        self._row = compile_row(self.text)

    def _write(self, values):
        values = {"removed": 1, "added": 2, **values}
        row = json_format.ParseDict(values, self._row(), ignore_unknown_fields=True)
        data = row.SerializeToString(deterministic=True)
        text = json_format.MessageToJson(row, indent=None)
        return Written(data, text.encode(), _message_value(self._row.FromString(data)))


def compiled_set(text):
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "row.proto").write_text(text)
        protoc = Path(sys.executable).with_name("protoc")
        subprocess.run([protoc, "--include_imports", "--descriptor_set_out=out", "row.proto"], cwd=directory, check=True)
        return Path(directory, "out").read_bytes()


def compile_row(text):
    """Return the class of the message ``Row``."""
    files = descriptor_pb2.FileDescriptorSet.FromString(compiled_set(text))
    pool = descriptor_pool.DescriptorPool()
    for file in files.file:
        pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Row"))


def _message_value(message):
    match message.DESCRIPTOR.name:
        case "Timestamp":
            return Instant(message.ToNanoseconds())
        case "Int64Value":
            return message.value
        case "Duration" | "FieldMask" | "Struct":
            return json_format.MessageToDict(message)
    values = Message()
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.has_presence and not message.HasField(field.name):
            values[field.name] = None
        elif field.message_type and field.message_type.GetOptions().map_entry:
            values[field.name] = {str(key): value[key] for key in value}
        elif field.is_repeated:
            values[field.name] = [_item_value(item, field) for item in value]
        else:
            values[field.name] = _item_value(value, field)
    return values


def _item_value(value, field):
    if field.message_type:
        return _message_value(value)
    if field.enum_type and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    return Single(value) if field.type == field.TYPE_FLOAT else value


WRITERS = {"avro": AvroWriter, "proto": ProtobufWriter, "json": JsonWriter}


@functools.cache
def writer_for(language, layout):
    return WRITERS[language](layout)
