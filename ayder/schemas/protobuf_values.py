"""Turns Protobuf messages into plain values.

Owns: how Protobuf types look as plain values, and how many values one payload may have. Must not know: bytes, framing, queries.

Messages look as in canonical JSON (names in lowerCamelCase, enums by name, bytes as Base64, ``Timestamp`` as RFC 3339), with one
difference: 64-bit integers stay integers, so that they compare and join with those of other formats. A field that a request calls
by its name in the schema has that name. Fields that are not set are left out. Proto3 scalars, lists and maps are not written if
they hold their default: ``apply_defaults`` adds them all, and a request those scalars whose value it needs.
Source: Protocol Buffers, "ProtoJSON Format", "Field Presence".
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Collection
from typing import Any, Final

from google.protobuf import descriptor, descriptor_pool, json_format, message

from ayder.schemas.descriptors import WELL_KNOWN
from ayder.schemas.errors import Undecodable
from ayder.schemas.single_precision import shortest_decimal

__all__ = ["PlainMessages", "Present"]

Present = Callable[[Any], Any]
"""Library value → plain value."""
_MAX_VALUES: Final = 20_000
"""Messages, items and defaults of one payload: more would hold the event loop for too long."""
_SCALARS_PER_VALUE: Final = 8
"""So many numbers or texts of a list count as one value: they take as long as one message."""
_JSON_BYTES_PER_VALUE: Final = 8
"""So many bytes of a ``Struct`` or ``Any``, which the library converts, count as one value."""
_AS_JSON: Final = frozenset(
    f"{WELL_KNOWN}{name}" for name in ("Timestamp", "Duration", "FieldMask", "Struct", "Value", "ListValue", "Any")
)
_WRAPPERS: Final = frozenset(
    f"{WELL_KNOWN}{name}Value" for name in ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")
)
_Field = descriptor.FieldDescriptor


class PlainMessages:
    """Makes plain values of the messages of one schema."""

    def __init__(
        self,
        pool: descriptor_pool.DescriptorPool,
        *,
        apply_defaults: bool,
        names: Collection[str],
        valued: Collection[str] = (),
    ) -> None:
        """``names`` and ``valued``: see ``ReadOptions``."""
        self._pool = pool
        self._apply_defaults = apply_defaults
        self._names = frozenset(names)
        self._valued = frozenset(valued)
        self._values = 0
        """Values of the present payload, as ``_MAX_VALUES`` counts them."""
        self._present: dict[str, Present] = {}
        """By the full name of a message type."""
        self._unfinished: list[Callable[[], None]] = []
        """Each adds the fields to a function in ``_present``. A work list, because references may form chains of any length."""
        self._enums: dict[str, Present] = {}
        self._json_names: dict[str, set[str]] = {}

    def begin_payload(self) -> None:
        """Count the values of the next payload from 0."""
        self._values = 0

    def names_of(self, field: descriptor.FieldDescriptor) -> list[str]:
        """The names of a field in a plain message: mostly one; two if the request calls it by either."""
        kind = field.containing_type
        assert kind is not None
        if field.name not in self._names:
            return [field.json_name]
        if kind.full_name not in self._json_names:
            self._json_names[kind.full_name] = {one.json_name for one in kind.fields}
        if field.name in self._json_names[kind.full_name]:
            return [field.json_name]
        return [field.name, field.json_name] if field.json_name in self._names else [field.name]

    def of_type(self, kind: descriptor.Descriptor) -> Present:
        """The function for messages of this type; made once for each type, so that types may contain themselves."""
        present = self._declare(kind)
        while self._unfinished:
            self._unfinished.pop()()
        return present

    def _declare(self, kind: descriptor.Descriptor) -> Present:
        """The function for messages of this type, which must not be called until ``_unfinished`` is empty."""
        name = kind.full_name
        if name in self._present:
            return self._present[name]
        if name in _WRAPPERS:
            inner = _scalar(kind.fields_by_name["value"])
            return lambda value: value.value if inner is None else inner(value.value)
        if name in _AS_JSON:
            return self._canonical
        fields: dict[int, tuple[str, Present | None]] = {}
        missing: list[tuple[str, Any]] = []
        second_names: list[tuple[str, str]] = []

        def present(value: message.Message) -> dict[str, Any]:
            self._count(1 + (len(missing) if self._apply_defaults else len(missing) // _SCALARS_PER_VALUE))
            plain: dict[str, Any] = {name: default() if callable(default) else default for name, default in missing}
            for field, one in value.ListFields():
                if field.number not in fields:  # an extension, written as in canonical JSON
                    fields[field.number] = (f"[{field.full_name}]", self._field(field))
                    self.of_type(kind)  # finishes the types that the extension uses
                field_name, present_field = fields[field.number]
                plain[field_name] = one if present_field is None else present_field(one)
            for field_name, second in second_names:
                if field_name in plain:
                    plain[second] = plain[field_name]
            return plain

        def add_fields() -> None:
            for field in kind.fields:
                field_name, *more = self.names_of(field)
                second_names.extend((field_name, second) for second in more)
                fields[field.number] = (field_name, self._field(field))
                if not field.has_presence and (self._apply_defaults or self._has_value(field)):
                    missing.append((field_name, _default(field, fields[field.number][1])))

        self._present[name] = present
        self._unfinished.append(add_fields)
        return present

    def _has_value(self, field: descriptor.FieldDescriptor) -> bool:
        """Whether the request needs the value of a scalar, also where it is the default."""
        return not field.is_repeated and not self._valued.isdisjoint((field.name, field.json_name))

    def _scalars(self, values: Any) -> list[Any]:
        self._count(len(values) // _SCALARS_PER_VALUE)
        return list(values)

    def _canonical(self, value: message.Message) -> Any:
        self._count(value.ByteSize() // _JSON_BYTES_PER_VALUE)
        return json_format.MessageToDict(value, descriptor_pool=self._pool)

    def _count(self, more: int) -> None:
        """Count values. Raises ``Undecodable``: two bytes may be a message with all its defaults."""
        self._values += more
        if self._values > _MAX_VALUES:
            raise Undecodable(f"more than {_MAX_VALUES} messages, items and defaults")

    def _field(self, field: descriptor.FieldDescriptor) -> Present | None:
        """The function for the values of a field; ``None``: they are plain."""
        kind = field.message_type
        if kind is not None and kind.GetOptions().map_entry:
            key, value = kind.fields_by_name["key"], self._field(kind.fields_by_name["value"])
            text = _map_key(key)

            def present_map(entries: Any) -> dict[str, Any]:
                self._count(len(entries))
                return {text(one): entries[one] if value is None else value(entries[one]) for one in entries}

            return present_map
        if field.enum_type is not None:
            each: Present | None = self._enum(field.enum_type)
        else:
            each = _scalar(field) if kind is None else self._declare(kind)
        if not field.is_repeated:
            return each
        if each is None:
            return self._scalars

        def present(values: Any) -> list[Any]:
            self._count(len(values))
            return [each(one) for one in values]

        return present

    def _enum(self, enum: descriptor.EnumDescriptor) -> Present:
        if enum.full_name == f"{WELL_KNOWN}NullValue":
            return lambda _: None
        if enum.full_name not in self._enums:
            names = {number: value.name for number, value in enum.values_by_number.items()}
            self._enums[enum.full_name] = lambda number: names.get(number, number)
        return self._enums[enum.full_name]


def _scalar(field: descriptor.FieldDescriptor) -> Present | None:
    """The function for a field that holds neither a message nor an enum; ``None``: its value is plain."""
    if field.type == _Field.TYPE_BYTES:
        return lambda value: base64.b64encode(value).decode()
    if field.cpp_type == _Field.CPPTYPE_FLOAT:
        return lambda value: _floating(shortest_decimal(value))
    return _floating if field.cpp_type == _Field.CPPTYPE_DOUBLE else None


def _floating(value: float) -> float | str:
    """The number; as a text if it is infinite or NaN, which JSON cannot write."""
    if math.isfinite(value):
        return value
    return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"


def _map_key(key: descriptor.FieldDescriptor) -> Callable[[Any], str]:
    return (lambda one: "true" if one else "false") if key.type == _Field.TYPE_BOOL else str


def _default(field: descriptor.FieldDescriptor, present: Present | None) -> Any:
    """The value of a field without presence that was not set; a constructor where each message needs an object of its own."""
    if field.is_repeated:
        return dict if field.message_type is not None and field.message_type.GetOptions().map_entry else list
    return field.default_value if present is None else present(field.default_value)
