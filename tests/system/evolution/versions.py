"""Random histories of compatible schema versions, and what fastavro and protobuf make of their values."""

import functools
import io
import json
from dataclasses import dataclass, replace

import fastavro
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_MIN_FIELDS = 3
_MAX_FIELDS = 7
_EMPTY = {"int": 0, "long": 0, "string": ""}


@dataclass(frozen=True)
class Field:
    identity: int
    """Stays the same through renames, and is never reused, unlike the name and the number."""
    name: str
    number: int
    type: str
    has_default: bool = True
    aliases: tuple = ()


@dataclass(frozen=True)
class Version:
    """Every version also has the field ``id``, which numbers the records."""

    number: int
    fields: tuple

    def field(self, identity):
        return next((field for field in self.fields if field.identity == identity), None)


FIRST = Version(1, (Field(2, "f2", 2, "int"), Field(3, "f3", 3, "string"), Field(4, "f4", 4, "long", has_default=False)))


def next_version(generator, versions):
    """Return a version that can read the values of the latest one, and differs from all earlier ones."""
    while True:
        fields = _changed_fields(generator, versions)
        if all(_outline(fields) != _outline(version.fields) for version in versions):
            return Version(len(versions) + 1, tuple(fields))


def _outline(fields):
    return sorted((field.name, field.type) for field in fields)


def _changed_fields(generator, versions):
    fields = list(versions[-1].fields)
    index = generator.randrange(len(fields))
    chosen = fields[index]
    fresh = len(versions) + 10
    change = generator.choice(["add", "add", "remove", "remove", "replace", "rename", "rename", "rename", "widen"])

    if change in ("remove", "replace") and len(fields) > _MIN_FIELDS:
        del fields[index]
    if change in ("add", "replace") and len(fields) < _MAX_FIELDS:
        added = Field(fresh, f"f{fresh}", fresh, generator.choice(list(_EMPTY)))
        fields.insert(generator.randint(0, len(fields)), added)
    if change == "rename":
        kept = generator.choice([(), chosen.aliases])
        fields[index] = replace(chosen, name=f"f{fresh}", aliases=(chosen.name, *kept))
    if change == "widen" and chosen.type == "int":
        fields[index] = replace(chosen, type="long")
    return fields


def random_value(generator, version, record_id):
    value = {"id": record_id}
    for field in version.fields:
        small = generator.randrange(4)
        choices = {"int": [small, 1000 + small], "long": [small, 2**40 + small], "string": ["a" * small, "a@b.org"]}
        value[field.name] = generator.choice(choices[field.type])
    return value


class Avro:
    type = "avro"
    message_indexes = b""

    def text(self, version):
        return json.dumps(self._schema(version))

    def write(self, version, value):
        data = io.BytesIO()
        fastavro.schemaless_writer(data, self._schema(version), value)
        return data.getvalue()

    def read(self, data, writer, reader):
        """Return a value with the reader's fields, or ``None`` if the reader cannot read it."""
        try:
            return fastavro.schemaless_reader(io.BytesIO(data), self._schema(writer), self._schema(reader))
        except fastavro.read.SchemaResolutionError:
            return None

    def read_exactly(self, data, version):
        """Return the value if the bytes fit this version, whichever wrote them, or else ``None``."""
        source = io.BytesIO(data)
        try:
            value = fastavro.schemaless_reader(source, self._schema(version))
        except (EOFError, IndexError, ValueError, OverflowError, MemoryError):
            return None
        return value if source.tell() == len(data) else None

    @staticmethod
    @functools.cache
    def _schema(version):
        fields = [{"name": "id", "type": "long"}]
        for field in version.fields:
            fields.append({"name": field.name, "type": field.type, "aliases": list(field.aliases)})
            if field.has_default:
                fields[-1]["default"] = _EMPTY[field.type]
        return {"type": "record", "name": "Row", "fields": fields}


class Protobuf:
    type = "proto"
    message_indexes = b"\0"
    _TYPES = {"int": "int32", "long": "int64", "string": "string"}  # noqa: RUF012

    def text(self, version):
        fields = " ".join(f"{self._TYPES[field.type]} {field.name} = {field.number};" for field in version.fields)
        return f'syntax = "proto3"; message Row {{ int64 id = 1; {fields} }}'

    def write(self, version, value):
        return self._class(version)(**value).SerializeToString()

    def read(self, data, writer, reader):
        message = self._class(reader).FromString(data)
        return {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}

    def read_exactly(self, data, version):
        return self.read(data, version, version)

    @classmethod
    @functools.cache
    def _class(cls, version):
        file = descriptor_pb2.FileDescriptorProto(name="row.proto", syntax="proto3")
        message = file.message_type.add(name="Row")
        for field in (Field(1, "id", 1, "long"), *version.fields):
            kind = f"TYPE_{cls._TYPES[field.type].upper()}"
            message.field.add(name=field.name, number=field.number, type=kind, label="LABEL_OPTIONAL")
        pool = descriptor_pool.DescriptorPool()
        pool.Add(file)
        return message_factory.GetMessageClass(pool.FindMessageTypeByName("Row"))
