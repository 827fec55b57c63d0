"""Infers one type that fits all the JSON values of a topic, so that DuckDB can query them as a table with typed columns.

Types have the form that ``GET /broker/topics/{topic}/value-type`` returns: the name of a scalar type such as ``"int64"``,
``{"struct": {field: type}}``, ``{"list": type}`` or ``{"map": type}``. ``"null"`` means that no value has been seen yet,
``"mixed"`` holds scalars of different types as text, and ``"json"`` fits anything. Variables call such a type ``kind``.

To *widen* a type is to replace it with one that fits more values. For example, the values ``{"a": null}``, ``{"a": 1}``,
``{"a": 0.5}`` and ``{"a": "x"}`` widen the field ``a`` from ``"null"`` to ``"int64"``, ``"double"`` and ``"mixed"``.

Every value is checked, because a sample could miss a rare field, or the only fraction in a column of integers. That is fast
because the current type is compiled to a msgspec decoder, and only the values that it rejects are inspected in Python.

``TypeInference`` runs that loop. The rest of the file has the functions that widen a type to fit a value (``widened``) or another
type (``joined``), and that translate a type for msgspec (``struct_type``) and for DuckDB (``sql_type``).

msgspec reads ``{"a": 1, "a": "x"}`` as ``{"a": "x"}``, but DuckDB takes the first value, which need not fit the inferred type.
``without_repeated_fields``, at the end of the file, makes the two agree.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

import msgspec

ValueType: TypeAlias = str | dict[str, Any]
StructFields: TypeAlias = dict[str, tuple[str, ValueType]]
"""Maps the name of each JSON field to its attribute name in a msgspec struct and its type: ``{"user-id": ("f0", "int64")}``.

The attributes have generated names, because the name of a JSON field need not be a Python identifier.
"""


class _Scalar(NamedTuple):
    """The equivalents of a scalar type in DuckDB and in msgspec."""

    sql_type: str
    msgspec_type: Any
    """Accepts only values that fit. It may also reject some that do, such as very large integers, which are then inspected."""


MAX_COLUMNS: Final = 5000
"""A topic whose values have more distinct top-level fields than this is typed as a map."""
_MAX_NESTED_FIELDS: Final = 200
"""A nested object with more distinct keys than this is a map, as in DuckDB's ``read_json``."""
_MAX_DEPTH: Final = 24
"""An object or array that is nested this deeply has the type ``"json"``."""
_INT64: Final = range(-(1 << 63), 1 << 63)
_UINT64: Final = range(1 << 64)
_INT128: Final = range(1 - 10**38, 10**38)  # Arrow holds it as a decimal with 38 digits
_MSGSPEC_INT64: Final = Annotated[int, msgspec.Meta(ge=_INT64.start, le=_INT64.stop - 1)]
# msgspec's bounds must fit in an int64. The decoder therefore rejects larger integers, and they are inspected in Python.
_SCALARS: Final = {
    "null": _Scalar('"NULL"', None),
    "boolean": _Scalar("BOOLEAN", bool),
    "int64": _Scalar("BIGINT", _MSGSPEC_INT64),
    "uint64": _Scalar("UBIGINT", Annotated[int, msgspec.Meta(ge=0, le=_INT64.stop - 1)]),
    "int128": _Scalar("HUGEINT", _MSGSPEC_INT64),
    "double": _Scalar("DOUBLE", float),
    "string": _Scalar("VARCHAR", str),
    "mixed": _Scalar("VARCHAR", str | bool | int | float),
    "date": _Scalar("DATE", datetime.date),
    "time": _Scalar("TIME", Annotated[datetime.time, msgspec.Meta(tz=False)]),
    "timestamp": _Scalar("TIMESTAMPTZ", Annotated[datetime.datetime, msgspec.Meta(tz=True)]),
    "local_timestamp": _Scalar("TIMESTAMP", Annotated[datetime.datetime, msgspec.Meta(tz=False)]),
}
_INTEGERS: Final = ("int64", "uint64", "int128")
_NUMBERS: Final = (*_INTEGERS, "double")
_TIMESTAMPS: Final = ("timestamp", "local_timestamp")
_DATES_AND_TIMES: Final = ("date", *_TIMESTAMPS, "time")
_STRINGS: Final = (*_DATES_AND_TIMES, "string")
"""The types whose values are JSON strings."""
_NOT_FINITE: Final = ("NaN", "Infinity", "-Infinity")
"""How Protobuf writes the doubles that JSON lacks."""
_MAY_BE_TIME: Final = re.compile(r"[0-9]{2}[0-9:][-0-9:.+TZ ]{5,40}")
"""A quick test that rules out most strings that are not dates or times."""
_UNSUPPORTED_IN_NAME: Final = re.compile(r'["\\\x00-\x1f]')
_DECIMAL: Final = re.compile(r"decimal\((\d+),(\d+)\)")
_MAX_PRECISION: Final = 38
REJECTED: Final = (msgspec.DecodeError, RecursionError, ValueError)
"""The exceptions that decoding an invalid or unsuitable value can raise."""
decode_any = msgspec.json.Decoder(float_hook=float).decode
"""Decodes any JSON value to plain Python objects."""
_decode_exactly = msgspec.json.Decoder(float_hook=msgspec.Raw).decode  # keeps every digit of a fraction
LOWER_CASE_TIME: Final = r'[0-9]t[0-9]{2}:|[0-9]z"'
"""Matches a lower-case ``t`` or ``z`` in a timestamp. RFC 3339 and msgspec allow them, but DuckDB reads such a value as NULL."""


class TypeInference:
    """Widens a type until it fits every value that it is shown."""

    def __init__(self, schema_type: ValueType | None = None, needed: Collection[str] | None = None) -> None:
        """Start from ``schema_type``, the type of the topic's schema, if it has one.

        ``needed`` has the lower-case names of the top-level fields that the caller will read, or is ``None`` for all fields. Only
        these are checked, so any other field may be missing from ``type``, or have a type that is too narrow.
        """
        self._needed = needed
        self.type: ValueType = {"struct": {}}
        if isinstance(schema_type, dict) and "struct" in schema_type:
            self.type = schema_type
        self.has_timestamps = False
        """Whether any needed field is a timestamp, or contains one."""
        self._compile()

    def needed_fields(self) -> StructFields:
        """Return the known fields that the caller has asked for by name. With ``needed=None``, it has named none."""
        fields = struct_fields(self.type)
        needed = self._needed or ()
        return {name: field for name, field in _with_attributes(fields).items() if name.lower() in needed}

    def _compile(self) -> None:
        """Build the decoder for the current type, and update ``has_timestamps``."""
        if self._needed is not None and isinstance(self.type, dict) and "struct" in self.type:
            fields = self.needed_fields()
            msgspec_type = self._struct_that_checks(fields)
            self.has_timestamps = any(_contains_timestamp(kind) for _attribute, kind in fields.values())
        else:
            msgspec_type = _msgspec_type(self.type)
            self.has_timestamps = _contains_timestamp(self.type)
        self._decoder = msgspec.json.Decoder(msgspec_type)

    def _struct_that_checks(self, fields: StructFields) -> Any:
        """Return a msgspec struct that checks the types of the needed ``fields``, but only the JSON syntax of the others."""
        assert self._needed is not None
        has_seen_all_needed = set(self._needed) == set(map(str.lower, fields))
        msgspec_allows_names = all(map(is_supported, fields))
        if has_seen_all_needed and msgspec_allows_names:
            return struct_type(fields, is_complete=False)  # skips all other fields

        # The struct will lack a needed field. It must reject unknown fields, so that a value with that field is inspected.
        # It therefore lists every known field. Those that are not needed get the type that fits anything.
        unchecked: dict[str, ValueType] = dict.fromkeys(struct_fields(self.type), "json")
        return struct_type(_with_attributes(unchecked) | fields)

    def decode(self, values: Sequence[bytes]) -> list[Any] | None:
        """Return the values as structs, or ``None`` unless they all fit the current type."""
        try:
            return list(map(self._decoder.decode, values))
        except REJECTED:
            return None

    def decode_lines(self, lines: bytes, count: int) -> list[Any] | None:
        """Like ``decode``, but faster. ``lines`` holds ``count`` values, one on each line."""
        # msgspec would accept one value that spans two lines. That is ruled out if every line feed is between "}" and "{".
        if lines.count(b"}\n{") != count - 1:
            return None
        try:
            decoded = self._decoder.decode_lines(lines)
        except REJECTED:
            return None
        return decoded if len(decoded) == count else None

    def add(self, values: Sequence[bytes], *, thorough: bool = False) -> list[int]:
        """Widen the type to fit these values, and return the indexes of those that are not JSON objects.

        With ``thorough``, every value is inspected. Use it for input that msgspec accepts but DuckDB does not, such as a
        timestamp with a lower-case ``t``. Inspection types that as a string.
        """
        if not thorough and self.decode(values) is not None:
            return []

        rejected = []
        inspected = 0
        for index, value in enumerate(values):
            if not thorough and self.decode([value]) is not None:
                continue
            try:
                document = decode_any(value)
            except REJECTED:
                document = None
            if type(document) is not dict:
                rejected.append(index)
                continue

            self.type = widened(self.type, document, depth=0)
            inspected += 1
            # Compiling is slow, and every value may have new fields. So recompile only after 1, 2, 4, 8, ... inspections.
            is_power_of_two = inspected.bit_count() == 1
            if is_power_of_two:
                self._compile()
        self._compile()
        return rejected


# -- the parts of a type ------------------------------------------------------------------------------------------
def struct_fields(kind: ValueType | None) -> dict[str, ValueType]:
    """Return the fields of a struct type. Any other type has none."""
    if not isinstance(kind, dict):
        return {}
    fields: dict[str, ValueType] = kind.get("struct", {})
    return fields


def without_lists(kind: Any) -> Any:
    """Return the type of the innermost items of a list, or of a list of lists. Any other type is returned unchanged."""
    while isinstance(kind, dict) and "list" in kind:
        kind = kind["list"]
    return kind


def needed_only(fields: dict[str, ValueType], needed: Collection[str] | None) -> dict[str, ValueType]:
    """Return the fields whose lower-case names are in ``needed``, or all of them if that is ``None``."""
    return {name: kind for name, kind in fields.items() if needed is None or name.lower() in needed}


def may_contain_decimal(kind: ValueType | None) -> bool:
    """Return whether a type may have a decimal at any depth. This searches its text, which is quicker than walking it."""
    return "'decimal(" in repr(kind)


def _contains_timestamp(kind: ValueType) -> bool:
    if isinstance(kind, str):
        return kind in _TIMESTAMPS
    return any(map(_contains_timestamp, _item_types(kind)))


def _item_types(container: dict[str, Any]) -> list[ValueType]:
    """Return the types of a struct's fields, or the one type of a list's or a map's items."""
    if "struct" in container:
        return list(container["struct"].values())
    return list(container.values())


# -- widening a type to fit a value -------------------------------------------------------------------------------
def widened(known: ValueType, value: Any, depth: int) -> ValueType:
    """Return the type ``known``, widened so that it also fits ``value``. A struct type may be modified in place.

    ``depth`` is the number of objects and arrays around ``value``.
    """
    if value is None or known == "json":
        return known
    if not isinstance(value, dict | list):
        return _widened_scalar(known, value) if isinstance(known, str) else "json"

    # The value is an array or an object. If the known type has another shape, only "json" fits both.
    is_array = isinstance(value, list)
    if known == "null":
        known = {"list": "null"} if is_array else {"struct": {}}
    if isinstance(known, str) or depth >= _MAX_DEPTH:
        return "json"
    expects_array = "list" in known
    if is_array != expects_array:
        return "json"

    if isinstance(value, dict) and "struct" in known:
        fields = known["struct"]
        for name, item in value.items():
            fields[name] = widened(fields.get(name, "null"), item, depth + 1)
        max_fields = MAX_COLUMNS if depth == 0 else _MAX_NESTED_FIELDS
        if len(fields) <= max_fields:
            return known
        return {"map": _common_type(fields.values())}  # too many fields for a struct

    [(container, item_type)] = known.items()  # a list or a map
    items = value if isinstance(value, list) else value.values()
    for item in items:
        item_type = widened(item_type, item, depth + 1)
    return {container: item_type}


def _common_type(field_types: Collection[ValueType]) -> ValueType:
    """Return one type that fits all the fields of a struct, so that it can become a map."""
    kinds = [kind for kind in field_types if kind != "null"]
    if not kinds:
        return "null"
    if all(kind == kinds[0] for kind in kinds):
        return kinds[0]
    if all(kind in ("int64", "double") for kind in kinds):
        return "double"
    are_all_scalars = all(isinstance(kind, str) and kind != "json" for kind in kinds)
    return "mixed" if are_all_scalars else "json"


def _widened_scalar(known: str, value: Any) -> str:
    """Return the scalar type ``known``, widened so that it also fits a string, boolean or number."""
    if isinstance(value, str):
        if known == "string" or (known == "double" and value in _NOT_FINITE):
            return known
        kind = _string_type(value)
        if known in ("null", kind):
            return kind
        return "string" if known in _STRINGS else "mixed"

    if isinstance(value, bool):
        return "boolean" if known in ("null", "boolean") else "mixed"

    # The value is a number. Decimals and ``uint64`` are never inferred, but may come from a schema or from the user.
    if known.startswith("decimal"):
        return known
    if known == "uint64" and isinstance(value, int) and value in _UINT64:
        return known

    if isinstance(value, float) or value not in _INT128:
        kind = "double"
    elif value in _INT64:
        kind = "int64"
    else:
        kind = "int128"

    if known in ("null", kind):
        return kind
    if known not in _NUMBERS:
        return "mixed"
    # These are two different numeric types. "int128" fits the values of any two integer types.
    return "double" if "double" in (known, kind) else "int128"


def _string_type(text: str) -> str:
    """Return the date or time type that accepts ``text``, or else ``string``."""
    if not _MAY_BE_TIME.fullmatch(text):
        return "string"
    for kind in _DATES_AND_TIMES:
        try:
            msgspec.convert(text, _SCALARS[kind].msgspec_type)
        except msgspec.ValidationError:
            continue
        return kind
    return "string"


# -- widening a type to fit another type --------------------------------------------------------------------------
def joined(earlier: Any, current: Any) -> Any:
    """Return the type ``current``, widened so that it also fits the values of the type ``earlier``."""
    if earlier in ("null", current):
        return current
    if current == "null":
        return earlier
    if isinstance(earlier, str) and isinstance(current, str):
        return _joined_scalars(earlier, current)
    if isinstance(earlier, str) or isinstance(current, str):
        return "json"

    was_list = "list" in earlier
    is_list = "list" in current
    if was_list != is_list:
        return "json"
    if "struct" in earlier and "struct" in current:
        return {"struct": _joined_fields(earlier["struct"], current["struct"])}

    # Both are lists, or one is a map and the other is a map or a struct.
    item_type = "null"
    for kind in _item_types(earlier) + _item_types(current):
        item_type = joined(item_type, kind)
    return {"list" if is_list else "map": item_type}


def _joined_fields(earlier: dict[str, ValueType], current: dict[str, ValueType]) -> dict[str, ValueType]:
    """Return the fields of two structs together. A field that both have gets a type that fits both."""
    fields = {name: joined(earlier.get(name, "null"), kind) for name, kind in current.items()}
    for name, kind in earlier.items():
        fields.setdefault(name, kind)
    if _has_case_clash(fields):
        # If two names differ only in case, such as "id" and "ID", SQL renames the second. The earlier fields are put first, so
        # that a column that is already in use keeps its name.
        return earlier | fields  # the order of ``earlier``, with the types of ``fields``
    return fields


def _has_case_clash(names: Collection[str]) -> bool:
    """Return whether two names differ only in case, which SQL ignores."""
    return len({name.lower() for name in names}) < len(names)


def _joined_scalars(earlier: str, current: str) -> str:
    """Return the type to use for the values of two different scalar types."""
    if "json" in (earlier, current):
        return "json"
    if earlier in _STRINGS and current in _STRINGS:
        return "string"
    are_both_numbers = all(kind in _NUMBERS or kind.startswith("decimal") for kind in (earlier, current))
    if not are_both_numbers:
        return "mixed"
    if current.startswith("decimal"):  # it comes from a schema, and any other type would round its values
        return current
    if earlier in _INTEGERS and current in _INTEGERS:
        return "int128"
    return "double"


# -- msgspec types ------------------------------------------------------------------------------------------------
def _msgspec_type(kind: ValueType) -> Any:
    """Return the msgspec type that accepts the values of ``kind`` other than null."""
    if isinstance(kind, str):
        if kind.startswith("decimal"):
            return float
        return _SCALARS[kind].msgspec_type if kind in _SCALARS else msgspec.Raw

    [(container, contents)] = kind.items()
    if container == "struct":
        return struct_type(_with_attributes(contents))
    item = _nullable(contents)
    return list[item] if container == "list" else dict[str, item]  # type: ignore[valid-type]


def _with_attributes(fields: dict[str, ValueType]) -> StructFields:
    """Give each field an attribute name by its position: ``f0``, ``f1`` and so on."""
    return {name: (f"f{position}", kind) for position, (name, kind) in enumerate(fields.items())}


def struct_type(fields: StructFields, *, is_complete: bool = True) -> Any:
    """Define a msgspec struct whose fields all default to ``None``. If ``is_complete``, unknown fields are errors.

    A field whose name msgspec does not allow is left out, and so counts as unknown.
    """
    supported = {name: field for name, field in fields.items() if is_supported(name)}
    json_names = {attribute: name for name, (attribute, _) in supported.items()}
    definitions = [(attribute, _nullable(kind), None) for attribute, kind in supported.values()]
    return msgspec.defstruct("Value", definitions, rename=json_names, forbid_unknown_fields=is_complete, gc=False)


def is_supported(name: str) -> bool:
    """Return whether msgspec allows this field name."""
    return not _UNSUPPORTED_IN_NAME.search(name)


def _nullable(kind: ValueType) -> Any:
    """Return the msgspec type that accepts the values of ``kind``, and also null."""
    msgspec_type = _msgspec_type(kind)
    accepts_null = msgspec_type in (None, msgspec.Raw)
    return msgspec_type if accepts_null else msgspec_type | None


# -- SQL types ----------------------------------------------------------------------------------------------------
def decimal_size(kind: ValueType) -> tuple[int, int] | None:
    """Return the precision and scale of a decimal type that DuckDB supports, or else ``None``."""
    match = _DECIMAL.fullmatch(kind) if isinstance(kind, str) else None
    if match is None:
        return None
    precision, scale = map(int, match.groups())
    is_valid = 1 <= precision <= _MAX_PRECISION and scale <= precision
    return (precision, scale) if is_valid else None


def sql_type(kind: ValueType) -> str:
    """Return the DuckDB type for the values of ``kind``."""
    if isinstance(kind, str):
        if kind.startswith("decimal"):
            return kind.upper() if decimal_size(kind) else "DOUBLE"
        return _SCALARS[kind].sql_type if kind in _SCALARS else "JSON"

    [(container, contents)] = kind.items()
    if container == "list":
        return f"{sql_type(contents)}[]"
    if container != "struct":
        return f"MAP(VARCHAR, {sql_type(contents)})"

    is_valid_struct = bool(contents) and "" not in contents and not _has_case_clash(contents)
    if not is_valid_struct:
        return "JSON"
    columns = ", ".join(f"{quoted(name)} {sql_type(field_type)}" for name, field_type in contents.items())
    return f"STRUCT({columns})"


def quoted(name: str) -> str:
    """Quote an SQL identifier."""
    escaped = name.replace('"', '""')
    return f'"{escaped}"'


# -- repeated fields ----------------------------------------------------------------------------------------------
def without_repeated_fields(values: list[bytes]) -> list[bytes]:
    """Return JSON values in which a repeated field has only its last value. DuckDB would take the first, unlike other readers."""
    # Repeated fields are rare, so first check all the values in one call.
    as_array = b"[%b]" % b",".join(values)
    with suppress(*REJECTED):
        if _drop_repeated_fields(as_array) == as_array:
            return values

    rewritten = []
    for value in values:
        try:
            rewritten.append(_drop_repeated_fields(value))
        except REJECTED:
            rewritten.append(value)
    return rewritten


def _drop_repeated_fields(text: bytes) -> bytes:
    """Return JSON without its repeated fields, or unchanged if it has none. Raises one of ``REJECTED``."""
    reencoded = msgspec.json.encode(_decode_exactly(text))
    # Decoding keeps only the last value of a repeated field. Each field has a colon, so the result then has fewer colons than
    # the original. The escape ``\u003a`` counts as a colon in the original, because re-encoding turns it into one.
    original_colons = text.count(b":") + text.lower().count(b"\\u003a")
    return reencoded if reencoded.count(b":") < original_colons else text
