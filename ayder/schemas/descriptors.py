"""Checks Protobuf descriptors, and finds messages in them.

Owns: which descriptor sets are accepted, which message a name or a message index stands for. Must not know: payloads, how a
``.proto`` text is compiled (``protoc.py``). The last file of a set is the schema itself, those before it are what it imports.
Source: Protocol Buffers, ``descriptor.proto``; Confluent wire format.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from google.protobuf import descriptor, descriptor_pb2, descriptor_pool, message, message_factory

from ayder.schemas.errors import MAX_NODES, SchemaRefused, Undecodable

__all__ = [
    "WELL_KNOWN",
    "files_of",
    "message_called",
    "message_classes",
    "message_levels",
    "message_name_at",
    "own_file_of",
    "pool_of",
    "size_of",
    "widest",
]

WELL_KNOWN: Final = "google.protobuf."
File = descriptor_pb2.FileDescriptorProto


def files_of(descriptor_set: bytes) -> list[File]:
    """The files of a serialized ``FileDescriptorSet``. Raises ``SchemaRefused``."""
    try:
        files = list(descriptor_pb2.FileDescriptorSet.FromString(descriptor_set).file)
    except message.DecodeError as error:
        raise SchemaRefused("no file descriptor set") from error
    if not files:
        raise SchemaRefused("an empty file descriptor set")
    own = files[-1]
    if _nodes(own.message_type) + len(own.enum_type) > MAX_NODES:
        raise SchemaRefused(f"more than {MAX_NODES} types and fields")
    for name in _names(_package_of(own), own):
        if name.startswith(WELL_KNOWN):
            raise SchemaRefused(f"{name}: this package has the well-known types; a schema cannot add to it")
    return files


def own_file_of(descriptor_set: bytes) -> File:
    """The file of the schema itself, in a descriptor set that was accepted before."""
    return descriptor_pb2.FileDescriptorSet.FromString(descriptor_set).file[-1]


def pool_of(files: Sequence[File]) -> descriptor_pool.DescriptorPool:
    """A pool with these files alone, so that two schemas may use the same names. Raises ``SchemaRefused``."""
    pool = descriptor_pool.DescriptorPool()
    try:
        for file in files:
            pool.Add(file)
        pool.FindFileByName(files[-1].name)
    except (TypeError, ValueError, KeyError) as error:
        raise SchemaRefused(f"the descriptors do not fit together: {error}") from error
    return pool


def message_classes(file: descriptor.FileDescriptor) -> dict[str, type[message.Message]]:
    """A class for each message type of a file and each imported type that it uses, by full name.

    ``message_factory`` would recurse through the field types, which a long chain of references takes beyond the recursion limit.
    """
    metaclass: Any = type(File)
    classes: dict[str, type[message.Message]] = {}
    kinds: list[Any] = list(file.message_types_by_name.values())
    while kinds:
        kind = kinds.pop()
        kinds += kind.nested_types
        classes[kind.full_name] = metaclass(kind.name, (message.Message,), {"DESCRIPTOR": kind, "__module__": None})
        for field in kind.fields:
            if field.message_type is not None and field.message_type.file.name != file.name:
                classes[field.message_type.full_name] = message_factory.GetMessageClass(field.message_type)
    return classes


def message_called(file: descriptor.FileDescriptor, name: str) -> descriptor.Descriptor | None:
    """The message with this name in a file: the full name, or that within its package."""
    for full in (name, f"{file.package}.{name}" if file.package else name):
        try:
            found = file.pool.FindMessageTypeByName(full)
        except KeyError:
            continue
        if found.file.name == file.name:
            return found
    return None


def message_name_at(file: File, indexes: Sequence[int]) -> tuple[str, str]:
    """The package and the name within it of the message that message indexes stand for. Raises ``Undecodable``.

    The message that the compiler makes for the entries of a map has a place too, but is nobody's value: where the indexes lead to
    one, they were counted without them.
    """
    names: list[str] = []
    nested: Sequence[Any] = file.message_type
    for index in indexes:
        if 0 <= index < len(nested) and nested[index].options.map_entry:
            nested = [one for one in nested if not one.options.map_entry]
        if not 0 <= index < len(nested):
            within = f" in {'.'.join(names)}" if names else ""
            raise Undecodable(f"no message has the indexes {list(indexes)}: there are {len(nested)}{within}")
        names.append(nested[index].name)
        nested = nested[index].nested_type
    return file.package, ".".join(names)


def _symbols(scope: Any) -> int:
    """How many symbols the enums of a file or a message have."""
    nested = scope.message_type if isinstance(scope, File) else scope.nested_type
    return sum(len(one.value) for one in scope.enum_type) + sum(map(_symbols, nested))


def size_of(file: File) -> int:
    """How many types, fields and symbols there are in a file."""
    return _nodes(file.message_type) + len(file.enum_type) + _symbols(file)


def message_levels(messages: Any) -> int:
    """How many messages are defined one within another, at most."""
    return max((1 + message_levels(one.nested_type) for one in messages if not one.options.map_entry), default=0)


def widest(messages: Any) -> int:
    """The number of fields of the message that has most of them, with four for the message itself."""
    return max((max(4 + len(one.field), widest(one.nested_type)) for one in messages), default=4)


def _package_of(file: File) -> str:
    return f"{file.package}." if file.package else ""


def _names(prefix: str, scope: Any) -> Iterator[str]:
    """Full names of the messages and enums of a file or a message."""
    for one in scope.enum_type:
        yield prefix + one.name
    for one in scope.message_type if isinstance(scope, File) else scope.nested_type:
        yield prefix + one.name
        yield from _names(f"{prefix}{one.name}.", one)


def _nodes(messages: Any) -> int:
    """How many types, fields and enums there are in messages."""
    return sum(1 + len(one.field) + len(one.enum_type) + _nodes(one.nested_type) for one in messages)
