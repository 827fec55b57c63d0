"""Converts a batch of Protobuf messages one field at a time, and only the fields that a query uses.

Reading one field of all messages, a *column*, runs little Python code for each. With the paths ``amount`` and ``buyer.id``, a
message becomes ``{"amount": 5, "buyer": {"id": 7}}``, whatever else it has.

Invariant: at each of the paths, the result has what ``PlainMessages`` gives, and a batch fails if one of its messages would. A
field whose conversion can fail, such as a timestamp after the year 9999, is therefore checked even if it is not used.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import compress, repeat
from operator import attrgetter
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from ayder.schemas.decoding import Paths
from ayder.schemas.protobuf.descriptors import WELL_KNOWN
from ayder.schemas.protobuf.values import AS_JSON, Converter, PlainMessages
from ayder.schemas.time_text import local_time_text

ColumnConverter = Callable[[list[Any]], list[Any]]
"""Converts several values of one type. It raises one of the library's errors, or ``Undecodable``, if any is invalid."""
_MAX_COLUMNS: Final = 64
"""The most fields to read, at any depth. This bounds the work for a batch, and ends the walk through a recursive type."""
_TIMESTAMP: Final = f"{WELL_KNOWN}Timestamp"
_VALID_SECONDS: Final = range(-62_135_596_800, 253_402_300_800)
"""The years 1 to 9999."""
_VALID_NANOS: Final = range(1_000_000_000)


class Unsuitable(Exception):
    """The messages must be converted one at a time."""


class _Column(NamedTuple):
    field: Any
    names: list[str]
    """The field's names in the result. There are none if it is only checked."""
    convert: ColumnConverter
    has_default: bool
    """Whether the result has the field even if the message omits it."""


class ColumnPlanner:
    """Builds the converter for one message type and set of paths."""

    def __init__(self, plain: PlainMessages) -> None:
        self._plain = plain
        self._columns_left = _MAX_COLUMNS
        self._infallible: set[str] = set()
        """The names of the message types that are known to convert without an error."""

    def converter(self, message_type: Any, paths: Paths) -> ColumnConverter:
        """Raises ``Unsuitable``."""
        if _is_special(message_type):
            return self._each(self._plain.of_type(message_type))
        columns = []
        for field in message_type.fields:
            names = self._plain.names_of(field)
            paths_within = frozenset(rest for name in names for rest in _after(name, paths))
            if not paths_within and not self._may_fail(field.message_type):
                continue
            self._columns_left -= 1
            if self._columns_left < 0 or hasattr(Message, field.name):  # such a field cannot be read as an attribute
                raise Unsuitable
            convert = self._field_converter(field, paths_within)
            columns.append(_Column(field, names if paths_within else [], convert, self._plain.restores_default(field)))
        return lambda messages: _records(messages, columns)

    def _field_converter(self, field: Any, paths: Paths) -> ColumnConverter:
        if field.message_type is not None and not field.is_repeated:
            if field.message_type.full_name == _TIMESTAMP:
                return _timestamp_texts if paths else _check_timestamps
            if () not in paths:
                return self.converter(field.message_type, paths)
        convert = self._plain.of_field(field)
        if convert is None:
            return list
        if field.message_type is None and not field.is_repeated:
            return lambda values: list(map(convert, values))
        return self._each(convert)

    def _each(self, convert: Converter) -> ColumnConverter:
        """Adapt a converter that counts its values, so that those of the whole batch do not add up to a limit."""

        def convert_one(value: Any) -> Any:
            self._plain.begin_payload(0)
            return convert(value)

        return lambda values: list(map(convert_one, values))

    def _may_fail(self, message_type: Any) -> bool:
        """Return whether a field of this type, which is ``None`` for a scalar, can parse and yet have no JSON form."""
        seen = set()
        pending = [message_type]
        while pending:
            current = pending.pop()
            if current is None or current.full_name in seen or current.full_name in self._infallible:
                continue
            if current.full_name in AS_JSON or current.extension_ranges:
                return True
            seen.add(current.full_name)
            pending += [field.message_type for field in current.fields]
        self._infallible |= seen
        return False


def _is_special(message_type: Any) -> bool:
    """Return whether a type's JSON is something other than its declared fields."""
    return bool(message_type.full_name.startswith(WELL_KNOWN) or message_type.extension_ranges)


def _after(name: str, paths: Paths) -> Iterable[tuple[str, ...]]:
    """Yield the rest of each path that starts with a field. A name with dots takes several segments."""
    length = name.count(".") + 1
    for path in paths:
        for end in range(1, min(length, len(path)) + 1):
            if ".".join(path[:end]) == name:
                yield path[end:]


def _records(messages: list[Any], columns: list[_Column]) -> list[dict[str, Any]]:
    if not messages:
        return []
    records: list[dict[str, Any]] = [{} for _ in repeat(None, len(messages))]
    for field, names, convert, has_default in columns:
        values = list(map(attrgetter(field.name), messages))
        targets = records
        if names and not has_default:
            are_set = _are_set(field, messages, values)
            if not all(are_set):
                values = list(compress(values, are_set))
                targets = list(compress(records, are_set))
        values = convert(values)
        for name in names:
            for record, value in zip(targets, values, strict=True):
                record[name] = value
    return records


def _are_set(field: Any, messages: list[Any], values: list[Any]) -> list[Any]:
    """Return for each message an object that is true if it has the field."""
    if field.has_presence:
        return list(map(type(messages[0]).HasField, messages, repeat(field.name)))
    if field.cpp_type in (field.CPPTYPE_FLOAT, field.CPPTYPE_DOUBLE) and not field.is_repeated:
        return [value or str(value) == "-0.0" for value in values]
    return values


def _seconds_and_nanos(timestamps: list[Any]) -> tuple[list[int], list[int]]:
    seconds = list(map(attrgetter("seconds"), timestamps))
    nanos = list(map(attrgetter("nanos"), timestamps))
    for numbers, valid in ((seconds, _VALID_SECONDS), (nanos, _VALID_NANOS)):
        if numbers and (min(numbers) not in valid or max(numbers) not in valid):
            raise ValueError("a timestamp is out of range")
    return seconds, nanos


def _check_timestamps(timestamps: list[Any]) -> list[Any]:
    _seconds_and_nanos(timestamps)
    return timestamps


def _timestamp_texts(timestamps: list[Any]) -> list[str]:
    seconds, nanos = _seconds_and_nanos(timestamps)
    return list(map(str.__add__, map(local_time_text, seconds), map(_fraction_and_zone, nanos)))


@lru_cache(1024)  # enough for every millisecond
def _fraction_and_zone(nanos: int) -> str:
    """Return a fraction of 0, 3, 6 or 9 digits, as in canonical JSON."""
    return f".{nanos:09d}".removesuffix("000").removesuffix("000").removesuffix(".000") + "Z"
