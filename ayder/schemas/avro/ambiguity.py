"""Searches for binary values of one Avro schema that also parse under another, with a different meaning.

The search tries a fixed series of small values, because small numbers are the ones that pass for lengths and union branches.
What it finds is real, but it can miss a value that is rare.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from itertools import count, islice
from typing import Any, Final

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.names import Definitions, definitions, kind_of, resolved
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.confluent import zigzag
from ayder.schemas.errors import SchemaRefused, Undecodable

_MAX_SAMPLES: Final = 200
_MAX_PARTS: Final = 20_000
"""Maximum number of nested values and fixed-size bytes in all samples together."""
_SIZES: Final = {"null": 0, "boolean": 1, "float": 4, "double": 8}


def can_misread(new_text: str, old_text: str) -> bool:
    """Return whether the new schema was found to accept a value of the old one and change its meaning."""
    try:
        as_new, as_old = AvroCodec(new_text), AvroCodec(new_text, writer_schema_text=old_text)
    except SchemaRefused:
        return False
    old, parts_left = checked_schema(old_text), _MAX_PARTS
    choices = (int.from_bytes(blake2b(b"%d" % number, digest_size=2).digest()) for number in count())
    known = definitions(old)
    for number in range(_MAX_SAMPLES):
        parts = list(islice(_sample(old, known, choices, 1 + number % 4), parts_left))
        if not (parts_left := parts_left - len(parts)):
            break
        value = b"".join(parts)
        if (misread := _meaning(as_new, value)) is not None and misread != _meaning(as_old, value):
            return True
    return False


def _meaning(codec: AvroCodec, value: bytes) -> str | None:
    try:
        return repr(codec.decode(value))
    except Undecodable:
        return None


def _sample(schema: Any, known: Definitions, choices: Iterator[int], limit: int) -> Iterator[bytes]:
    """Yield the parts of an arbitrary value whose numbers and lengths are below ``limit``."""
    schema, small = resolved(schema, known), next(choices) % limit
    match kind := kind_of(schema):
        case "record":
            for field in schema["fields"]:
                yield b""  # counts towards the limit even if the field has no bytes
                yield from _sample(field["type"], known, choices, limit)
        case "union" | "enum":
            yield zigzag(index := next(choices) % (len(schema if kind == "union" else schema["symbols"]) or 1))
            if kind == "union" and schema:
                yield from _sample(schema[index], known, choices, limit)
        case "array" | "map":
            if small:
                yield b"\2" if kind == "array" else b"\2\0"  # one item, with an empty key in a map
                yield from _sample(schema["items" if kind == "array" else "values"], known, choices, limit)
            yield b"\0"
        case "int" | "long":
            yield zigzag(small)
        case "string" | "bytes":
            yield zigzag(small) + b"a" * small
        case _:
            yield from [bytes([small % 2])] * (schema["size"] if kind == "fixed" else _SIZES[kind])
