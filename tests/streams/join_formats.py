"""One kind of record in each format that a join can read."""

import json

FIELDS = ("id", "k", "at")
START_MS = 1_772_400_000_000
AVRO = json.dumps({"type": "record", "name": "R", "fields": [{"name": name, "type": "long"} for name in FIELDS]})
PROTO = 'syntax = "proto3"; message R { int64 id = 1; int64 k = 2; int64 at = 3; }'


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


ENCODERS = {
    "json": lambda row: json.dumps(dict(zip(FIELDS, row, strict=True))).encode(),
    "avro": lambda row: b"".join(varint(value << 1) for value in row),
    "proto": lambda row: b"".join(bytes([number << 3]) + varint(value) for number, value in enumerate(row, 1)),
}
