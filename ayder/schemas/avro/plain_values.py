"""Converts plain JSON scalars to their *stored* form, the integers and bytes that Avro encodes.

This is the inverse of ``logical_types.py``: a date string becomes days, Base64 becomes bytes, and a number or its text becomes
the bytes of a decimal. Nothing is rounded. A value that does not fit raises ``ValueError`` or ``ArithmeticError``, and one of
another JSON type is returned as it is, for the caller to reject.
"""

from __future__ import annotations

import base64
import datetime
import re
import struct
import uuid
from collections.abc import Callable
from contextlib import suppress
from decimal import Context, Decimal, Inexact
from typing import Any, Final

from ayder.schemas.avro.logical_types import (
    DURATION_FIELDS,
    FRACTION_DIGITS,
    LogicalType,
    converter_for,
    is_decimal,
    logical_type,
)
from ayder.schemas.avro.names import kind_of
from ayder.schemas.time_text import LOCAL_EPOCH

Parser = Callable[[Any], Any]
"""A function that converts a plain value of one type to its stored form."""
READS_AS_NUMBER: Final = re.compile(r" *[-+]?([0-9]+([.,][0-9]+)*|[.,][0-9]+)([eE][-+]?[0-9]+)? *")
"""Matches a string such as ``12``, ``-1.5`` or ``12,50``. In Avro JSON, it is unlikely to be meant as a decimal's bytes."""
_DECIMAL_TEXT: Final = re.compile(r" *[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]{1,9})? *")
_MAX_DECIMAL_DIGITS: Final = 1200
_EXACT: Final = Context(prec=_MAX_DECIMAL_DIGITS, traps=[Inexact])
_BELOW_MICROSECONDS: Final = re.compile(r"[.,][0-9]{6}([0-9]+)")
_MICROSECOND: Final = datetime.timedelta(microseconds=1)
_HOURS_AND_REST: Final = re.compile(r"(-?)([0-9]{2,7})(:[0-5][0-9]:[0-5][0-9](?:\.[0-9]+)?)")
"""Splits a time such as ``-838:59:59.5`` into its sign, its hours and the rest."""


def parser_for(schema: Any) -> Parser:
    """Return the parser for a primitive, enum or fixed type."""
    logical = logical_type(schema)
    if logical is None:
        return _base64 if kind_of(schema) in ("bytes", "fixed") else lambda value: value
    match logical.kind:
        case "decimal":
            return _decimal(logical, schema["size"] if kind_of(schema) == "fixed" else None)
        case "uuid":
            return lambda value: uuid.UUID(value).bytes if isinstance(value, str) else value
        case "duration":
            return _duration
        case "date":
            return _date
        case "time":
            return _time_of_day(logical)
        case _:
            return _timestamp(logical)


def stored_default(schema: Any, value: Any) -> Any:
    """Return the stored form of a scalar in a field's default, which is written in Avro JSON.

    A decimal's default that spells a number means that number. Its bytes would turn ``"0.00"`` into 8083333.60.
    """
    if not isinstance(value, str) or kind_of(schema) not in ("bytes", "fixed"):
        return value
    if is_decimal(schema) and READS_AS_NUMBER.fullmatch(value):
        with suppress(ValueError):
            return parser_for(schema)(value.replace(",", "."))
    return value.encode("latin-1")


def may_be_text(schema: Any, value: Any, stored: Any) -> bool:
    """Return whether a union should rather keep a value as a string, because this type would return it in another form."""
    if not isinstance(value, str):
        return False
    logical = logical_type(schema)
    if logical is None:
        return isinstance(stored, bytes) and base64.b64encode(stored).decode() != value
    if logical.kind == "time":  # "25:00:00" may not be a time
        return not 0 <= stored < 24 * _units_per_hour(logical)
    return logical.kind == "decimal"


def decodes_to(schema: Any, stored: Any, value: Any) -> bool:
    """Return whether a scalar that is stored as ``stored`` decodes to ``value``."""
    convert = converter_for(schema)
    try:
        if kind_of(schema) not in ("float", "double"):
            return convert is None or bool(convert(stored) == value)
        if isinstance(value, str):  # NaN or an infinity
            return True
        decoded = float(value)
        if convert is not None:  # the converter of a ``float`` rounds to single precision
            decoded = convert(decoded)
        return decoded == value if type(value) is float else bool(Decimal(repr(decoded)) == value)
    except (ValueError, ArithmeticError):
        return False


def _base64(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    try:
        return base64.b64decode(value.replace("-", "+").replace("_", "/"), validate=True)  # either alphabet, as in Protobuf
    except ValueError:
        raise ValueError("bytes must be written in Base64") from None


def _decimal(logical: LogicalType, fixed_size: int | None) -> Parser:
    """Return a parser whose result is the unscaled integer in two's complement. At scale 2, 12.5 is stored as 1250."""
    scale = logical.scale
    max_whole_digits = min(logical.precision, _MAX_DECIMAL_DIGITS) - scale

    def parse(value: Any) -> Any:
        if type(value) is str:
            if not _DECIMAL_TEXT.fullmatch(value):
                raise ValueError('a decimal must be a number, or text such as "-1200.50"')
        elif type(value) not in (int, Decimal):
            return value
        number = Decimal(value)
        if number and number.adjusted() >= max_whole_digits:  # first, because 1e999999999 would take too long to expand
            raise ValueError(f"the number does not fit in {logical}")
        try:
            unscaled = int(_EXACT.to_integral_exact(_EXACT.scaleb(number, scale)))
        except Inexact:
            raise ValueError(f"the fraction is too long: {logical} stores {scale} digits after the point") from None
        size = fixed_size or unscaled.bit_length() // 8 + 1  # includes a bit for the sign
        return unscaled.to_bytes(size, "big", signed=True)

    return parse


def _duration(value: Any) -> Any:
    if not isinstance(value, dict) or value.keys() != set(DURATION_FIELDS):
        return value
    try:
        return struct.pack("<III", *(value[name] for name in DURATION_FIELDS))
    except struct.error as error:
        raise ValueError(str(error)) from None


def _date(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    return (datetime.date.fromisoformat(value) - LOCAL_EPOCH.date()).days


def _units_per_hour(logical: LogicalType) -> int:
    return int(3600 * 10 ** FRACTION_DIGITS[logical.unit])


def _time_of_day(logical: LogicalType) -> Parser:
    """Return a parser for ISO 8601 times, and for those that are negative, or 24:00:00 or later."""
    since_epoch = _timestamp(logical)

    def parse(value: Any) -> Any:
        if not isinstance(value, str):
            return value
        match = _HOURS_AND_REST.fullmatch(value)
        if match is None:
            return since_epoch(f"1970-01-01T{value}")
        sign, hours, rest = match.groups()  # ``datetime`` cannot parse every such hour
        units = int(hours) * _units_per_hour(logical) + since_epoch(f"1970-01-01T00{rest}")
        return -units if sign else units

    return parse


def _timestamp(logical: LogicalType) -> Parser:
    """Return a parser from ISO 8601 to the number of ``logical.unit`` since the Unix epoch."""
    needs_zone = logical.kind == "timestamp"
    epoch = LOCAL_EPOCH.replace(tzinfo=datetime.UTC) if needs_zone else LOCAL_EPOCH
    nanoseconds_per_unit = 10 ** (9 - FRACTION_DIGITS[logical.unit])

    def parse(value: Any) -> Any:
        if not isinstance(value, str):
            return value
        moment = datetime.datetime.fromisoformat(value.upper())  # RFC 3339 allows a lower-case z
        if (moment.tzinfo is not None) != needs_zone:
            raise ValueError(f"a value of type {logical} must {'have' if needs_zone else 'not have'} a time zone")
        nanoseconds = (moment - epoch) // _MICROSECOND * 1000
        dropped = ""
        if match := _BELOW_MICROSECONDS.search(value):  # ``datetime`` drops these digits
            dropped = match[1].rstrip("0")
            nanoseconds += int(dropped[:3].ljust(3, "0"))
        units, rest = divmod(nanoseconds, nanoseconds_per_unit)
        if rest or len(dropped) > 3:
            raise ValueError(f"the time has more digits than {logical} stores")
        return units

    return parse
