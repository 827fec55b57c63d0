"""Writes and reads Avro with Apache's library, as the reference implementation.

The library infers a union's branch from the value when writing and discards it when reading. This module keeps the branch
explicit, because two branches with one Python type (``bytes`` and a 16-byte ``uuid``) have different plain forms.
"""

from __future__ import annotations

import base64
import datetime
import io
import json
import math
import struct
import uuid
import warnings
from decimal import Decimal
from typing import Any

import attrs
import avro.constants
import avro.errors
import avro.io
import avro.schema

__all__ = ["NotRead", "Tagged", "nearest_single", "official_schema", "plain", "read", "same", "write"]


class NotRead(Exception):
    """The official reader refuses the payload."""


@attrs.frozen
class Tagged:
    """A union value with the index of its branch."""

    branch: int
    value: Any


def official_schema(schema: Any) -> Any:
    """The schema as the library parses it, without its warnings about unknown logical types."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", avro.errors.AvroWarning)
        return avro.schema.parse(json.dumps(schema))


class _Writer(avro.io.DatumWriter):  # type: ignore[misc, unused-ignore]
    def write_union(self, schema: Any, datum: Any, encoder: Any) -> None:
        encoder.write_long(datum.branch)
        self.write_data(schema.schemas[datum.branch], datum.value, encoder)


class _Reader(avro.io.DatumReader):  # type: ignore[misc, unused-ignore]
    def read_data(self, writer: Any, reader: Any, decoder: Any) -> Any:
        if isinstance(writer, avro.schema.UnionSchema) or not isinstance(reader, avro.schema.UnionSchema):
            return super().read_data(writer, reader, decoder)
        # The library takes the first branch that matches: the same value, but not always the same type as what was written.
        for number, branch in sorted(enumerate(reader.schemas), key=lambda one: one[1].type != writer.type):
            if branch.match(writer):
                return Tagged(number, super().read_data(writer, branch, decoder))
        raise avro.errors.AvroException("no branch")

    def _read_default_value(self, field_schema: Any, default_value: Any) -> Any:
        if field_schema.type in ("bytes", "fixed") and isinstance(default_value, str):
            return default_value.encode("latin-1")  # the specification: code points 0 to 255 are bytes; the library takes UTF-8
        return super()._read_default_value(field_schema, default_value)


def write(schema: Any, value: Any) -> bytes:
    """The bytes of one value; a union's is a ``Tagged``."""
    out = io.BytesIO()
    _Writer(official_schema(schema)).write_data(official_schema(schema), value, avro.io.BinaryEncoder(out))
    return out.getvalue()


def read(payload: bytes, writer: Any, reader: Any) -> Any:
    """The value as ``plain`` shows it. Raises ``NotRead``."""
    parsed = official_schema(reader)
    try:
        found = _Reader(official_schema(writer), parsed).read(avro.io.BinaryDecoder(io.BytesIO(payload)))
    except (avro.errors.AvroException, ValueError, TypeError) as error:
        raise NotRead(str(error)) from error
    return plain(found, parsed)


def plain(value: Any, schema: Any) -> Any:
    """Convert a library value to ayder's plain form. A default has no branch and belongs to the first one."""
    if isinstance(schema, avro.schema.UnionSchema):
        tagged = value if isinstance(value, Tagged) else Tagged(0, value)
        return plain(tagged.value, schema.schemas[tagged.branch])
    if isinstance(value, Tagged):
        return plain(value.value, schema)
    match schema.type:
        case "record":
            return {field.name: plain(value[field.name], field.type) for field in schema.fields}
        case "array":
            return [plain(one, schema.items) for one in value]
        case "map":
            return {key: plain(one, schema.values) for key, one in value.items()}
    return _logical(value, schema)


def _logical(value: Any, schema: Any) -> Any:
    match value:
        case datetime.datetime():
            unit = "milliseconds" if schema.logical_type == avro.constants.TIMESTAMP_MILLIS else "microseconds"
            return value.replace(tzinfo=None).isoformat(timespec=unit) + "Z"
        case datetime.time():
            return value.isoformat("milliseconds" if schema.logical_type == avro.constants.TIME_MILLIS else "microseconds")
        case datetime.date():
            return value.isoformat()
        case uuid.UUID():
            return str(value)
        case bytes() if schema.type == "fixed" and schema.get_prop("logicalType") == "uuid":  # newer than the library
            return str(uuid.UUID(bytes=value))
        case bytes():
            return base64.b64encode(value).decode()
        case str() if schema.type == "bytes":  # by promotion
            return base64.b64encode(value.encode()).decode()
        case int() if schema.type == "float":  # the library promotes no number: it leaves the integer that was written
            return nearest_single(value)
        case int() if schema.type == "double":
            return float(value)
        case float() if schema.type == "float" and math.isfinite(value):
            # Six digits are enough for the shortest form of any normal float; a subnormal one may get more than it needs.
            return next(short for digits in range(6, 10) if single(short := float(f"{value:.{digits}g}")) == value)
    return value


def single(number: float) -> float:
    """The number as a ``float`` of four bytes."""
    try:
        return float(struct.unpack("<f", struct.pack("<f", number))[0])
    except OverflowError:
        return math.inf


def nearest_single(number: int) -> float:
    """The ``float`` of four bytes nearest to an integer, of two the even one: found by comparing neighbours."""
    near = struct.unpack("<I", struct.pack("<f", float(abs(number))))[0]
    neighbours = {bits: struct.unpack("<f", struct.pack("<I", bits))[0] for bits in (near - 1, near, near + 1) if bits >= 0}
    best = min(neighbours, key=lambda bits: (abs(int(neighbours[bits]) - abs(number)), bits % 2))
    return math.copysign(neighbours[best], number)


def same(ours: Any, theirs: Any) -> bool:
    """Equal, and true is not 1; numbers by value, whatever their type."""
    if isinstance(theirs, dict):
        return isinstance(ours, dict) and ours.keys() == theirs.keys() and all(same(ours[key], theirs[key]) for key in theirs)
    if isinstance(theirs, list):
        return isinstance(ours, list) and len(ours) == len(theirs) and all(map(same, ours, theirs))
    if isinstance(theirs, bool) or isinstance(ours, bool):
        return ours is theirs
    if isinstance(theirs, float) and not math.isfinite(theirs):
        return bool(ours == theirs) or (math.isnan(theirs) and isinstance(ours, float) and math.isnan(ours))
    numbers = (int, float, Decimal)
    return bool(ours == theirs) and (type(ours) is type(theirs) or (isinstance(ours, numbers) and isinstance(theirs, numbers)))
