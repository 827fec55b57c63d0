"""Searches for binary values of one Avro schema that also parse under another, with a different meaning.

Binary Avro has no field names. If a new version swaps the integer fields ``price`` and ``quantity``, a value from a producer that
still uses the old version passes validation, but its two numbers are exchanged.

The search decodes sample values of the old version twice: as if the new version had written them, and correctly. Every
difference that it reports is real, but it can miss one that needs a rare value.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import islice
from typing import Any, Final

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.samples import small_samples
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.errors import SchemaRefused, Undecodable

_MAX_SAMPLES: Final = 300
_MAX_PARTS: Final = 30_000
"""Maximum number of nested values and fixed-size bytes in all samples together."""
_CACHED_VERSIONS: Final = 20
"""Number of versions whose samples are cached. Each registration tries nearly the same versions as the one before."""
_MAX_NAMED_FIELDS: Final = 50


def ambiguity(new_text: str, old_texts: Mapping[int, str]) -> str | None:
    """Describe how the new schema misreads values of these versions, which are keyed by their numbers, or return ``None``."""
    versions = []
    fields: dict[str, None] = {}  # an ordered set
    for version, old_text in sorted(old_texts.items()):
        if misread := misread_fields(new_text, old_text):
            versions.append(f"version {version}")
            fields.update(dict.fromkeys(misread))
    if not versions:
        return None

    names = ", ".join(map(repr, islice(fields, _MAX_NAMED_FIELDS)))
    return f"binary values of {' or '.join(versions)} can also be read as this version, with another meaning (fields: {names})"


def misread_fields(new_text: str, old_text: str) -> list[str]:
    """Return the top-level fields that were found to be wrong when the new schema accepts a value of the old one."""
    try:
        # Decode the old samples as if the new version had written them. Those that it rejects do no harm.
        naive_codec = AvroCodec(new_text)
        naive_results = {}
        for sample in _samples(old_text):
            naive = _fields(naive_codec, sample)
            if naive is not None:
                naive_results[sample] = naive
        if not naive_results:
            return []
        # This codec knows that the old version wrote them, and converts them to the new one.
        correct_codec = AvroCodec(new_text, writer_schema_text=old_text)
    except SchemaRefused:  # without both codecs, there is nothing to compare
        return []

    wrong: dict[str, None] = {}  # an ordered set
    for sample, naive in naive_results.items():
        correct = _fields(correct_codec, sample) or {}  # if the sample should have been rejected, every field is wrong
        for name in naive:
            # The values are compared as text, because one may be NaN.
            if name not in correct or repr(naive[name]) != repr(correct[name]):
                wrong[name] = None
    return list(wrong)


@lru_cache(_CACHED_VERSIONS)
def _samples(text: str) -> tuple[bytes, ...]:
    samples = islice(small_samples(checked_schema(text), _MAX_PARTS), _MAX_SAMPLES)
    return tuple(dict.fromkeys(samples))  # without duplicates


def _fields(codec: AvroCodec, value: bytes) -> dict[str, Any] | None:
    """Decode a value, or return ``None`` if that fails. A value that is not a record counts as the single field ``$``."""
    try:
        decoded = codec.decode(value)
    except Undecodable:
        return None
    return decoded if isinstance(decoded, dict) else {"$": decoded}
