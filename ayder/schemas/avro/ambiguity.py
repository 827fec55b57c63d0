"""Searches for binary values of one Avro schema that also parse under another, with a different meaning.

What it finds is real, but it can miss a value that is rare.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.samples import small_samples
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.errors import SchemaRefused, Undecodable

_MAX_SAMPLES: Final = 200
_MAX_PARTS: Final = 20_000
"""Maximum number of nested values and fixed-size bytes in all samples together."""


def can_misread(new_text: str, old_text: str) -> bool:
    """Return whether the new schema was found to accept a value of the old one and change its meaning."""
    try:
        as_new, as_old = AvroCodec(new_text), AvroCodec(new_text, writer_schema_text=old_text)
    except SchemaRefused:
        return False
    for value in islice(small_samples(checked_schema(old_text), _MAX_PARTS), _MAX_SAMPLES):
        if (misread := _meaning(as_new, value)) is not None and misread != _meaning(as_old, value):
            return True
    return False


def _meaning(codec: AvroCodec, value: bytes) -> str | None:
    try:
        return repr(codec.decode(value))
    except Undecodable:
        return None
