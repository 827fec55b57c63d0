"""Validates Protobuf descriptors and looks up messages in them by name or message index.

protoc compiles a schema to a *descriptor set*, which is a list of files. The last is the schema itself (its *own file*), and the
earlier ones are its imports. The library has two forms of a file:

* A ``File`` is plain data, which can be checked before it is used. ``files_of`` returns these.
* A ``FileDescriptor`` has its references resolved, and can be used to parse messages. It comes from a *pool* (``pool_of``).

See ``descriptor.proto`` in Protocol Buffers, and the Confluent wire format.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from google.protobuf import descriptor, descriptor_pb2, descriptor_pool, message, message_factory

from ayder.schemas.errors import MAX_NODES, SchemaRefused, Undecodable

WELL_KNOWN: Final = "google.protobuf."
"""The prefix of the *well-known types*, such as ``Timestamp``, which come with the library."""
_MESSAGE_OVERHEAD_FIELDS: Final = 4
"""The memory that a parsed message needs for itself, as a number of fields."""
File = descriptor_pb2.FileDescriptorProto


def files_of(descriptor_set: bytes) -> list[File]:
    """Parse and validate a serialized ``FileDescriptorSet`` and return its files. May raise ``SchemaRefused``."""
    try:
        files = list(descriptor_pb2.FileDescriptorSet.FromString(descriptor_set).file)
    except message.DecodeError as error:
        raise SchemaRefused("the compiled schema is not a valid file descriptor set") from error
    if not files:
        raise SchemaRefused("the file descriptor set is empty")
    own = files[-1]
    if _count_nodes(own.message_type) + len(own.enum_type) > MAX_NODES:
        raise SchemaRefused(f"the schema has more than {MAX_NODES} types and fields")
    for name in _full_names(package_prefix(own), own):
        if name.startswith(WELL_KNOWN):
            raise SchemaRefused(f"{name}: this package is reserved for the well-known types")
    return files


def package_prefix(file: File | descriptor.FileDescriptor) -> str:
    """Return the start of every full name in a file, such as ``"shop."``. It is empty if the file has no package."""
    return f"{file.package}." if file.package else ""


def own_file_of(descriptor_set: bytes) -> File:
    """Return the last file of a validated descriptor set, which is the schema itself rather than one of its imports."""
    return descriptor_pb2.FileDescriptorSet.FromString(descriptor_set).file[-1]


def pool_of(files: Sequence[File]) -> descriptor_pool.DescriptorPool:
    """Return a separate pool for these files, so that two schemas can use the same names. May raise ``SchemaRefused``."""
    pool = descriptor_pool.DescriptorPool()
    try:
        for file in files:
            pool.Add(file)
        pool.FindFileByName(files[-1].name)  # the pool may resolve references only on the first lookup
    except (TypeError, ValueError, KeyError) as error:
        raise SchemaRefused(f"the descriptors are inconsistent: {error}") from error
    return pool


def message_classes(file: descriptor.FileDescriptor) -> dict[str, type[message.Message]]:
    """Return a class for each message type that a file defines or uses from its imports, keyed by full name.

    ``message_factory`` recurses through field types, and would exceed the recursion limit on a long chain of references. It is
    therefore used only for imported types.
    """
    metaclass: Any = type(File)  # the metaclass of all message classes, which builds one from its DESCRIPTOR
    classes: dict[str, type[message.Message]] = {}
    pending: list[Any] = list(file.message_types_by_name.values())
    while pending:
        message_type = pending.pop()
        pending += message_type.nested_types
        classes[message_type.full_name] = metaclass(
            message_type.name, (message.Message,), {"DESCRIPTOR": message_type, "__module__": None}
        )
        for field in message_type.fields:
            is_imported = field.message_type is not None and field.message_type.file.name != file.name
            if is_imported:
                classes[field.message_type.full_name] = message_factory.GetMessageClass(field.message_type)
    return classes


def message_called(file: descriptor.FileDescriptor, name: str) -> descriptor.Descriptor | None:
    """Find a message in a file by its full name or its name within the package. Return ``None`` if there is none."""
    for full_name in (name, package_prefix(file) + name):
        try:
            message_type = file.pool.FindMessageTypeByName(full_name)
        except KeyError:
            continue
        if message_type.file.name == file.name:  # the pool also has the imported types
            return message_type
    return None


def root_message(descriptor_set: bytes, name: str | None) -> descriptor.Descriptor | None:
    """Return the type of a schema's values: the message called ``name``, or without a name, the schema's only message.

    Returns ``None`` if there is no such message. May raise ``SchemaRefused``.
    """
    files = files_of(descriptor_set)
    own = files[-1]
    file = pool_of(files).FindFileByName(own.name)
    if name:
        return message_called(file, name)
    if len(own.message_type) == 1:
        return message_called(file, own.message_type[0].name)
    return None


def is_map(field: Any) -> bool:
    """Return whether a field is a map. protoc compiles one to a repeated *entry type*, with the fields ``key`` and ``value``."""
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def message_name_at(file: File, indexes: Sequence[int]) -> tuple[str, str]:
    """Return the package and relative name of the message that a Confluent header selects, or raise ``Undecodable``.

    The first index is a message's position in the file, and each further one is a position among its nested messages.

    protoc generates a nested entry type for each map field. Some producers count these types and others do not. An entry type is
    never the type of a payload, so if an index selects one, the position is counted again without them.
    """
    names: list[str] = []
    nested: Sequence[Any] = file.message_type
    for index in indexes:
        selects_entry_type = 0 <= index < len(nested) and nested[index].options.map_entry
        if selects_entry_type:
            nested = [message_type for message_type in nested if not message_type.options.map_entry]
        if not 0 <= index < len(nested):
            within = f" in {'.'.join(names)}" if names else ""
            raise Undecodable(f"no message has the indexes {list(indexes)}: the number of messages{within} is {len(nested)}")
        names.append(nested[index].name)
        nested = nested[index].nested_type
    return file.package, ".".join(names)


def _messages_in(scope: Any) -> Any:
    """Return the messages that a file or a message defines directly."""
    return scope.message_type if isinstance(scope, File) else scope.nested_type


def _count_nodes(messages: Any) -> int:
    """Count the types, fields and enums in these messages."""
    count = len(messages)
    for message_type in messages:
        count += len(message_type.field) + len(message_type.enum_type) + _count_nodes(message_type.nested_type)
    return count


def _count_symbols(scope: Any) -> int:
    """Count the enum symbols in a file or message."""
    return sum(len(enum.value) for enum in scope.enum_type) + sum(map(_count_symbols, _messages_in(scope)))


def size_of(file: File) -> int:
    """Count the types, fields and enum symbols in a file."""
    return _count_nodes(file.message_type) + len(file.enum_type) + _count_symbols(file)


def message_levels(messages: Any) -> int:
    """Return the maximum nesting depth of message definitions."""
    declared = [message_type for message_type in messages if not message_type.options.map_entry]
    return max((1 + message_levels(message_type.nested_type) for message_type in declared), default=0)


def widest(messages: Any) -> int:
    """Return the largest number of fields in any of these messages or their nested ones, plus a message's overhead.

    The library allocates all fields even for an empty message, so this bounds the memory for each message in a payload.
    """
    most = _MESSAGE_OVERHEAD_FIELDS
    for message_type in messages:
        own_fields = _MESSAGE_OVERHEAD_FIELDS + len(message_type.field)
        most = max(most, own_fields, widest(message_type.nested_type))
    return most


def _full_names(prefix: str, scope: Any) -> Iterator[str]:
    """Yield the full names of the messages and enums in a file or message."""
    for enum in scope.enum_type:
        yield prefix + enum.name
    for message_type in _messages_in(scope):
        yield prefix + message_type.name
        yield from _full_names(f"{prefix}{message_type.name}.", message_type)
