"""Converts JSON values to the base values of an Avro schema, which are what the binary reader returns too.

Owns: matching JSON with a schema. Must not know: binary Avro, the plain form of values. ``bytes`` and ``fixed`` become
``bytes``. A union's value is written as ``null``, as ``{"branch": value}``, or as the bare value, for which the branches are
tried in order. It is returned together with its branch where ``tag`` gives a name for that. Source: Avro specification 1.12,
"JSON Encoding".
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from ayder.schemas.avro.names import branch_name, unqualified
from ayder.schemas.errors import MAX_NODES, MAX_SCHEMA_BYTES, SchemaRefused, Undecodable

__all__ = ["JsonReader"]

Path = str | tuple["Path", str | int]
"""A root, or a path and a name or an index. Only errors need the text, which repeats a long key for each item below it."""
Read = Callable[[Any, Path], Any]
"""JSON value and its path → base value. Raises ``_Mismatch``."""
Tag = Callable[[list[Any], int], str | None]
"""Union and index of a branch → tag of its values, see ``Resolution.tag``."""
_INT: Final = range(-(1 << 31), 1 << 31)
_LONG: Final = range(-(1 << 63), 1 << 63)
_MAX_WORK: Final = 20_000
"""Items of one value, and branches that did not match: more would hold the event loop for too long."""
_SPARE_FIELDS: Final = 50_000
"""Record fields that may be read beyond one for each byte of the payload: a union reads them again for each branch it tries."""
_MAX_SHOWN_CHARACTERS: Final = 256
_NO_BRANCH: Final = object()
_NOT_FINITE: Final = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}


class _Mismatch(Exception):
    """A value is not of its type."""

    def __init__(self, reason: str, path: Path = "") -> None:
        self.reason = reason
        self.path = path

    def path_text(self) -> str:
        steps, path = [], self.path
        while not isinstance(path, str):
            path, step = path
            steps.append(f"[{step}]" if isinstance(step, int) else f".{step}")
        return path + "".join(reversed(steps))


class _TooMuch(_Mismatch):
    """The value needs too much work. Other branches of a union are not tried after it."""


class JsonReader:
    """Reads the values of one valid schema."""

    def __init__(self, schema: Any, tag: Tag, *, apply_defaults: bool, strict: bool = True) -> None:
        """``apply_defaults``: a missing field takes its default. Raises ``SchemaRefused`` for a default of another type.

        Unless ``strict``, a record may have fields that its schema lacks, and a field may have one of its aliases as its name.
        """
        self._named: dict[str, Read] = {}
        self._tag = tag
        self._apply_defaults = apply_defaults
        self._strict = strict
        self._defaults_used = self._work = self._fields_left = 0
        """Of the present value."""
        self._defaults: dict[int, tuple[Read, Any]] = {}
        """The reader and the JSON value of each default, by the identity of the field; empty without ``apply_defaults``."""
        self._default_costs: dict[int, tuple[int, int]] = {}
        """What each default adds to ``_defaults_used`` and ``_work``. Only while the defaults are validated."""
        self._read = self._of(schema)
        self._default_costs.clear()

    def read(self, value: Any, payload_bytes: int) -> Any:
        """The base value of a JSON value. Raises ``Undecodable`` with the path of the first mismatch."""
        try:
            return self._read_whole(self._read, value, "$", payload_bytes)
        except _Mismatch as error:
            raise Undecodable(error.reason, error.path_text()) from None

    def base_defaults(self) -> dict[int, Any]:
        """The base values of the defaults, by the identity of the field. Raises ``SchemaRefused``."""
        try:
            return {
                field: self._read_whole(read, value, "$", MAX_SCHEMA_BYTES) for field, (read, value) in self._defaults.items()
            }
        except _Mismatch as error:
            raise SchemaRefused(f"a default: {error.reason}") from None

    def _read_whole(self, read: Read, value: Any, root: str, size: int) -> Any:
        self._defaults_used = self._work = 0
        self._fields_left = _SPARE_FIELDS + size
        return read(value, root)

    def _of(self, schema: Any) -> Read:
        if isinstance(schema, str):
            return _PRIMITIVES.get(schema) or self._named[schema]
        if isinstance(schema, list):
            return self._union(schema)
        match schema["type"]:
            case "record" | "error":
                return self._record(schema)
            case "enum":
                return self._define(schema, _enum(schema["symbols"]))
            case "fixed":
                return self._define(schema, _fixed(schema["size"]))
            case "array":
                return self._array(self._of(schema["items"]))
            case "map":
                return self._map(self._of(schema["values"]))
            case inner:
                return self._of(inner)

    def _define(self, schema: dict[str, Any], read: Read) -> Read:
        self._named[schema["name"]] = read
        return read

    def _record(self, schema: dict[str, Any]) -> Read:
        fields = [(field["name"], self._of(field["type"]), field) for field in schema["fields"]]
        names = {name for name, _, _ in fields}
        if self._apply_defaults:
            self._validate_defaults(fields, unqualified(schema["name"]))

        def read(value: Any, path: Path) -> dict[str, Any]:
            if not isinstance(value, dict):
                raise _Mismatch(f"{_kind(value)} where a record is due", path)
            if self._strict and not value.keys() <= names:
                unknown = next(name for name in value if name not in names)
                raise _Mismatch(f"unknown field {unknown[:_MAX_SHOWN_CHARACTERS]!r}", path)
            return {name: self._field(value, name, read_field, field, path) for name, read_field, field in fields}

        return self._define(schema, read)

    def _field(self, record: dict[str, Any], name: str, read: Read, field: dict[str, Any], path: Path) -> Any:
        self._fields_left -= 1
        if self._fields_left < 0:
            raise _TooMuch("too many fields were read in branches of unions that do not match", path)
        if name in record:
            return read(record[name], (path, name))
        if (
            not self._strict
            and (given := next((alias for alias in field.get("aliases", ()) if alias in record), None)) is not None
        ):
            return read(record[given], (path, given))
        if self._apply_defaults and "default" in field:
            validated = self._default_costs.get(id(field))
            self._defaults_used += 1 if validated is None else 1 + validated[0]
            if self._defaults_used > MAX_NODES:
                raise _TooMuch(f"more than {MAX_NODES} fields are missing", path)
            if validated is None:
                return read(field["default"], (path, f"{name} (its default)"))
            self._count(validated[1])  # reading it again for each default that contains it would be quadratic
            return None
        raise _Mismatch("the field is missing", (path, name))

    def _array(self, item: Read) -> Read:
        def read(value: Any, path: Path) -> list[Any]:
            if not isinstance(value, list):
                raise _Mismatch(f"{_kind(value)} where an array is due", path)
            self._count(len(value))
            return [item(one, (path, number)) for number, one in enumerate(value)]

        return read

    def _map(self, entry: Read) -> Read:
        def read(value: Any, path: Path) -> dict[str, Any]:
            if not isinstance(value, dict):
                raise _Mismatch(f"{_kind(value)} where a map is due", path)
            self._count(len(value))
            return {key: entry(one, (path, key)) for key, one in value.items()}

        return read

    def _count(self, more: int) -> None:
        self._work += more
        if self._work > _MAX_WORK:
            raise _TooMuch(f"more than {_MAX_WORK} items, or branches tried")

    def _validate_defaults(self, fields: list[tuple[str, Read, dict[str, Any]]], record: str) -> None:
        for name, read, field in fields:
            if "default" in field:
                try:
                    self._read_whole(read, field["default"], f"{record}.{name}", MAX_SCHEMA_BYTES)
                except _Mismatch as error:
                    raise SchemaRefused(f"its default: {error.reason}", error.path_text()) from None
                self._defaults[id(field)] = read, field["default"]
                self._default_costs[id(field)] = self._defaults_used, self._work

    def _union(self, branches: list[Any]) -> Read:
        reads = [self._branch(branches, index) for index in range(len(branches))]
        by_name = {}
        for branch, read in zip(branches, reads, strict=True):
            name = branch_name(branch)
            by_name[name] = read
            by_name.setdefault(unqualified(name), read)

        def first_fitting(value: Any, path: Path) -> Any:
            for read in reads:
                if read is _null and value is not None:
                    continue
                try:
                    return read(value, path)
                except _TooMuch:
                    raise
                except _Mismatch:
                    self._count(1)
            return _NO_BRANCH

        def read_branch(value: Any, path: Path) -> Any:
            if isinstance(value, dict) and len(value) == 1:
                (name, inner), *_ = value.items()
                if name in by_name:
                    return by_name[name](inner, (path, name))
            strict, self._strict = self._strict, True  # the branch that fits exactly, before one that would drop fields
            try:
                found = first_fitting(value, path)
            finally:
                self._strict = strict
            if found is _NO_BRANCH and not strict:
                found = first_fitting(value, path)
            if found is _NO_BRANCH:
                raise _Mismatch(f"{_kind(value)} fits no branch of the union", path)
            return found

        return read_branch

    def _branch(self, branches: list[Any], index: int) -> Read:
        read, tag = self._of(branches[index]), self._tag(branches, index)
        if tag is None:
            return read
        return lambda value, path: (tag, {"v": read(value, path)})


def _kind(value: Any) -> str:
    """What a JSON value is, for error messages."""
    names = {dict: "an object", list: "an array", str: "a string", bool: "a boolean", type(None): "null"}
    return names.get(type(value), "a number")


def _null(value: Any, path: Path) -> None:
    if value is not None:
        raise _Mismatch(f"{_kind(value)} where null is due", path)


def _boolean(value: Any, path: Path) -> bool:
    if type(value) is not bool:
        raise _Mismatch(f"{_kind(value)} where a boolean is due", path)
    return value


def _integer(allowed: range) -> Read:
    def read(value: Any, path: Path) -> int:
        if type(value) is not int or value not in allowed:
            raise _Mismatch(f"{_kind(value)} where an integer of {allowed.start} to {allowed.stop - 1} is due", path)
        return value

    return read


def _floating(value: Any, path: Path) -> float:
    if isinstance(value, str) and value in _NOT_FINITE:
        return _NOT_FINITE[value]
    if type(value) not in (int, float):
        raise _Mismatch(f"{_kind(value)} where a number is due", path)
    try:
        return float(value)
    except OverflowError as error:
        raise _Mismatch("a number beyond any double", path) from error


def _string(value: Any, path: Path) -> str:
    if not isinstance(value, str):
        raise _Mismatch(f"{_kind(value)} where a string is due", path)
    return value


def _binary(value: Any, path: Path) -> bytes:
    try:
        return _string(value, path).encode("latin-1")
    except UnicodeEncodeError as error:
        raise _Mismatch("bytes are written as characters up to U+00FF", path) from error


def _enum(symbols: list[str]) -> Read:
    allowed = frozenset(symbols)

    def read(value: Any, path: Path) -> str:
        if _string(value, path) not in allowed:
            raise _Mismatch("none of the enum's symbols", path)
        return str(value)

    return read


def _fixed(size: int) -> Read:
    def read(value: Any, path: Path) -> bytes:
        data = _binary(value, path)
        if len(data) != size:
            raise _Mismatch(f"{len(data)} bytes where {size} are due", path)
        return data

    return read


_PRIMITIVES: Final[dict[str, Read]] = {
    "null": _null,
    "boolean": _boolean,
    "int": _integer(_INT),
    "long": _integer(_LONG),
    "float": _floating,
    "double": _floating,
    "bytes": _binary,
    "string": _string,
}
