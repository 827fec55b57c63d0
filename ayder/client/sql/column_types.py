"""The column types of the topic that a SQL pipeline reads. They must stay the same from batch to batch.

Types are *learned* from a sample, in which an integer may still become a double and a date may become text. After that they
can only be *refined*: a field that has always been null takes the type of its first value, and so does a new field if the
statement reads every field. A value of another type is a ``Misfit``. For example, after the sample ``{"a": 1, "b": null}``, the
record ``{"b": "x"}`` refines ``b`` to a string, but ``{"a": "x"}`` is a misfit.

A type, called ``kind`` in variables, is a name such as ``"int64"``, or ``{"struct": {field: type}}``, ``{"list": type}`` or
``{"map": type}`` (see ``value_types.py``).

Text fields are the exception to the rule on misfits, because DuckDB can read any number or boolean as text. The field's type
tells ``inexact_values.py`` whether that is wanted:

* ``"mixed"``: it is, because the user has declared the field as ``VARCHAR``.
* ``"string"``: it is not. The field keeps this type even after it has had a number (``mixed_as_string``).
"""

from __future__ import annotations

import copy
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, cast

import msgspec

from ayder.client.sql.declared_paths import in_lists, list_depth, reshaped
from ayder.client.sql.topic_rows import any_matches
from ayder.client.sql.value_types import (
    LOWER_CASE_TIME,
    MAX_COLUMNS,
    REJECTED,
    ValueType,
    decimal_size,
    decode_any,
    is_supported,
    needed_only,
    sql_type,
    struct_fields,
    struct_type,
    widened,
    without_lists,
)

Fields = dict[str, ValueType]

_DECLARABLE: Final = {
    sql_type(kind): kind
    for kind in ("boolean", "int64", "int128", "double", "mixed", "date", "timestamp", "local_timestamp", "json")
} | {"DECIMAL": "decimal(38,18)"}
"""The types that a user can declare, by their SQL names."""
_WIDER: Final = {"int64": ("int128", "double"), "int128": ("double",)}
"""The types to which an integer may widen in a sample."""
_MAX_UNUSED_FIELDS: Final = 1000
"""Limits how often the decoder is rebuilt for a source that has new fields in every record."""
_MAX_TYPES_BYTES: Final = 768 << 10
"""The types must fit in one KV value, whose default limit is 1 MiB."""
DECIMAL_TEXT: Final = re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]{1,9})?")
"""The strings that a ``DECIMAL`` field reads as numbers."""
_END_OF_DAY: Final = re.compile(r"24:00:00(\.0+)?")
TIMES: Final = ("date", "time", "timestamp", "local_timestamp")


class Misfit(Exception):
    """A record cannot be transformed or its rows cannot be stored. The argument is the reason."""


class ColumnTypes:
    """The type of each field that a statement reads. Instances are immutable."""

    def __init__(self, fields: Fields, needed: Collection[str] | None) -> None:
        """``needed`` are the lower-case names that the statement uses, or ``None`` if it reads every field."""
        self.fields = needed_only(fields, needed)
        self._needed = needed

    @cached_property
    def decoder(self) -> msgspec.json.Decoder[Any]:
        """A decoder that accepts only values that fit. It is much faster than checking them in Python."""
        # A field's name need not be a Python identifier, so the struct's attributes are called f0, f1 and so on.
        attributes = {name: (f"f{position}", kind) for position, (name, kind) in enumerate(self.fields.items())}
        # With ``is_complete``, the decoder rejects records with unknown fields, so that they are inspected in Python. That is
        # needed if the statement reads every field, and to check fields whose names msgspec cannot represent.
        is_complete = self._needed is None or not all(map(is_supported, self.fields))
        return msgspec.json.Decoder(struct_type(attributes, is_complete=is_complete))

    def suspects(self, values: list[bytes]) -> Iterator[int]:
        """Yield the indexes of the JSON objects in ``values`` that may not fit these column types. The others certainly fit."""
        # The decoder accepts a lower-case T or Z in a timestamp, but DuckDB does not, so the decoder cannot be trusted with such
        # values. Searching the repr is a quick way to find out whether there is a timestamp field at any depth.
        if "timestamp'" in repr(self.fields) and any_matches(values, LOWER_CASE_TIME):
            yield from range(len(values))
            return
        decode = self.decoder.decode
        for index, value in enumerate(values):
            try:
                decode(value)
            except REJECTED:
                yield index

    def refined(self, value: bytes, declared: Mapping[str, ValueType] = {}) -> ColumnTypes:
        """Return these types plus those of any fields that first have a value in the JSON object ``value``.

        Return ``self`` if nothing changes. Raises ``Misfit`` if a field's existing type would have to change, other than
        between an object and an array on the way to a ``declared`` field.
        """
        fields = dict(self.fields)
        try:
            document = decode_any(value)
        except REJECTED as error:
            raise Misfit(f"the value cannot be decoded: {error}") from None
        for name, item in document.items():
            # A statement that names its fields has been compiled by now, so it has all its columns.
            if self._needed is None or name in fields:
                known = reshaped(fields.get(name, "null"), [item], declared.get(name))
                fields[name] = _fitted(name, known, item, fixed=known)
        if fields == self.fields:
            return self
        _check_limits(fields)
        return ColumnTypes(fields, self._needed)

    def learned(self, values: list[bytes], fixed: Fields) -> ColumnTypes:
        """Return the types that fit a sample of JSON objects, apart from values that conflict with earlier ones.

        The fields in ``fixed``, at any depth, keep any type that they already have, instead of being widened.
        """
        fields = self.fields
        seen = _SeenTypes(fields)
        for value in values:
            if seen.accepts(value):  # there is nothing to learn from it
                continue

            wider = dict(fields)
            for name, item in _items(value):
                if not self._is_needed(name):
                    seen.ignore(name)
                elif name in wider or len(wider) < MAX_COLUMNS:
                    with suppress(Misfit):  # the field keeps its type, and the record fails later, when it is processed
                        wider[name] = _fitted(name, wider.get(name, "null"), item, fixed=fixed.get(name))

            if wider != fields:
                try:
                    _check_limits(wider)
                except Misfit:
                    continue  # learn nothing from this value
                fields = wider
            seen.update(fields)
        return ColumnTypes(fields, self._needed)

    def _is_needed(self, name: str) -> bool:
        return self._needed is None or name.lower() in self._needed


class _SeenTypes:
    """Makes ``learned`` faster, by recognising the values that have neither a new field nor a new type."""

    def __init__(self, fields: Fields) -> None:
        self._types = ColumnTypes(fields, needed=None)  # these reject any other field
        self._unused = Fields()

    def accepts(self, value: bytes) -> bool:
        try:
            self._types.decoder.decode(value)
        except REJECTED:
            return False
        return True

    def ignore(self, name: str) -> None:
        """Accept any value of a field that the statement does not use, from the next ``update`` on."""
        self._unused[name] = "json"

    def update(self, fields: Fields) -> None:
        accepted = self._types.fields | fields
        if len(self._unused) < _MAX_UNUSED_FIELDS and is_storable(self._unused):
            accepted |= self._unused
        if accepted != self._types.fields:  # building a decoder is slow
            self._types = ColumnTypes(accepted, needed=None)


def _check_limits(fields: Fields) -> None:
    """Raise ``Misfit`` if the fields cannot be compiled and stored."""
    encoded = msgspec.json.encode(fields)
    if len(fields) > MAX_COLUMNS or len(encoded) > _MAX_TYPES_BYTES:
        raise Misfit(f"the source would have more than {MAX_COLUMNS:,} different fields, or their names would be too long")
    if rb"\u0000" in encoded:
        raise Misfit("SQL does not allow a NUL character in the name of a field")


def is_storable(fields: Fields) -> bool:
    """Return whether the types are small enough for the KV store, where a pipeline keeps them between runs."""
    return len(fields) <= MAX_COLUMNS and len(msgspec.json.encode(fields)) <= _MAX_TYPES_BYTES


def mixed_as_string(kind: Any, declared: Any = None) -> Any:
    """Replace ``"mixed"`` with ``"string"`` throughout a type, except where the type ``declared`` has it too.

    Type inference calls any field with scalars of several types ``"mixed"``, which must not be taken for a declaration.
    """
    if isinstance(kind, dict):
        declared_parts = declared if isinstance(declared, dict) else {}
        return {name: mixed_as_string(inner, declared_parts.get(name)) for name, inner in kind.items()}
    if kind == "mixed" and declared != "mixed":
        return "string"
    return kind


def _items(value: bytes) -> Any:
    """Return the names and values of a JSON object's fields, or nothing if it cannot be decoded."""
    try:
        return decode_any(value).items()
    except REJECTED:
        return ()


def _fitted(name: str, known: ValueType, value: object, *, fixed: ValueType | None) -> ValueType:
    """Return a type for the field ``name`` that fits both its ``known`` type and ``value``. Raises ``Misfit`` if not allowed.

    ``fixed`` is the part of the known type that may not be widened, if any.
    """
    value = _without_special_text(known, value, may_widen=fixed is None)
    kind = widened(copy.deepcopy(known), value, depth=1)
    _check_change(name, known, kind, fixed=fixed)
    return cast(ValueType, mixed_as_string(kind, declared=known))  # ``known`` has "mixed" only where it was declared


def _without_special_text(kind: ValueType, value: object, may_widen: bool) -> object:
    """Return ``value`` with placeholders for the strings that fit their SQL types, but that ``widened`` would take for text.

    * A number in quotes, in a ``DECIMAL`` field, becomes 0. Its digits are checked later (``inexact_values.py``).
    * 24:00:00, in a field that must stay a ``TIME``, becomes 00:00:00.
    """
    if kind == "time" and not may_widen and isinstance(value, str) and _END_OF_DAY.fullmatch(value):
        return "00:00:00"
    if isinstance(kind, str):
        is_decimal_text = isinstance(value, str) and decimal_size(kind) and DECIMAL_TEXT.fullmatch(value)
        return 0 if is_decimal_text else value
    if isinstance(value, list):
        return [_without_special_text(kind.get("list", "json"), item, may_widen) for item in value]
    if isinstance(value, dict):
        fields = kind.get("struct", {})
        map_item_type = kind.get("map", "json")
        return {name: _without_special_text(fields.get(name, map_item_type), item, may_widen) for name, item in value.items()}
    return value


def _check_change(path: str, old: ValueType, new: ValueType, *, fixed: ValueType | None) -> None:
    """Raise ``Misfit`` unless the field at ``path`` may change from the type ``old`` to ``new``."""
    had_no_type = old == "null"
    stays_varchar = old == "string" and new == "mixed"
    if old == new or had_no_type or stays_varchar:
        return
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys():  # two structs, two lists or two maps
        [(container, contents)] = old.items()
        if container == "struct":
            for name, kind in contents.items():
                _check_change(f"{path}.{name}", kind, new["struct"][name], fixed=struct_fields(fixed).get(name))
        else:
            _check_change(path, contents, new[container], fixed=fixed.get(container) if isinstance(fixed, dict) else fixed)
        return
    if fixed is None and _may_widen_in_sample(old, new):
        return

    # The change is not allowed. Suggest a declaration that would accept the value.
    wider = sql_type(new) if isinstance(new, str) else "JSON"
    if new == "mixed" and old in ("int64", "int128", "double"):
        wider += ", or as DECIMAL(p,s) if the value is a number in quotes"
    raise Misfit(f"field {path!r} has a value that is not {sql_type(old)} (to accept it, declare the field's type as {wider})")


def _may_widen_in_sample(old: ValueType, new: ValueType) -> bool:
    if isinstance(old, dict):
        return isinstance(new, dict) and "map" in new  # an object with too many different keys for a struct
    if old in TIMES:
        return new == "string"
    return new in _WIDER.get(old, ())


def split_path(path: str, fields: Fields) -> list[str]:
    """Return the names in a path such as ``user.address.city``, unless a field has that very name, with its dots."""
    if path in fields:
        return [path]
    return path.split(".")


def with_declared(fields: Fields, declared: Mapping[str, str], *, other_shape: bool = False) -> Fields:
    """Return the fields with the types that the user gave, by name or dotted path. Raises ``ValueError`` for an unknown type.

    A field on such a path that has had no object yet becomes an array if it has been ``[]``, and otherwise an object.
    ``other_shape`` reverses that guess for the first such field of each path.
    """
    fields = copy.deepcopy(fields)
    for path, name in declared.items():
        spelling = name.replace(" ", "").lower()
        if spelling.upper() not in _DECLARABLE and not decimal_size(spelling):
            raise ValueError(f"the type of {path!r} must be one of {', '.join(_DECLARABLE)} or DECIMAL(p,s), not {name!r}")
        *parents, last = split_path(path, fields)
        parent = fields
        reverses_guess = other_shape
        for part in parents:
            kind = without_lists(parent.get(part, "null"))
            is_struct = isinstance(kind, dict) and "struct" in kind
            if not is_struct:  # declaring ``user.age`` also declares that ``user`` holds objects
                depth = list_depth(parent.get(part))
                if reverses_guess and kind == "null":
                    depth = 0 if depth else 1
                reverses_guess = False
                kind = {"struct": {}}
                parent[part] = in_lists(kind, depth)
            parent = kind["struct"]
        parent[last] = _DECLARABLE.get(spelling.upper(), spelling)
    return fields
