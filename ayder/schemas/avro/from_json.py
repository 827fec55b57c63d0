"""Converts Avro's JSON encoding to *base values*: the Python values that fastavro returns for the same data in binary.

``bytes`` and ``fixed`` become ``bytes``. A union value is written as ``null``, as ``{"branch": value}``, or as the bare
value, in which case the branches are tried in order. See the Avro specification 1.12, "JSON Encoding".

A ``JsonReader`` compiles its schema once, into a ``Read`` function for each type. The function for a record calls those for its
fields, and so on. They run on the event loop, so they count their work and fail at a limit.

A base value does not always show which branch of a union it belongs to: an ``int`` and a timestamp are both integers. Where that
matters, ``resolution.py`` *tags* the union. For binary data, each branch is wrapped in a record with the single field ``v``, so
that fastavro returns ``(record name, {"v": value})``. A ``JsonReader`` gets that name from its ``tag`` function and returns the
same pair, so that the same code can convert the values of both encodings.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from ayder.schemas.avro.logical_types import is_decimal
from ayder.schemas.avro.names import branch_name, unqualified
from ayder.schemas.errors import MAX_NODES, MAX_SCHEMA_BYTES, SchemaRefused, Undecodable, scaled_limit

Path = str | tuple["Path", str | int]
"""The location of a JSON value: a root name, or a parent path with a field name or index.

Paths are formatted only on error, to avoid copying long keys for each item.
"""
Read = Callable[[Any, Path], Any]
"""A function that converts a JSON value at a path to the value that fastavro would return, or raises ``_Mismatch``."""
Tag = Callable[[list[Any], int], str | None]
"""A function that returns the name that marks values of a union's branch, or ``None``. See ``Resolution.tag``."""
WrapBytes = Callable[[Any, str, Path], Any]
"""A function that returns what to use in place of a valid ``bytes`` or ``fixed`` value, given its type, JSON string and path."""
_INT: Final = range(-(1 << 31), 1 << 31)
_LONG: Final = range(-(1 << 63), 1 << 63)
_MAX_WORK: Final = 20_000
"""Maximum number of items and failed union branches per value, so that decoding does not block the event loop."""
_SPARE_FIELDS: Final = 50_000
"""A value may read this many fields, plus one per payload byte. This limits unions, which reread fields for each branch."""
_MAX_SHOWN_CHARACTERS: Final = 256
_NUMBER_FOR_DECIMAL: Final = "; Avro JSON writes a decimal as its bytes, not its digits, so convert the value with /encode"
_TOO_MANY_DEFAULTS: Final = f"more than {MAX_NODES} fields are missing, which is too many to fill with defaults"
_NOT_FINITE: Final = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}


class _Mismatch(Exception):
    """A value does not match its type."""

    def __init__(self, reason: str, path: Path = "", advice: str = "") -> None:
        self.reason = reason
        self.path = path
        self.advice = advice
        """Follows the reason if the value is from a payload, and not a default."""


class BranchName(str):
    """The step in a ``Path`` from ``{"branch": value}`` to the value."""

    __slots__ = ()


def path_text(path: Path) -> str:
    """Format a path, for example as ``$.items[0].price``."""
    steps = []
    while not isinstance(path, str):
        path, step = path
        steps.append(f"[{step}]" if isinstance(step, int) else f".{step}")
    return path + "".join(reversed(steps))


class _WorkLimitExceeded(_Mismatch):
    """Decoding exceeded a work limit. No further union branches are tried."""


class _NoBranch(NamedTuple):
    """The result if no branch of a union fits a value. ``advice`` is the first that any branch's ``_Mismatch`` had."""

    advice: str


class _Cost(NamedTuple):
    """The cost of reading one field's default: how many other defaults it uses, and how many items and union branches."""

    defaults_used: int
    work: int


class JsonReader:
    """Reads JSON values according to one validated schema."""

    def __init__(
        self, schema: Any, tag: Tag, *, apply_defaults: bool, strict: bool = True, wrap_bytes: WrapBytes | None = None
    ) -> None:
        """Build a reader for ``schema``.

        With ``apply_defaults``, missing fields take their defaults, and an invalid default raises ``SchemaRefused``. If
        ``strict`` is false, records may have unknown fields and may use a field's aliases in place of its name.

        ``wrap_bytes`` is for callers that inspect a payload's strings instead of decoding it. Its result replaces each
        ``bytes`` or ``fixed`` value. It is also called for those in defaults, but a default is not part of the payload, so a
        field that takes its default is then returned as ``None``.
        """
        self._named: dict[str, Read] = {}
        """The read function of each named type so far, by full name.

        A record is added only after its fields are compiled. None of them can refer to it: validation rejects recursive types.
        """
        self._tag = tag
        self._wrap_bytes = wrap_bytes
        self._apply_defaults = apply_defaults
        self._is_strict = strict

        # ``_read_whole`` resets these counters for each value.
        self._max_work = _MAX_WORK
        self._work = 0
        """Number of array items, map entries and failed union branches."""
        self._defaults_used = 0
        """Number of missing fields that took their default. The limit is ``MAX_NODES``, the size of the largest schema."""
        self._fields_left = 0
        """How many more record fields may be read."""

        self._defaults: dict[int, tuple[Read, Any]] = {}
        """The read function and JSON value of each default, keyed by ``id(field)``. Empty without ``apply_defaults``."""
        self._default_costs: dict[int, _Cost] = {}
        """The cost of each default that has been validated, keyed by ``id(field)``. Only ``_count_nested_default`` reads it."""
        self._is_compiling = True
        """While this is true, the only values that are read are the schema's own defaults, in order to validate them."""
        self._read = self._compile(schema)
        self._is_compiling = False
        self._default_costs.clear()

    def read(self, value: Any, payload_bytes: int) -> Any:
        """Convert a JSON value to what fastavro would return for it, or raise ``Undecodable`` with the path of the mismatch."""
        try:
            return self._read_whole(self._read, value, "$", payload_bytes)
        except _Mismatch as error:
            raise Undecodable(error.reason + error.advice, path_text(error.path)) from None

    def base_defaults(self) -> dict[int, Any]:
        """Return each default in the form that fastavro would return, keyed by ``id(field)``. May raise ``SchemaRefused``."""
        try:
            return {
                field: self._read_whole(read, value, "$", MAX_SCHEMA_BYTES) for field, (read, value) in self._defaults.items()
            }
        except _Mismatch as error:
            raise SchemaRefused(f"invalid default: {error.reason}") from None

    def _read_whole(self, read: Read, value: Any, root: str, size: int) -> Any:
        """Read a top-level value, with limits that suit its ``size`` in bytes. ``root`` starts the paths in errors."""
        self._defaults_used = 0
        self._work = 0
        self._fields_left = _SPARE_FIELDS + size
        self._max_work = scaled_limit(_MAX_WORK, size)
        return read(value, root)

    def _compile(self, schema: Any) -> Read:
        if schema == "bytes":
            return self._bytes(schema, _binary)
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
                return self._define(schema, self._bytes(schema, _fixed(schema["size"])))
            case "bytes":
                return self._bytes(schema, _binary)
            case "array":
                return self._array(self._compile(schema["items"]))
            case "map":
                return self._map(self._compile(schema["values"]))
            case inner:  # a type in an extra object, such as {"type": "int"}
                return self._compile(inner)

    def _define(self, schema: dict[str, Any], read: Read) -> Read:
        self._named[schema["name"]] = read
        return read

    def _bytes(self, schema: Any, read: Read) -> Read:
        """Extend the read function of a ``bytes`` or ``fixed`` type with ``wrap_bytes``, and with advice about decimals."""
        wrap = self._wrap_bytes
        holds_decimal = is_decimal(schema)
        if wrap is None and not holds_decimal:
            return read

        def read_string(value: Any, path: Path) -> Any:
            if holds_decimal and type(value) in (int, float):
                raise _Mismatch("expected a string, got a number", path, _NUMBER_FOR_DECIMAL)
            data = read(value, path)
            return data if wrap is None else wrap(schema, value, path)

        return read_string

    def _record(self, schema: dict[str, Any]) -> Read:
        fields = [(field["name"], self._compile(field["type"]), field) for field in schema["fields"]]
        names = {name for name, _, _ in fields}
        if self._apply_defaults:
            self._validate_defaults(fields, unqualified(schema["name"]))

        def read(value: Any, path: Path) -> dict[str, Any]:
            if not isinstance(value, dict):
                raise _Mismatch(f"expected a record, got {_described_type(value)}", path)
            if self._is_strict and not value.keys() <= names:
                unknown = next(name for name in value if name not in names)
                raise _Mismatch(f"unknown field {unknown[:_MAX_SHOWN_CHARACTERS]!r}", path)
            return {name: self._field(value, name, read_field, field, path) for name, read_field, field in fields}

        return self._define(schema, read)

    def _field(self, record: dict[str, Any], name: str, read: Read, field: dict[str, Any], path: Path) -> Any:
        """Read one field of a record: by its name, or else by an alias, or else from its default.

        This also runs during compilation, to validate a default that contains a record. If that record omits a field, the
        field's own default has already been validated, so its cost is counted without reading it again.
        """
        self._fields_left -= 1
        if self._fields_left < 0:
            raise _WorkLimitExceeded("too many fields were read while trying union branches that do not match", path)
        if name in record:
            return read(record[name], (path, name))
        if not self._is_strict:
            for alias in field.get("aliases", ()):
                if alias in record:
                    return read(record[alias], (path, alias))
        if not self._apply_defaults or "default" not in field:
            raise _Mismatch("the field is missing", (path, name))

        if self._is_compiling:
            self._count_nested_default(field, path)
            return None  # validation does not use the result

        self._defaults_used += 1
        if self._defaults_used > MAX_NODES:
            raise _WorkLimitExceeded(_TOO_MANY_DEFAULTS, path)
        default = read(field["default"], (path, f"{name} (its default)"))
        if self._wrap_bytes is not None:  # the caller wants only the payload's own strings
            return None
        return default

    def _count_nested_default(self, field: dict[str, Any], path: Path) -> None:
        """Add the cost of a field's default to that of the outer default that is being validated.

        A record's default of ``{}`` uses the defaults of all its fields. Those have already been validated, and reading them
        again at each level would take quadratic time.
        """
        cost = self._default_costs[id(field)]
        self._defaults_used += 1 + cost.defaults_used
        if self._defaults_used > MAX_NODES:
            raise _WorkLimitExceeded(_TOO_MANY_DEFAULTS, path)
        self._add_work(cost.work)

    def _array(self, item: Read) -> Read:
        def read(value: Any, path: Path) -> list[Any]:
            if not isinstance(value, list):
                raise _Mismatch(f"expected an array, got {_described_type(value)}", path)
            self._add_work(len(value))
            return [item(element, (path, number)) for number, element in enumerate(value)]

        return read

    def _map(self, entry: Read) -> Read:
        def read(value: Any, path: Path) -> dict[str, Any]:
            if not isinstance(value, dict):
                raise _Mismatch(f"expected a map, got {_described_type(value)}", path)
            self._add_work(len(value))
            return {key: entry(element, (path, key)) for key, element in value.items()}

        return read

    def _add_work(self, more: int) -> None:
        self._work += more
        if self._work > self._max_work:
            raise _WorkLimitExceeded(f"the value has more than {self._max_work} items or union branches to try")

    def _validate_defaults(self, fields: list[tuple[str, Read, dict[str, Any]]], record: str) -> None:
        for name, read, field in fields:
            if "default" in field:
                try:
                    self._read_whole(read, field["default"], f"{record}.{name}", MAX_SCHEMA_BYTES)
                except _Mismatch as error:
                    raise SchemaRefused(f"invalid default: {error.reason}", path_text(error.path)) from None
                self._defaults[id(field)] = read, field["default"]
                self._default_costs[id(field)] = _Cost(self._defaults_used, self._work)

    def _union(self, branches: list[Any]) -> Read:
        reads = [self._branch(branches, index) for index in range(len(branches))]
        by_name = {}
        for branch, read in zip(branches, reads, strict=True):
            name = branch_name(branch)
            by_name[name] = read
            by_name.setdefault(unqualified(name), read)

        def first_fitting(value: Any, path: Path) -> Any:
            """Read a bare value with the first branch that accepts it, or return ``_NoBranch``."""
            advice = ""
            for read in reads:
                if read is _null and value is not None:  # optional fields are common, so avoid the cost of an exception
                    continue
                try:
                    return read(value, path)
                except _WorkLimitExceeded:
                    raise
                except _Mismatch as error:
                    advice = advice or error.advice
                    self._add_work(1)
            return _NoBranch(advice)

        def read_branch(value: Any, path: Path) -> Any:
            if isinstance(value, dict) and len(value) == 1:  # it may be {"branch": value}
                ((name, inner),) = value.items()
                if name in by_name:
                    return by_name[name](inner, (path, BranchName(name)))
            # Try the branches strictly first, so that an exact match wins over a branch that would drop unknown fields.
            was_strict = self._is_strict
            self._is_strict = True
            try:
                result = first_fitting(value, path)
            finally:
                self._is_strict = was_strict
            if type(result) is _NoBranch and not was_strict:  # try again, now allowing unknown fields and aliases
                result = first_fitting(value, path)
            if type(result) is _NoBranch:
                raise _Mismatch(f"{_described_type(value)} matches no branch of the union", path, result.advice)
            return result

        return read_branch

    def _branch(self, branches: list[Any], index: int) -> Read:
        read = self._compile(branches[index])
        tag = self._tag(branches, index)
        if tag is None:
            return read
        return lambda value, path: (tag, {"v": read(value, path)})


def _described_type(value: Any) -> str:
    """Describe the type of a JSON value for an error message."""
    names = {dict: "an object", list: "an array", str: "a string", bool: "a boolean", type(None): "null"}
    return names.get(type(value), "a number")


def _null(value: Any, path: Path) -> None:
    if value is not None:
        raise _Mismatch(f"expected null, got {_described_type(value)}", path)


def _boolean(value: Any, path: Path) -> bool:
    if type(value) is not bool:
        raise _Mismatch(f"expected a boolean, got {_described_type(value)}", path)
    return value


def _integer(allowed: range) -> Read:
    def read(value: Any, path: Path) -> int:
        if type(value) is not int or value not in allowed:
            raise _Mismatch(f"expected an integer from {allowed.start} to {allowed.stop - 1}, got {_described_type(value)}", path)
        return value

    return read


def _floating(value: Any, path: Path) -> float:
    if isinstance(value, str) and value in _NOT_FINITE:
        return _NOT_FINITE[value]
    if type(value) not in (int, float):
        raise _Mismatch(f"expected a number, got {_described_type(value)}", path)
    try:
        return float(value)
    except OverflowError as error:
        raise _Mismatch("the number is too large for a double", path) from error


def _string(value: Any, path: Path) -> str:
    if not isinstance(value, str):
        raise _Mismatch(f"expected a string, got {_described_type(value)}", path)
    return value


def _binary(value: Any, path: Path) -> bytes:
    try:
        return _string(value, path).encode("latin-1")
    except UnicodeEncodeError as error:
        raise _Mismatch("bytes must be written as a string of characters up to U+00FF", path) from error


def _enum(symbols: list[str]) -> Read:
    allowed = frozenset(symbols)

    def read(value: Any, path: Path) -> str:
        if _string(value, path) not in allowed:
            raise _Mismatch("the value is not one of the enum's symbols", path)
        return str(value)

    return read


def _fixed(size: int) -> Read:
    def read(value: Any, path: Path) -> bytes:
        data = _binary(value, path)
        if len(data) != size:
            raise _Mismatch(f"expected {size} bytes, got {len(data)}", path)
        return data

    return read


_PRIMITIVES: Final[dict[str, Read]] = {
    "null": _null,
    "boolean": _boolean,
    "int": _integer(_INT),
    "long": _integer(_LONG),
    "float": _floating,
    "double": _floating,
    "string": _string,
}
