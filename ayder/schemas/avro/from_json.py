"""Converts Avro JSON or plain JSON to *base values*: the Python values that fastavro returns for the same data in binary.

``bytes`` and ``fixed`` become ``bytes``. A union value is written as ``null``, as ``{"branch": value}``, or as the bare
value. A new bare value must fit only one branch, or only numbers; a stored one takes the first branch that keeps it unchanged.
See the Avro specification 1.12, "JSON Encoding". Plain JSON differs only in bytes and logical types (``plain_values.py``).
A schema's defaults are always Avro JSON.

A ``JsonReader`` compiles its schema once, into a ``Read`` function for each type. The function for a record calls those for its
fields, and so on. They run on the event loop, so they count their work and fail at a limit.

A base value does not always show which branch of a union it belongs to: an ``int`` and a timestamp are both integers. Where that
matters, ``resolution.py`` *tags* the union. For binary data, each branch is wrapped in a record with the single field ``v``, so
that fastavro returns ``(record name, {"v": value})``. A ``JsonReader`` gets that name from its ``tag`` function and returns the
same pair, so that the same code can convert the values of both encodings.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from ayder.schemas.avro.encoder import AMBIGUOUS_NAME, ambiguous_branches
from ayder.schemas.avro.logical_types import is_decimal, is_number, logical_type
from ayder.schemas.avro.names import branch_name, definitions, kind_of, resolved, unqualified
from ayder.schemas.avro.plain_values import READS_AS_NUMBER, decodes_to, may_be_text, parser_for, stored_default
from ayder.schemas.decoding import Encoding
from ayder.schemas.errors import (
    MAX_NODES,
    MAX_SCHEMA_BYTES,
    MayBeText,
    OverLimit,
    SchemaRefused,
    Undecodable,
    json_of,
    scaled_limit,
)
from ayder.schemas.single_precision import single

Path = str | tuple["Path", str | int]
"""The location of a JSON value: a root name, or a parent path with a field name or index.

Paths are formatted only on error, to avoid copying long keys for each item.
"""
Read = Callable[[Any, Path], Any]
"""A function that converts a JSON value at a path to the value that fastavro would return, or raises ``_Mismatch``."""
Tag = Callable[[list[Any], int], str | None]
"""A function that returns the name that marks values of a union's branch, or ``None``. See ``Resolution.tag``."""
_INT: Final = range(-(1 << 31), 1 << 31)
_LONG: Final = range(-(1 << 63), 1 << 63)
_EXACT_INTEGERS: Final = {"float": range(-(1 << 24), 1 << 24), "double": range(-(1 << 53), 1 << 53)}
_MAX_WORK: Final = 20_000
"""Maximum number of items and failed union branches per value, so that decoding does not block the event loop."""
_SPARE_FIELDS: Final = 50_000
"""A value may read this many fields, plus one per payload byte. This limits unions, which reread fields for each branch."""
_MAX_SHOWN_CHARACTERS: Final = 256
_NUMBER_FOR_DECIMAL: Final = "; Avro JSON writes a decimal as its bytes. For numbers, use the encoding plain-json"
_MAY_BE_TEXT: Final = (
    'the encoding json would read this string as the bytes of a decimal, so that "12" would be 125.94 at scale 2. '
    "Choose the encoding plain-json if producers send numbers as text, or avro-json if they do send bytes"
)
_TOO_MANY_DEFAULTS: Final = f"more than {MAX_NODES} fields are missing, which is too many to fill with defaults"
_NOT_FINITE: Final = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}
_JSON_TYPES: Final[dict[str, tuple[type, ...]]] = {
    **dict.fromkeys(("null", "boolean", "array"), ()),
    **dict.fromkeys(("record", "map", "duration"), (dict,)),
    **dict.fromkeys(("string", "bytes", "fixed", "enum", "uuid"), (str,)),
    **dict.fromkeys(("int", "long"), (int,)),
    **dict.fromkeys(("float", "double", "decimal"), (str, int, float, Decimal)),
}
"""The JSON values that a type may share with another branch. Dates and times are strings or integers."""


class _Mismatch(Exception):
    """A value does not match its type."""

    def __init__(self, reason: str, path: Path = "", advice: str = "") -> None:
        self.reason = reason
        self.path = path
        self.advice = advice
        """Follows the reason if the value is from a payload, and not a default."""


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


class _Rival(NamedTuple):
    """A branch of a union that may take the same bare value as another."""

    name: str
    read: Read
    is_number: bool


def _is_ambiguous(rivals: list[_Rival]) -> bool:
    return len(rivals) > 1 and not all(rival.is_number for rival in rivals)


class _Cost(NamedTuple):
    """The cost of reading one field's default: how many other defaults it uses, and how many items and union branches."""

    defaults_used: int
    work: int


class JsonReader:
    """Reads JSON values according to one validated schema."""

    def __init__(
        self,
        schema: Any,
        tag: Tag,
        *,
        apply_defaults: bool,
        strict: bool = True,
        encoding: Encoding = "avro-json",
        is_new_value: bool = False,
    ) -> None:
        """Build a reader for ``schema``.

        With ``apply_defaults``, missing fields take their defaults, and an invalid default raises ``SchemaRefused``. If
        ``strict`` is false, records may have unknown fields and may use a field's aliases in place of its name.
        """
        self._named: dict[str, Read] = {}
        """The read function of each named type so far, by full name.

        A record is added only after its fields are compiled. None of them can refer to it: validation rejects recursive types.
        """
        self._tag = tag
        self._is_new_value = is_new_value
        self._definitions = definitions(schema)
        self._is_plain = encoding == "plain-json"
        self._notes_text = encoding == "json"
        self._needs_exact_numbers = False
        self._is_in_default = True
        """Whether the value that is being read is from the schema. It is false only within ``read``."""
        self._open_choices = 0
        """Number of unions around the current value that are choosing among several branches."""
        self._changed = 0
        """Number of scalars within such unions that would be decoded as something else."""
        self.path_of_text: Path | None = None
        """With the encoding ``json``, the first decimal that reads as a number: in the defaults, and later in each payload."""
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

    def read(self, payload: bytes) -> Any:
        """Convert JSON to what fastavro would return for it, or raise ``Undecodable`` with the path of the mismatch."""
        value = json_of(payload, exact=self._needs_exact_numbers)
        self._is_in_default = False
        self.path_of_text = None
        try:
            result = self._read_whole(self._read, value, "$", len(payload))
        except _WorkLimitExceeded as error:
            raise OverLimit(error.reason, path_text(error.path)) from None
        except _Mismatch as error:
            raise Undecodable(error.reason + error.advice, path_text(error.path)) from None
        if self.path_of_text is not None:
            raise MayBeText(_MAY_BE_TEXT, path_text(self.path_of_text))
        return result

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
            return self._scalar(schema, _binary)
        if schema in ("float", "double"):
            return self._floating(schema)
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
                return self._define(schema, self._scalar(schema, _fixed(schema["size"])))
            case "bytes":
                return self._scalar(schema, _binary)
            case "int" | "long" if logical_type(schema):
                return self._scalar(schema, _PRIMITIVES[schema["type"]])
            case "array":
                return self._array(self._compile(schema["items"]))
            case "map":
                return self._map(self._compile(schema["values"]))
            case inner:  # a type in an extra object, such as {"type": "int"}
                return self._compile(inner)

    def _define(self, schema: dict[str, Any], read: Read) -> Read:
        self._named[schema["name"]] = read
        return read

    def _floating(self, kind: str) -> Read:
        is_double = kind == "double"
        exact_integers = _EXACT_INTEGERS[kind]

        def read(value: Any, path: Path) -> float:
            if is_double and type(value) is float:
                return value
            if type(value) is int and value in exact_integers:
                return float(value)
            number = value if type(value) is float else _floating(value, path)
            if self._is_new_value and not (is_double or self._is_in_default) and math.isinf(single(number)) > math.isinf(number):
                raise _Mismatch("the number is out of range for the type float", path)
            if self._open_choices and not decodes_to(kind, value, value):
                self._changed += 1
            return number

        return read

    def _scalar(self, schema: Any, read: Read) -> Read:
        """Extend the read function of bytes or of a logical type, which are written differently in the two kinds of JSON."""
        if is_decimal(schema):
            read = self._decimal(schema, read)
            self._needs_exact_numbers |= self._is_plain
        return self._plain_scalar(schema, read) if self._is_plain else read

    def _decimal(self, schema: Any, read_bytes: Read) -> Read:
        """Return the read function for a decimal in Avro JSON."""

        def read(value: Any, path: Path) -> Any:
            if type(value) in (int, float, Decimal):
                raise _Mismatch("expected a string, got a number", path, _NUMBER_FOR_DECIMAL)
            is_text = self._notes_text and type(value) is str and READS_AS_NUMBER.fullmatch(value)
            try:
                data = read_bytes(value, path)
            except _Mismatch as error:  # the size of a ``fixed``
                error.advice = f"; {_MAY_BE_TEXT}" if is_text else ""
                raise
            if is_text and (self._is_compiling or not self._is_in_default):
                self.path_of_text = self.path_of_text or path
            return stored_default(schema, value) if self._is_in_default else data

        return read

    def _plain_scalar(self, schema: Any, read_avro_json: Read) -> Read:
        parse = parser_for(schema)
        holds_bytes = kind_of(schema) in ("bytes", "fixed")
        size = schema["size"] if kind_of(schema) == "fixed" else None

        def read(value: Any, path: Path) -> Any:
            if self._is_in_default:
                return read_avro_json(value, path)
            try:
                stored = parse(value)
            except (ValueError, ArithmeticError) as error:
                raise _Mismatch(str(error), path) from None
            if not holds_bytes:
                read_avro_json(stored, path)  # checks the integer's range
            elif type(stored) is not bytes:
                raise _Mismatch(f"expected a value of type {logical_type(schema) or kind_of(schema)}", path)
            elif size is not None and len(stored) != size:
                raise _Mismatch(f"expected {size} bytes, got {len(stored)}", path)
            if self._open_choices and may_be_text(schema, value, stored):
                self._changed += 1
            return stored

        return read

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
        was_in_default = self._is_in_default
        self._is_in_default = True
        try:
            return read(field["default"], (path, f"{name} (its default)"))
        finally:
            self._is_in_default = was_in_default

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

        # Optional fields are common, and have only one branch to try.
        value_reads = [read for branch, read in zip(branches, reads, strict=True) if branch_name(branch) != "null"]
        read_null = by_name.get("null") if len(value_reads) < len(reads) else None
        first_fitting = self._best_fitting if len(value_reads) > 1 else self._first_fitting
        rivals = self._rivals(branches, reads) if self._is_new_value else {}

        def read_branch(value: Any, path: Path) -> Any:
            if value is None and read_null is not None:
                return read_null(value, path)
            read_named = None
            if isinstance(value, dict) and len(value) == 1:  # it may be {"branch": value}
                [name] = value
                read_named = by_name.get(name)
                if read_named is not None and (self._is_in_default or not self._is_plain):
                    return read_named(value[name], (path, name))
            # Try the branches strictly first, so that an exact match wins over a branch that would drop unknown fields.
            was_strict = self._is_strict
            self._is_strict = True
            try:
                result = first_fitting(value_reads, value, path)
            finally:
                self._is_strict = was_strict
            if read_named is not None:
                return _named_or_bare(read_named, value, path, bare=result)
            if type(result) is _NoBranch and not was_strict:  # try again, now allowing unknown fields and aliases
                result = first_fitting(value_reads, value, path)
            if type(result) is _NoBranch:
                raise _Mismatch(f"{_described_type(value)} matches no branch of the union", path, result.advice)
            if type(value) in rivals and not self._is_in_default:
                self._require_one_branch(rivals[type(value)], value, path)
            return result

        return read_branch

    def _rivals(self, branches: list[Any], reads: list[Read]) -> dict[type, list[_Rival]]:
        """Return the branches that may take a bare value, for each type of JSON value that could fit several."""
        by_type: dict[type, list[_Rival]] = {}
        for branch, read in zip(branches, reads, strict=True):
            schema = resolved(branch, self._definitions)
            holds_number = is_number(schema) and (self._is_plain or not is_decimal(schema))
            logical = logical_type(schema)
            for json_type in _JSON_TYPES.get(logical.kind if logical and self._is_plain else kind_of(schema), (str, int)):
                by_type.setdefault(json_type, []).append(_Rival(branch_name(branch), read, holds_number))
        return {json_type: rivals for json_type, rivals in by_type.items() if _is_ambiguous(rivals)}

    def _require_one_branch(self, rivals: list[_Rival], value: Any, path: Path) -> None:
        fitting = [rival for rival in rivals if type(self._first_fitting([rival.read], value, path)) is not _NoBranch]
        if _is_ambiguous(fitting):  # not a ``_Mismatch``, after which an outer union would try its other branches
            raise Undecodable(ambiguous_branches([rival.name for rival in fitting]), path_text(path))

    def _first_fitting(self, reads: Sequence[Read], value: Any, path: Path) -> Any:
        """Read a union's bare value with the first branch that accepts it, or return ``_NoBranch``."""
        advice = ""
        path_of_text = self.path_of_text
        for read in reads:
            try:
                return read(value, path)
            except _WorkLimitExceeded:
                raise
            except _Mismatch as error:
                advice = advice or error.advice or (f": {error.reason}" if self._is_plain else "")
            self.path_of_text = path_of_text
            self._add_work(1)
        return _NoBranch(advice)

    def _best_fitting(self, reads: Sequence[Read], value: Any, path: Path) -> Any:
        """Like ``_first_fitting``, but prefer a branch that keeps the value as it is."""
        if self._is_in_default:
            return self._first_fitting(reads, value, path)
        changed_before = self._changed
        path_of_text = self.path_of_text
        inexact: list[Any] = []
        advice = ""
        self._open_choices += 1
        try:
            for read in reads:
                self._changed = changed_before
                try:
                    result = read(value, path)
                except _WorkLimitExceeded:
                    raise
                except _Mismatch as error:
                    advice = advice or error.advice
                    if not inexact:  # the note is not about the branch that is taken
                        self.path_of_text = path_of_text
                else:
                    if self._changed == changed_before:
                        return result
                    inexact.append(result)
                self._add_work(1)
        finally:
            self._open_choices -= 1
        self._changed = changed_before + bool(inexact)
        return inexact[0] if inexact else _NoBranch(advice)

    def _branch(self, branches: list[Any], index: int) -> Read:
        read = self._compile(branches[index])
        tag = self._tag(branches, index)
        if tag is None:
            return read
        return lambda value, path: (tag, {"v": read(value, path)})


def _named_or_bare(read_named: Read, value: dict[str, Any], path: Path, bare: Any) -> Any:
    """Read plain JSON of the form ``{"branch": value}``, which may also be a map or record. ``bare`` is its result as such."""
    [(name, inner)] = value.items()
    try:
        named = read_named(inner, (path, name))
    except _Mismatch as error:
        if type(bare) is _NoBranch or isinstance(error, _WorkLimitExceeded):
            raise
        return bare
    if type(bare) is not _NoBranch:
        raise _Mismatch(AMBIGUOUS_NAME, path)
    return named


def path_of_number_as_default(schema: Any) -> str | None:
    """Return the path of a decimal's default that spells a number, such as ``"0.00"``, which Avro libraries read as bytes."""
    path = JsonReader(schema, tag=lambda _union, _branch: None, apply_defaults=True, encoding="json").path_of_text
    return path and path_text(path)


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
    if type(value) is float:
        return value
    if type(value) not in (int, Decimal):
        raise _Mismatch(f"expected a number, got {_described_type(value)}", path)
    if math.isinf(number := float(Decimal(value))):
        raise _Mismatch("the number is too large for a double", path)
    return number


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
    "string": _string,
}
