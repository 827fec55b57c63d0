"""Converts each spelling of a schema's scalar to its exported form. ``exported.py`` walks the rest of a value.

Each function takes the parsed JSON and the type's arguments. It raises ``ValueError``, ``TypeError`` or ``ArithmeticError`` if
the value is of another type, which is how a union finds its branch.
"""

from __future__ import annotations

import base64
import math
import re
import struct
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Context, Decimal, Inexact
from typing import Any, Final
from uuid import UUID

_EPOCH: Final = datetime(1970, 1, 1)
_SECOND: Final = timedelta(seconds=1)
_NANOSECONDS: Final = 10**9
_EXACT: Final = Context(prec=1200, traps=[Inexact])
_FRACTION: Final = re.compile(r"[.,]([0-9]+)")
_HOURS_AND_REST: Final = re.compile(r"(-?)([0-9]{2,7})(:[0-9]{2}:[0-9]{2}(?:\.[0-9]+)?)")
_DURATION_FIELDS: Final = ("months", "days", "milliseconds")


def of_type(value: Any, *types: type) -> Any:
    if not isinstance(value, types) or (isinstance(value, bool) and bool not in types):
        raise TypeError(f"unexpected {type(value).__name__}")
    return value


def integer(value: Any, _bits: int = 0) -> int:
    """Protobuf also writes an integer as text, with a point or with an exponent."""
    return value if type(value) is int else int(_EXACT.to_integral_exact(Decimal(str(of_type(value, float, str)))))


def single_precision(value: Any) -> float:
    """Return the shortest decimal that rounds to the same single-precision number."""
    number = _double(value)
    rounded = _rounded(number)
    shorter = (float(f"{rounded:.{digits}g}") for digits in range(6, 10))
    return next((short for short in shorter if _rounded(short) == rounded), number) if math.isfinite(rounded) else number


def _rounded(number: float) -> float:
    try:
        return float(struct.unpack("<f", struct.pack("<f", number))[0])
    except OverflowError:
        return math.inf


def _double(value: Any) -> float:
    return float(of_type(value, int, float, str))


def _bytes(value: Any, size: int | None = None) -> bytes:
    if not isinstance(value, bytes):
        value = base64.b64decode(of_type(value, str).replace("-", "+").replace("_", "/"), validate=True)
    if size not in (None, len(value)):
        raise ValueError("the bytes have another size")
    return bytes(value)


def _decimal(value: Any, precision: int, scale: int) -> Decimal:
    if isinstance(value, bytes):
        return _EXACT.scaleb(Decimal(int.from_bytes(value, "big", signed=True)), -scale)
    number = Decimal(str(of_type(value, int, float, str)))
    if not number.is_finite() or (number and number.adjusted() >= precision - scale):
        raise ValueError("the number is too large")
    return _EXACT.quantize(number, Decimal(1).scaleb(-scale))


def _uuid(value: Any) -> str:
    return str(UUID(bytes=value) if isinstance(value, bytes) else UUID(of_type(value, str)))


def _duration(value: Any) -> dict[str, int]:
    if isinstance(value, bytes):
        return dict(zip(_DURATION_FIELDS, struct.unpack("<III", _bytes(value, 12)), strict=True))
    if of_type(value, dict).keys() != set(_DURATION_FIELDS):
        raise ValueError("the object is no duration")
    return {name: int(value[name]) for name in _DURATION_FIELDS}


def _seconds(value: Any) -> str:
    number = Decimal(of_type(value, str).removesuffix("s"))
    seconds, nanoseconds = divmod(int(_EXACT.scaleb(abs(number), 9)), _NANOSECONDS)
    return f"{'-' if number < 0 else ''}{seconds}{_fraction(nanoseconds, 0)}s"


def _date(value: Any) -> str:
    day = date.fromisoformat(value) if isinstance(value, str) else _EPOCH.date() + timedelta(days=of_type(value, int))
    return day.isoformat()


def _time(value: Any, digits: int) -> str:
    """A time may be negative, or 24:00:00 or later."""
    if not isinstance(value, str):
        if digits == 3 and not -(2**31) <= value < 2**31:
            raise ValueError("the number is no int")
        nanoseconds = of_type(value, int) * 10 ** (9 - digits)
    else:
        match = _HOURS_AND_REST.fullmatch(value)
        sign, hours, rest = match.groups() if match else ("", 0, None)
        moment, nanoseconds = _moment(f"1970-01-01T00{rest}" if rest else f"1970-01-01T{value}", digits)
        nanoseconds += (int(hours) * 3600 + (moment - _EPOCH) // _SECOND) * _NANOSECONDS
        nanoseconds *= -1 if sign else 1
    seconds, rest = divmod(abs(nanoseconds), _NANOSECONDS)
    clock = f"{seconds // 3600:02d}:{seconds // 60 % 60:02d}:{seconds % 60:02d}"
    return f"{'-' if nanoseconds < 0 else ''}{clock}{_fraction(rest, digits)}"


def timestamp(value: Any, digits: int, *, keeps_offset: bool = False) -> str:
    moment, nanoseconds = _moment(value, digits)
    if isinstance(value, str) and moment.tzinfo is None:
        raise ValueError("the time has no zone")
    offset = moment.utcoffset() or timedelta()
    if keeps_offset and offset and not offset % timedelta(minutes=1):
        text = moment.isoformat()
        return f"{text[:-6]}{_fraction(nanoseconds, digits)}{text[-6:]}"
    utc = moment.astimezone(UTC).replace(tzinfo=None) if moment.tzinfo else moment
    return f"{utc.isoformat()}{_fraction(nanoseconds, digits)}Z"


def _local_timestamp(value: Any, digits: int) -> str:
    moment, nanoseconds = _moment(value, digits)
    if moment.tzinfo is not None:
        raise ValueError("the time has a zone")
    return f"{moment.isoformat()}{_fraction(nanoseconds, digits)}"


def _moment(value: Any, digits: int) -> tuple[datetime, int]:
    """Return a time in whole seconds, and its nanoseconds, which ``datetime`` lacks."""
    if not isinstance(value, str):
        seconds, nanoseconds = divmod(of_type(value, int) * 10 ** (9 - digits), _NANOSECONDS)
        return _EPOCH + seconds * _SECOND, nanoseconds
    match = _FRACTION.search(value)
    fraction = match[1].rstrip("0") if match else ""
    if len(fraction) > (digits or 9):
        raise ValueError("the time has too many digits")
    return datetime.fromisoformat(value.upper()).replace(microsecond=0), int(fraction.ljust(9, "0"))


def _fraction(nanoseconds: int, digits: int) -> str:
    """With 0 ``digits``, use as few as possible of 0, 3, 6 and 9, as Protobuf does."""
    text = f"{nanoseconds:09d}"
    digits = digits or math.ceil(len(text.rstrip("0")) / 3) * 3
    return f".{text[:digits]}" if digits else ""


SCALARS: Final[dict[str, Callable[..., Any]]] = {
    "null": lambda value: of_type(value, type(None)),
    "boolean": lambda value: of_type(value, bool),
    "string": lambda value: of_type(value, str),
    "integer": integer,
    "float": single_precision,
    "double": _double,
    "bytes": _bytes,
    "decimal": _decimal,
    "uuid": _uuid,
    "duration": _duration,
    "seconds": _seconds,
    "date": _date,
    "time": _time,
    "timestamp": timestamp,
    "local-timestamp": _local_timestamp,
}
"""By kind. The results are JSON's own values, except for ``bytes``, a ``Decimal``, NaN and the infinities."""
