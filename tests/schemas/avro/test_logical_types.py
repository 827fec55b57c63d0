"""Avro logical types: which are valid, and reading values written with a different one."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any

import pytest

from ayder.schemas.avro.codec import AvroCodec


def logical(base: str, kind: str, /, **more: Any) -> dict[str, Any]:
    return {"type": base, "logicalType": kind, **more}


TWELVE_34 = b"\x04\x04\xd2"  # 1234 in two bytes
NEW_YEAR = 1_704_067_200_123  # 2024-01-01T00:00:00.123Z


def varint(number: int) -> bytes:
    number, out = number << 1, b""
    while number > 127:
        out += bytes([number & 127 | 128])
        number >>= 7
    return out + bytes([number])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("schema", "payload", "value"),
    [
        (logical("bytes", "decimal", precision=4, scale=2), TWELVE_34, Decimal("12.34")),
        (logical("bytes", "decimal", precision=4), TWELVE_34, Decimal(1234)),
        (logical("bytes", "decimal", scale=2), TWELVE_34, "BNI="),
        (logical("bytes", "decimal", precision=2, scale=3), TWELVE_34, "BNI="),
        (logical("bytes", "decimal", precision=0), TWELVE_34, "BNI="),
        (logical("bytes", "decimal", precision="4", scale=2), TWELVE_34, "BNI="),
        (logical("bytes", "decimal", precision=4, scale=-1), TWELVE_34, "BNI="),
        (logical("fixed", "decimal", name="F", size=2, precision=4, scale=2), TWELVE_34[1:], Decimal("12.34")),
        (logical("fixed", "decimal", name="F", size=2, precision=5, scale=2), TWELVE_34[1:], "BNI="),
        (logical("long", "timestamp-millis"), varint(NEW_YEAR), "2024-01-01T00:00:00.123Z"),
        (logical("int", "timestamp-millis"), varint(1_000), 1_000),
        (logical("int", "time-millis"), varint(1_000), "00:00:01.000"),
        (logical("long", "time-millis"), varint(1_000), 1_000),
        (logical("int", "time-micros"), varint(1_000), 1_000),
        (logical("long", "time-nanos"), varint(1_000), 1_000),
        (logical("long", "date"), varint(19_723), 19_723),
        (logical("int", "date"), varint(19_723), "2024-01-01"),
        (logical("string", "date"), b"\x02x", "x"),
        (logical("fixed", "duration", name="F", size=2), b"ab", "YWI="),
    ],
    ids=str,
)
def test_an_invalid_logical_type_is_ignored(schema: Any, payload: bytes, value: Any) -> None:
    found = AvroCodec(json.dumps(schema)).decode(payload)
    assert (found, type(found)) == (value, type(value))


@pytest.mark.parametrize(
    ("reader", "writer", "payload", "value"),
    [
        (
            logical("bytes", "decimal", precision=9, scale=3),
            logical("bytes", "decimal", precision=9, scale=2),
            TWELVE_34,
            Decimal("12.34"),
        ),
        (
            logical("long", "timestamp-micros"),
            logical("long", "timestamp-millis"),
            varint(NEW_YEAR),
            "2024-01-01T00:00:00.123000Z",
        ),
        (
            logical("long", "timestamp-millis"),
            logical("long", "timestamp-micros"),
            varint(NEW_YEAR * 1000),
            "2024-01-01T00:00:00.123Z",
        ),
        (
            logical("long", "timestamp-millis"),
            logical("long", "timestamp-micros"),
            varint(NEW_YEAR * 1000 + 1),
            "2024-01-01T00:00:00.123001Z",
        ),
        (logical("long", "time-micros"), logical("int", "time-millis"), varint(1_500), "00:00:01.500000"),
        (["null", logical("long", "time-micros")], logical("int", "time-millis"), varint(1_500), "00:00:01.500000"),
        ("int", logical("int", "date"), varint(5), 5),
        (logical("int", "date"), "int", varint(5), "1970-01-06"),
    ],
)
def test_the_writers_logical_type_determines_the_value(reader: Any, writer: Any, payload: bytes, value: Any) -> None:
    assert AvroCodec(json.dumps(reader), writer_schema_text=json.dumps(writer)).decode(payload) == value
