"""Compares how sample values of one Protobuf schema read before and after a new version (see ``value_changes.py``).

Each *sample* is a message of the old version, the *writer*. It is encoded, and then decoded both with that version and with the
new one, the *reader*. Any field that differs is a ``Change``. For example, if an ``int64`` field becomes an ``int32``, the sample
with 2**63 - 1 reads as -1.

A change is a *misreading* if stored bytes lose their value or get another. These changes are not:

* those in the JSON encoding, which arise from renaming a field;
* those of a field that the bytes do not contain, as when a 0 becomes null because its field becomes ``optional``;
* an enum value that has been renamed, or that is shown as its number because it has been removed.

Types can be recursive, so each message type is tried on its own, with empty nested messages. Its samples are the empty message,
one with all fields set, which shows the effect of a ``oneof``, and one for each boundary value of each field.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from google.protobuf import json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor

from ayder.schemas.changed_value import Change, changed, is_same, unreadable
from ayder.schemas.decoding import ReadOptions
from ayder.schemas.errors import Undecodable
from ayder.schemas.protobuf.codec import LIBRARY_ERRORS
from ayder.schemas.protobuf.descriptors import WELL_KNOWN, files_of, is_map, message_called, message_classes, pool_of
from ayder.schemas.protobuf.values import PlainMessages
from ayder.schemas.versions.subjects import SchemaContent

_BOUNDARIES: Final[dict[int, list[Any]]] = {
    FieldDescriptor.CPPTYPE_BOOL: [False, True],
    FieldDescriptor.CPPTYPE_INT32: [0, 1, -1, -(2**31), 2**31 - 1],
    FieldDescriptor.CPPTYPE_INT64: [0, 1, -1, -(2**63), 2**63 - 1],
    FieldDescriptor.CPPTYPE_UINT32: [0, 1, 2**32 - 1],
    FieldDescriptor.CPPTYPE_UINT64: [0, 1, 2**64 - 1],
    FieldDescriptor.CPPTYPE_FLOAT: [0.0, 1.5],
    FieldDescriptor.CPPTYPE_DOUBLE: [0.0, 0.1],
    FieldDescriptor.CPPTYPE_STRING: ["", "é"],
    FieldDescriptor.CPPTYPE_MESSAGE: [None],  # a placeholder, because ``_set`` leaves a nested message empty
}
_VALUES_PER_SAMPLE: Final = 10
"""Number of fields that take as long to compare as one sample takes to write and read."""


class _Version:
    """The message types of one version."""

    def __init__(self, content: SchemaContent) -> None:
        files = files_of(content.compiled)
        pool = pool_of(files)
        file = pool.FindFileByName(files[-1].name)  # the earlier files are its imports
        self._classes = message_classes(file)
        self.types: dict[str, Any] = {name: message_class.DESCRIPTOR for name, message_class in self._classes.items()}
        root_name = content.message or next(iter(file.message_types_by_name))
        self.root: Any = message_called(file, root_name)
        """The type of whole values: the message that was named when the schema was registered, or else its first."""
        self._plain = PlainMessages(pool, ReadOptions(), apply_defaults=True)

    def enum_of(self, field: Any) -> Any:
        """Return this version's form of the enum that is the type of another version's field, or ``None``."""
        try:
            return self.root.file.pool.FindEnumTypeByName(field.enum_type.full_name)
        except KeyError:
            return None

    def fields_of(self, message: Any) -> dict[str, Any]:
        """Return a message as a query sees it, by the fields' JSON names."""
        self._plain.begin_payload(size_bytes=0)  # resets the count of values, which is limited for each message
        convert = self._plain.of_type(message.DESCRIPTOR)
        fields: dict[str, Any] = convert(message)
        return fields


def protobuf_changes(
    reader: SchemaContent, writer: SchemaContent, earlier: Sequence[SchemaContent], max_values: int, *, tries_json: bool
) -> Iterator[Change]:
    """Yield the differences between the writer's values and what the reader makes of them.

    ``earlier`` has the versions before the reader, newest first. They tell a renamed field from one that reuses a number.
    The search stops after about ``max_values`` field values. ``tries_json`` tries the JSON encoding as well as the binary one.
    """
    new = _Version(reader)
    old = _Version(writer)
    comparison = _Comparison(old, new, earlier)
    values_left = max_values
    for old_type, new_type in _type_pairs(old, new):
        for sample, fields in _samples(old_type):
            values_left -= _VALUES_PER_SAMPLE + len(fields)
            if values_left < 0:
                return
            yield from comparison.changes(sample, fields, new_type, as_json=False)
            if tries_json:
                yield from comparison.changes(sample, fields, new_type, as_json=True)


def _type_pairs(old: _Version, new: _Version) -> Iterator[tuple[Any, Any]]:
    """Yield each of the writer's message types together with each type that reads it.

    Two types are a pair if both are roots, if they have the same name, or if a pair has them as fields with the same number.
    """
    pairs = [(old.root, new.root)]
    pairs += [(message_type, new.types[name]) for name, message_type in old.types.items() if name in new.types]
    seen = set()
    for old_type, new_type in pairs:  # the list grows during the iteration
        names = (old_type.full_name, new_type.full_name)
        if names in seen or _is_well_known(old_type) or _is_well_known(new_type):
            continue
        seen.add(names)
        yield old_type, new_type

        for field in old_type.fields:
            new_field = new_type.fields_by_number.get(field.number)
            if new_field is None:
                continue
            if field.message_type is not None and new_field.message_type is not None:
                pairs.append((field.message_type, new_field.message_type))


class _Comparison:
    """Reads samples with an old and a new version. ``earlier`` has all versions before the new one, newest first."""

    def __init__(self, old: _Version, new: _Version, earlier: Sequence[SchemaContent]) -> None:
        self._old = old
        self._new = new
        self._earlier = earlier
        self._loaded: dict[int, _Version] = {}
        """The versions in ``earlier`` that have been needed so far, by position."""

    def changes(self, sample: Any, fields: Sequence[Any], new_type: Any, *, as_json: bool) -> Iterator[Change]:
        """Read a sample with the new type, and compare ``fields``."""
        try:
            before = self._old.fields_of(_read_back(sample, sample.DESCRIPTOR, as_json=as_json))
        except (*LIBRARY_ERRORS, Undecodable):
            return  # a topic would not have accepted it
        stored_fields = [] if as_json else [field for field, _value in sample.ListFields()]
        try:
            after = self._new.fields_of(_read_back(sample, new_type, as_json=as_json))
        except (*LIBRARY_ERRORS, Undecodable) as error:
            culprit = stored_fields[0].full_name if len(stored_fields) == 1 else None  # each field also has its own samples
            yield unreadable(new_type.full_name, error)._replace(misread_field=culprit)
            return

        for field in fields:
            # Users expect the value under the same name. If that name is gone, the field may have been renamed.
            successor = new_type.fields_by_name.get(field.name) or new_type.fields_by_number.get(field.number)
            if successor is None:  # removing a field is not a change
                continue
            written = _without_nested_content(field, before.get(field.json_name))
            result = _without_nested_content(successor, after.get(successor.json_name))
            if not is_same(written, result):
                is_misread = field in stored_fields and not self._keeps_enum_meaning(field, successor, written, result)
                misread_field = field.full_name if is_misread else None
                yield changed(successor.full_name, written, result)._replace(misread_field=misread_field)
            elif successor.name != field.name and self._reuses_number(successor):
                description = f"number {field.number} belonged to the removed field {field.name!r}"
                yield Change(successor.full_name, description, misread_field=field.full_name)

    def _keeps_enum_meaning(self, field: Any, successor: Any, written: Any, result: Any) -> bool:
        """Return whether an enum value differs only because it has been renamed or removed."""
        if field.enum_type is None or successor.enum_type is None or field.number != successor.number:
            return False
        if field.is_repeated and successor.is_repeated and result:  # a sample has one item
            written = written[0]
            result = result[0]
        symbol = field.enum_type.values_by_name.get(written)
        if symbol is None or not isinstance(result, str | int):
            return False

        same_name = successor.enum_type.values_by_name.get(written)
        if same_name is not None:
            return bool(same_name.number == symbol.number)  # the number has gained an alias, or the name has moved
        if isinstance(result, int):
            return True
        # The number has another name. That is a reuse if the newest earlier version had removed it.
        newest_enum = self._version(0).enum_of(successor)
        return newest_enum is None or symbol.number in newest_enum.values_by_number

    def _version(self, age: int) -> _Version:
        if age not in self._loaded:
            self._loaded[age] = _Version(self._earlier[age])
        return self._loaded[age]

    def _reuses_number(self, field: Any) -> bool:
        """Return whether a field's number was last used by another field, which was then removed."""
        for age in range(len(self._earlier)):
            message_type = self._version(age).types.get(field.containing_type.full_name)
            if message_type is None or field.number not in message_type.fields_by_number:
                continue

            # If the newest earlier version still has the number, the field is only being renamed.
            was_removed = age > 0
            previous_name = message_type.fields_by_number[field.number].name
            return was_removed and previous_name != field.name
        return True  # no earlier type of this name has the number, so nothing shows that this is a rename


def _read_back(message: Any, message_type: Any, *, as_json: bool) -> Any:
    """Encode a message, and parse it as the given type."""
    parsed = _new_message(message_type)
    if as_json:
        json_format.ParseDict(json_format.MessageToDict(message, preserving_proto_field_name=True), parsed)
    else:
        parsed.ParseFromString(message.SerializePartialToString())
    return parsed


def _without_nested_content(field: Any, value: Any) -> Any:
    """Return a field's value without the content of nested messages and maps, whose types are compared separately."""
    if value is None or field.message_type is None or _is_well_known(field.message_type):
        return value
    if field.is_repeated:
        return [{}] * len(value)  # only the number of items is compared
    return {}


def _samples(message_type: Any) -> Iterator[tuple[Any, Sequence[Any]]]:
    """Yield messages of a type, each with the fields that it is a test for."""
    all_fields = list(message_type.fields)
    yield _new_message(message_type), all_fields

    full = _new_message(message_type)
    for field in all_fields:
        _set(full, field, _sample_values(field)[-1])
    yield full, all_fields

    for field in all_fields:
        for value in _sample_values(field):
            sample = _new_message(message_type)
            _set(sample, field, value)
            yield sample, [field]

    # Only one field of a ``oneof`` can be set at a time, so try the full message with each of them.
    for oneof in message_type.oneofs:
        for field in list(oneof.fields)[:-1]:  # the last one is already set
            _set(full, field, _sample_values(field)[-1])
            yield full, all_fields


def _sample_values(field: Any) -> list[Any]:
    """Return the values to try for a field. The last one is not the default, if there is another."""
    if field.enum_type is not None:
        return [symbol.number for symbol in field.enum_type.values]
    if field.type == FieldDescriptor.TYPE_BYTES:
        return [b"", b"\xff", b"a"]
    return _BOUNDARIES[field.cpp_type]


def _set(message: Any, field: Any, value: Any) -> None:
    """Set a field, or add an item if it is repeated. A nested message or map entry is left empty."""
    if field.message_type is None and not field.is_repeated:
        setattr(message, field.name, value)
        return
    container = getattr(message, field.name)
    if field.message_type is None:
        container.append(value)
    elif is_map(field):
        key = field.message_type.fields_by_name["key"].default_value
        container[key]  # looking up a key adds it
    elif field.is_repeated:
        container.add()
    else:
        container.SetInParent()  # marks the empty message as present


def _new_message(message_type: Any) -> Any:
    return message_factory.GetMessageClass(message_type)()


def _is_well_known(message_type: Any) -> bool:
    return bool(message_type.full_name.startswith(WELL_KNOWN))
