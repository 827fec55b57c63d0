"""Encodes JSON values as binary Avro.

It accepts the *plain* values that ``codec.py`` returns, so that a decoded value can be edited and produced again: Base64 for
bytes, numbers for decimals and ISO 8601 for dates and times. Dates and times may also be their underlying integers. A union
value is written as ``{"branch": value}`` or as the bare value, which takes the first branch that fits. Nothing is rounded
except to ``float`` and ``double``.

fastavro's writer is not used, because it ignores unknown fields, rounds times and does not say where a value is wrong. See the
Avro specification 1.12, "Binary Encoding".
"""

from __future__ import annotations

import base64
import datetime
import math
import re
import struct
import uuid
from decimal import Decimal
from typing import Any, Final

import msgspec

from ayder.schemas.avro.logical_types import DURATION_FIELDS, FRACTION_DIGITS, LOCAL_EPOCH, LogicalType, logical_type
from ayder.schemas.avro.names import branch_name, definitions, kind_of, resolved, unqualified
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.confluent import zigzag
from ayder.schemas.errors import Undecodable, json_of

_MAX_STEPS: Final = 200_000
"""Maximum number of values to encode, counting every union branch that is tried and every default."""
_MAX_DECIMAL_DIGITS: Final = 1200
_MAX_SHOWN_CHARACTERS: Final = 100
_INTEGER_BITS: Final = {"int": 32, "long": 64}
_FRACTION: Final = re.compile(r"[.,](\d+)")
_decode_exactly = msgspec.json.Decoder(float_hook=Decimal).decode


def encode_avro(schema_text: str, payload: bytes) -> bytes:
    """Encode a JSON payload with a registered schema, or raise ``Undecodable`` with the path of the mismatch."""
    json_of(payload)  # checks the syntax and the limits
    schema = checked_schema(schema_text)
    try:
        value = _decode_exactly(payload)
    except (msgspec.DecodeError, ArithmeticError) as error:
        raise Undecodable("a number is out of range") from error
    return _Encoder(schema).encode(schema, value, "$", is_default=False)


class _Encoder:
    """Encodes one value.

    ``is_default`` is true within a field's default. Defaults come from the schema, so they use Avro's own JSON encoding: bytes
    are Latin-1 instead of Base64, and logical types are written as their underlying type.
    """

    def __init__(self, schema: Any) -> None:
        self._definitions = definitions(schema)
        self._steps = 0

    def encode(self, schema: Any, value: Any, path: str, *, is_default: bool) -> bytes:
        self._steps += 1
        if self._steps > _MAX_STEPS:
            raise Undecodable(f"the value has more than {_MAX_STEPS} items or union branches to try", "$")
        schema = resolved(schema, self._definitions)
        match kind_of(schema), value:
            case "union", _:
                return self._union(schema, value, path, is_default=is_default)
            case "record", dict():
                return self._record(schema, value, path, is_default=is_default)
            case "array", list():
                items = enumerate(value)
                return _block([self.encode(schema["items"], item, f"{path}[{at}]", is_default=is_default) for at, item in items])
            case "map", dict():
                entries = []
                for key, item in value.items():
                    item_path = f"{path}.{key[:_MAX_SHOWN_CHARACTERS]}"
                    entries.append(_sized(key.encode()) + self.encode(schema["values"], item, item_path, is_default=is_default))
                return _block(entries)
        try:
            return _scalar(schema, _from_default(schema, value) if is_default else _underlying(schema, value))
        except (ValueError, ArithmeticError, struct.error) as error:
            raise Undecodable(str(error), path) from error

    def _record(self, schema: Any, value: dict[str, Any], path: str, *, is_default: bool) -> bytes:
        unknown = value.keys() - {field["name"] for field in schema["fields"]}
        if unknown and not is_default:
            raise Undecodable(f"unknown field {min(unknown)[:_MAX_SHOWN_CHARACTERS]!r}", path)
        parts = []
        for field in schema["fields"]:
            name = field["name"]
            if name in value:
                parts.append(self.encode(field["type"], value[name], f"{path}.{name}", is_default=is_default))
            elif "default" in field:
                parts.append(self.encode(field["type"], field["default"], f"{path}.{name}", is_default=True))
            else:
                raise Undecodable("the field is missing", f"{path}.{name}")
        return b"".join(parts)

    def _union(self, branches: list[Any], value: Any, path: str, *, is_default: bool) -> bytes:
        candidates = [(index, value) for index in range(len(branches))]
        if isinstance(value, dict) and len(value) == 1:
            ((name, inner),) = value.items()
            names = enumerate(map(branch_name, branches))
            candidates[:0] = [(index, inner) for index, full_name in names if name in (full_name, unqualified(full_name))]
        errors = []
        for index, candidate in candidates:
            try:
                return zigzag(index) + self.encode(branches[index], candidate, path, is_default=is_default)
            except Undecodable as error:
                if self._steps > _MAX_STEPS:
                    raise
                if branch_name(branches[index]) != "null":
                    errors.append(error)
        if len(errors) == 1:
            raise errors[0]
        raise Undecodable("the value matches no branch of the union", path)


def _block(items: list[bytes]) -> bytes:
    return b"".join([zigzag(len(items)), *items, b"\0"]) if items else b"\0"


def _sized(data: bytes) -> bytes:
    return zigzag(len(data)) + data


def _scalar(schema: Any, value: Any) -> bytes:
    """Encode a value of a primitive, enum or fixed type, or raise ``ValueError``."""
    kind = kind_of(schema)
    match kind, value:
        case "null", None:
            return b""
        case "boolean", bool():
            return bytes([value])
        case _, bool():
            pass
        case (("int" | "long"), int()):
            limit = 1 << (_INTEGER_BITS[kind] - 1)
            if not -limit <= value < limit:
                raise ValueError(f"the number is out of range for the type {kind}")
            return zigzag(value)
        case (("float" | "double"), (int() | float() | Decimal() | "NaN" | "Infinity" | "-Infinity")):
            if math.isinf(float(value)) and not isinstance(value, str):
                raise ValueError(f"the number is out of range for the type {kind}")
            return struct.pack("<f" if kind == "float" else "<d", float(value))
        case "string", str():
            return _sized(value.encode())
        case "bytes", bytes():
            return _sized(value)
        case "fixed", bytes():
            if len(value) != schema["size"]:
                raise ValueError(f"expected {schema['size']} bytes, got {len(value)}")
            return value
        case "enum", str():
            if value not in schema["symbols"]:
                raise ValueError("the value is not one of the enum's symbols")
            return zigzag(schema["symbols"].index(value))
    raise ValueError(f"expected a value of type {logical_type(schema) or kind}")


def _from_default(schema: Any, value: Any) -> Any:
    is_binary = isinstance(value, str) and kind_of(schema) in ("bytes", "fixed")
    return value.encode("latin-1") if is_binary else value


def _underlying(schema: Any, value: Any) -> Any:
    """Convert a JSON value, such as a date string or Base64, to the integer or bytes that Avro stores. Others are unchanged."""
    logical = logical_type(schema)
    if logical is None:
        if isinstance(value, str) and kind_of(schema) in ("bytes", "fixed"):
            try:
                return base64.b64decode(value, validate=True)
            except ValueError:
                raise ValueError("bytes must be written in Base64") from None
        return value
    match logical.kind, value:
        case "decimal", (int() | Decimal()) if not isinstance(value, bool):
            return _decimal_bytes(Decimal(value), logical, schema.get("size") if kind_of(schema) == "fixed" else None)
        case "uuid", str():
            return uuid.UUID(value).bytes
        case "duration", dict() if value.keys() == set(DURATION_FIELDS):
            return struct.pack("<III", *(value[name] for name in DURATION_FIELDS))
        case "date", str():
            return (datetime.date.fromisoformat(value) - LOCAL_EPOCH.date()).days
        case (("time" | "timestamp" | "local-timestamp"), str()):
            return _time_units(value, logical)
    return value


def _decimal_bytes(number: Decimal, logical: LogicalType, size: int | None) -> bytes:
    problem = ValueError(f"the number does not fit in {logical}")
    if max(abs(number.adjusted()), len(number.as_tuple().digits)) > _MAX_DECIMAL_DIGITS:
        raise problem
    numerator, denominator = number.as_integer_ratio()
    unscaled, rest = divmod(numerator * 10**logical.scale, denominator)
    if rest or len(str(abs(unscaled))) > logical.precision:
        raise problem
    return int(unscaled).to_bytes(size or unscaled.bit_length() // 8 + 1, "big", signed=True)


def _time_units(text: str, logical: LogicalType) -> int:
    """Convert an ISO 8601 time to the number of ``logical.unit`` since the Unix epoch, or since midnight for a time of day."""
    digits = FRACTION_DIGITS[logical.unit]
    match = _FRACTION.search(text)  # read separately, because ``datetime`` drops nanoseconds
    fraction = match[1].rstrip("0") if match else ""
    if len(fraction) > digits:
        raise ValueError(f"the time has more digits than {logical} stores")
    whole = _FRACTION.sub("", text, count=1)
    moment = datetime.datetime.fromisoformat(f"1970-01-01T{whole}" if logical.kind == "time" else whole)
    needs_zone = logical.kind == "timestamp"
    if needs_zone != (moment.tzinfo is not None):
        raise ValueError(f"a value of type {logical} must {'have a' if needs_zone else 'not have a'} time zone")
    epoch = LOCAL_EPOCH.replace(tzinfo=datetime.UTC) if needs_zone else LOCAL_EPOCH
    seconds = (moment - epoch) // datetime.timedelta(seconds=1)
    return int(seconds * 10**digits + int(fraction.ljust(digits, "0")))
