"""Converts a stored value of a topic with a schema to what an export gives for it, in the terms of an application's type.

A write accepts several spellings: a field under another name or left out, a time as an integer, a union that names its branch.
``Exporter`` walks the parsed JSON together with the topic's *value type* (``docs/internals/value-types.md``) and the annotation
that is to read it. The annotation only chooses among forms of the same value:

* A field is found under any name that the schema has for it. An unset Protobuf field is ``None`` if the annotation allows that.
* ``bytes``, ``Decimal`` and ``float`` get such an object, because JSON has no bytes, exact fractions or NaN.
* ``int`` and ``str`` keep a value that was sent as such, and ``datetime`` keeps its offset from UTC.
* Of several classes, the one with the name of the union's branch is chosen.
"""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import IntEnum
from types import NoneType
from typing import Any, Final, TypeAlias, cast, get_args, get_origin
from uuid import UUID

from ayder.client.typed import scalars
from ayder.client.typed.annotations import ClassField, class_fields, item_annotation, members, only_member, value_members
from ayder.client.typed.instances import finished_member

Type: TypeAlias = list[Any]
"""A kind, followed by its arguments."""
MISMATCH: Final = (ValueError, TypeError, ArithmeticError, LookupError)
"""The errors for a value that is not of its type."""
CLASSES: Final[Mapping[str, type]] = {
    "boolean": bool,
    "string": str,
    "integer": int,
    "float": float,
    "double": float,
    "bytes": bytes,
    "decimal": Decimal,
    "uuid": UUID,
    "date": date,
    "time": time,
    "timestamp": datetime,
    "local-timestamp": datetime,
}
"""The usual annotation for each kind."""
STORED_AS_BYTES: Final = ("bytes", "decimal", "uuid", "duration")
"""The kinds that Avro JSON writes as a string with one character for each byte."""
_NOT_FINITE: Final = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_BOOLEAN_KEYS: Final = {"true": True, "false": False}


class Match(IntEnum):
    """How closely an object must match a record. A union takes the branch that matches most closely."""

    NAMES = 0
    """It has only the record's fields, and all that have no default. A write accepts nothing else."""
    ALIASES = 1
    """They may have the names of an earlier version."""
    REQUIRED = 2
    """It may also have fields that have been removed."""
    ANY = 3


class Unreadable(Exception):
    """A value is of its type, but the application's class has rejected a part of it, with the ``ValueError`` in ``args``."""


class Exporter:
    """Converts the values of one spelling. The results are for ``instances.convert``."""

    def __init__(self, named: Mapping[str, Type], spelling: str, match: Match = Match.ANY) -> None:
        self.named = named
        self.spelling = spelling
        self._match = match

    def resolved(self, schema: Type) -> Type:
        return self.named[schema[1]] if schema[0] == "named" else schema

    def export(self, value: Any, schema: Type, annotation: Any) -> Any:
        """Raises ``Unreadable``, or one of ``MISMATCH``."""
        kind, *arguments = self.resolved(schema)
        match kind:
            case "union":
                return self._union(value, arguments[0], annotation)
            case "record":
                return self._record(scalars.of_type(value, dict), arguments[0], class_fields(only_member(annotation)))
            case "array":
                items = item_annotation(only_member(annotation))
                return [self.export(item, arguments[0], items) for item in scalars.of_type(value, list)]
            case "map":
                items = item_annotation(only_member(annotation))
                keys = _BOOLEAN_KEYS if get_args(only_member(annotation))[:1] == (bool,) else {}
                entries = scalars.of_type(value, dict).items()
                return {keys.get(key, key): self.export(item, arguments[0], items) for key, item in entries}
            case "any" if value:
                return self._packed(scalars.of_type(value, dict), arguments[0], annotation)
            case "enum":
                return self._enum(value, *arguments, member=only_member(annotation))
            case _ if kind in scalars.SCALARS:
                return self._scalar(value, kind, arguments, value_members(annotation))
        return _with_plain_floats(value)  # any JSON, or a kind from a later release

    def _scalar(self, value: Any, kind: str, arguments: list[Any], allowed: list[Any]) -> Any:
        is_protobuf = self.spelling == "protobuf"
        if kind == "null" and is_protobuf:  # the enum ``NullValue``
            return None
        if kind == "bytes" and is_protobuf:  # which needs no padding
            value = scalars.of_type(value, str) + "=" * (-len(value) % 4)
        if not is_protobuf and kind in ("integer", "float", "double") and value not in _NOT_FINITE.values():
            scalars.of_type(value, int, int if kind == "integer" else float)
        if kind == "timestamp" and datetime in allowed:
            return scalars.timestamp(value, *arguments, keeps_offset=True)
        is_bytes = self.spelling in ("avro-json", "default") and kind in STORED_AS_BYTES
        exported = scalars.SCALARS[kind](scalars.of_type(value, str).encode("latin-1") if is_bytes else value, *arguments)

        if isinstance(exported, bytes):
            return exported if bytes in allowed or bytearray in allowed else base64.b64encode(exported).decode()
        takes_as_sent = allowed == [str] if isinstance(value, str) else allowed in ([int], [float])
        if takes_as_sent and isinstance(value, str) != isinstance(exported, str) and not is_bytes:
            return value
        if isinstance(exported, Decimal):
            if Decimal in allowed:
                return exported if is_bytes else Decimal(str(value))  # with the digits that were sent
            return float(exported) if arguments[1] else int(exported)
        if isinstance(exported, float) and not math.isfinite(exported) and float not in allowed:
            return _NOT_FINITE[repr(exported)]
        return int(exported) if allowed == [int] and isinstance(exported, float) and exported.is_integer() else exported

    def _packed(self, value: dict[str, Any], types: dict[str, Type], annotation: Any) -> dict[str, Any]:
        """Convert Protobuf's ``Any``. An export has it as Protobuf's libraries write it, and a class gets it like any message."""
        schema = types.get(value["@type"].rpartition("/")[2], ["json"])
        exporter = self if class_fields(only_member(annotation)) else _LibraryForms(self.named, self.spelling)
        if self.resolved(schema)[0] == "record":
            return cast(dict[str, Any], exporter.export(value, schema, annotation))
        return {name: exporter.export(item, schema if name == "value" else ["json"], Any) for name, item in value.items()}

    def _enum(self, value: Any, numbers: dict[str, Any], others: dict[str, int], default: str | None, *, member: Any) -> Any:
        if self.spelling != "protobuf":
            if scalars.of_type(value, str) not in numbers and (default is None or self._match < Match.REQUIRED):
                raise ValueError("the enum has no such symbol")
            return value if value in numbers else default
        number = numbers.get(value, others.get(value))
        number = scalars.integer(value) if number is None else number
        if takes_numbers(member):
            return number
        return next((name for name, its_number in numbers.items() if its_number == number), number)

    def _record(self, value: dict[str, Any], fields: list[Any], targets: list[ClassField] | None) -> dict[str, Any]:
        known = {name for field in fields for name in field["names"][: 1 if self._match is Match.NAMES else None]}
        if self._match < Match.REQUIRED and not value.keys() <= known:
            raise ValueError("the record has other fields")
        # A field that the schema has lost stays, for the class that still has it.
        keeps_unknown = targets is not None or self.spelling == "protobuf"
        result = {name: _with_plain_floats(item) for name, item in value.items() if keeps_unknown and name not in known}
        for field in fields:
            sent_name = next((name for name in field["names"] if name in value), None)
            matches = matching_fields(field, targets)
            if not matches and sent_name is not None:  # a validator may look for it
                matches = {sent_name: ClassField({}, Any, None)}
            for key, target in matches.items():
                if sent_name is not None and not (value[sent_name] is None and self._is_unset_by_null(field)):
                    result[key] = self.export(value[sent_name], field["type"], target.annotation)
                elif "default" in field:
                    result[key] = self.default(field, target.annotation)
                elif self.spelling == "protobuf" and targets is not None and allows_none(target.annotation):
                    result[key] = None
            if self._match < Match.ANY and sent_name is None and "default" not in field:
                raise ValueError("a field is missing")
        return result

    def _is_unset_by_null(self, field: Any) -> bool:
        return self.spelling == "protobuf" and field["type"][0] not in ("null", "json")

    def default(self, field: Any, annotation: Any) -> Any:
        """Return the default of a field that has one."""
        exporter = self if self.spelling == "protobuf" else Exporter(self.named, "default")
        return exporter.export(field["default"], field["type"], annotation)

    def _union(self, value: Any, branches: dict[str, Type], annotation: Any) -> Any:
        if value is None and "null" in branches:
            return None
        attempts = [(name, value) for name in branches if name != "null"]
        has_choice = len(attempts) > 1
        is_optional = "null" in branches and not has_choice  # a decoded value names the branches of all other unions
        if isinstance(value, dict) and len(value) == 1 and not (is_optional and self.spelling == "decoded"):
            [(given, inner)] = value.items()
            names = [given] if given in branches else [name for name in branches if _short_name(name) == given]
            attempts[:0] = [(name, inner) for name in names]
        if len(attempts) == 1 and not has_choice:
            return self.export_branch(*attempts[0], branches, annotation)

        for match in list(Match)[: self._match + 1]:
            exporter = Exporter(self.named, self.spelling, match)
            fitting = [(name, inner) for name, inner in attempts if exporter.fits(inner, branches[name])]
            if (
                len(fitting) > 1
                and fitting[0][1] is value
                and isinstance(value, dict | str)
                and len(value_members(annotation)) > 1
            ):
                return _with_plain_floats(value)  # a write would refuse it now, and the classes may tell more than a guess
            if fitting:
                return exporter.export_branch(*_best_branch(fitting, branches), branches, annotation)
        raise ValueError("the value fits no branch")

    def fits(self, value: Any, schema: Type) -> bool:
        try:
            self.export(value, schema, Any)
        except MISMATCH:
            return False
        return True

    def export_branch(self, name: str, value: Any, branches: dict[str, Type], annotation: Any) -> Any:
        """Convert the value of a branch. If the annotation is a union too, the branch decides which of its types is built."""
        allowed = value_members(annotation)
        kind = self.resolved(branches[name])[0]
        if len(allowed) > 1:
            if kind == "string" and str not in allowed:
                with suppress(ValueError):  # the value type does not say which strings are UUIDs
                    scalars.SCALARS["uuid"](value)
                    kind = "uuid"
            classes = allowed if branches[name][0] == "named" else []  # the branch ``int`` may be a date
            by_name = [member for member in classes if getattr(member, "__name__", "") == _short_name(name)]
            matching = by_name or [member for member in allowed if _suits(member, kind)]
            if len(matching) == 1:
                exported = self.export(value, branches[name], matching[0])
                try:
                    return finished_member(exported, matching[0])
                except ValueError as error:
                    raise Unreadable(error) from None
        return self.export(value, branches[name], annotation)


class _LibraryForms(Exporter):
    """Converts a message to the JSON of Protobuf's libraries: JSON names, 64-bit integers as text, and no defaults."""

    def _scalar(self, value: Any, kind: str, arguments: list[Any], allowed: list[Any]) -> Any:
        exported = super()._scalar(value, kind, arguments, allowed)
        return str(exported) if kind == "integer" and arguments == [64] else exported

    def _record(self, value: dict[str, Any], fields: list[Any], targets: list[ClassField] | None) -> dict[str, Any]:
        result = super()._record(value, fields, targets)
        for field in fields:
            if (name := field["names"][0]) in result:
                item = result.pop(name)
                if "default" not in field or item != self.default(field, Any):
                    result[field.get("json_name", name)] = item
        return result


def matching_fields(field: Any, targets: list[ClassField] | None) -> dict[str, ClassField]:
    """Return the fields of a class that read a schema's field, by the key that each reads. A dict gets its first name."""
    if targets is None:
        return {field["names"][0]: ClassField({}, Any, None)}
    return {key: target for target in targets for name, key in target.keys.items() if name in field["names"]}


def allows_none(annotation: Any) -> bool:
    return any(member in (NoneType, Any) for member in members(annotation))


def takes_numbers(member: Any) -> bool:
    """Return whether an annotation reads a Protobuf enum by its numbers, as ``int`` and an enum of integers do."""
    values = getattr(member, "_value2member_map_", {})
    return member is int or (bool(values) and all(type(value) is int for value in values))


def _best_branch(fitting: list[tuple[str, Any]], branches: dict[str, Type]) -> tuple[str, Any]:
    """Return the first branch that does not round the value, or else the first."""
    for name, value in fitting:
        kind = branches[name][0]
        if kind not in ("float", "double") or isinstance(value, str):
            return name, value
        if Decimal(repr(scalars.SCALARS[kind](value))) == Decimal(str(value)):
            return name, value
    return fitting[0]


def _suits(member: Any, kind: str) -> bool:
    origin = get_origin(member) or member
    match kind:
        case "record":
            return class_fields(member) is not None
        case "enum":
            return hasattr(member, "_value2member_map_")
        case "array":
            return origin in (list, tuple, set, frozenset)
        case "map":
            return origin is dict
    return member is CLASSES.get(kind)


def _short_name(name: str) -> str:
    return name.rpartition(".")[2]


def _with_plain_floats(value: Any) -> Any:
    return json.loads(json.dumps(value))
