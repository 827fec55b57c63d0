"""Gives the fields of a newer Protobuf schema the names that they had in an older one.

A query that was written for the older version can then read newer records. Fields and enum values are matched by number::

    old       int32 qty = 1;       string note = 2;
    new       int64 amount = 1;                        int64 tax = 3;
    result    int64 qty = 1;       string note = 2;    int64 tax = 3;

Here ``note`` was removed, and comes back only with ``restores_removed``. It then reads as its default.
"""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FileDescriptorSet

from ayder.schemas.protobuf.descriptors import own_file_of


def with_old_names(old_set: bytes, new_set: bytes, *, restores_removed: bool) -> bytes:
    """Return ``new_set`` with the names of ``old_set``. Each is a compiled schema: a serialized ``FileDescriptorSet``."""
    files = FileDescriptorSet.FromString(new_set)
    old = own_file_of(old_set)
    new = files.file[-1]  # the earlier files are its imports
    _restore_messages(old.message_type, new.message_type, restores_removed=restores_removed)
    _restore_enums(old.enum_type, new.enum_type)
    return files.SerializeToString()


def _restore_messages(
    old_messages: Iterable[DescriptorProto], new_messages: Iterable[DescriptorProto], *, restores_removed: bool
) -> None:
    old_by_name = {old.name: old for old in old_messages}
    for new in new_messages:
        old = old_by_name.get(new.name)
        if old is None:
            continue
        _clear_reserved(new)
        _restore_fields(old, new, restores_removed=restores_removed)
        _restore_messages(old.nested_type, new.nested_type, restores_removed=restores_removed)
        _restore_enums(old.enum_type, new.enum_type)


def _restore_fields(old: DescriptorProto, new: DescriptorProto, *, restores_removed: bool) -> None:
    new_by_number = {field.number: field for field in new.field}
    for old_field in old.field:
        new_field = new_by_number.get(old_field.number)
        if new_field is not None:
            new_field.name = old_field.name
            new_field.json_name = old_field.json_name
        elif restores_removed:
            # Any other field refers to a type or a ``oneof`` that the new schema may not have.
            is_plain_scalar = not old_field.type_name and not old_field.HasField("oneof_index")
            if is_plain_scalar:
                new.field.append(old_field)


def _restore_enums(old_enums: Iterable[EnumDescriptorProto], new_enums: Iterable[EnumDescriptorProto]) -> None:
    old_by_name = {old.name: old for old in old_enums}
    for new in new_enums:
        old = old_by_name.get(new.name)
        if old is None:
            continue
        _clear_reserved(new)
        new_by_number = {value.number: value for value in new.value}
        for old_value in old.value:
            if old_value.number in new_by_number:
                new_by_number[old_value.number].name = old_value.name


def _clear_reserved(definition: DescriptorProto | EnumDescriptorProto) -> None:
    """Drop the ``reserved`` statements, which may forbid the names and numbers that are being restored."""
    definition.ClearField("reserved_name")
    definition.ClearField("reserved_range")
