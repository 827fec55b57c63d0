"""Searches for binary values of one Avro schema that also parse under another, with a different meaning.

Binary Avro has no field names. If a new version swaps the integer fields ``price`` and ``quantity``, a value from a producer that
still uses the old version passes validation, but its two numbers are exchanged.

The search decodes sample values of the old version twice: as if the new version had written them, and correctly. Every
difference that it reports is real, but it can miss one that needs a rare value.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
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


def ambiguity(new_text: str, old_texts: Mapping[int, str], *, as_read_now: bool = False) -> str | None:
    """Describe how the new schema misreads values of these versions, which are keyed by their numbers, or return ``None``.

    A topic takes a value for the newest version that it fits. With ``as_read_now``, a value that keeps that meaning is not
    reported. Otherwise a field could not be renamed twice, and one accepted misreading would prevent every further version.
    """
    versions = []
    fields: dict[str, None] = {}  # an ordered set
    for version, old_text in sorted(old_texts.items()):
        later_texts = [old_texts[later] for later in sorted(old_texts, reverse=True) if as_read_now and later > version]
        if misread := misread_fields(new_text, old_text, later_texts):
            versions.append(f"version {version}")
            fields.update(dict.fromkeys(misread))
    if not versions:
        return None

    names = ", ".join(map(repr, islice(fields, _MAX_NAMED_FIELDS)))
    return f"binary values of {' or '.join(versions)} can also be read as this version, with another meaning (fields: {names})"


def misread_fields(new_text: str, old_text: str, later_texts: Sequence[str] = ()) -> list[str]:
    """Return the top-level fields that were found to be wrong when the new schema accepts a value of the old one.

    A value that also fits one of ``later_texts`` counts as written with the first such schema.
    """
    codec = cache(AvroCodec)
    wrong: dict[str, None] = {}  # an ordered set
    with suppress(SchemaRefused):  # without the codecs, there is nothing to compare
        for sample in _samples(old_text):
            naive = _fields(codec(new_text), sample)  # as if the new version had written it
            if naive is None:  # a sample that is rejected does no harm
                continue
            writer_text = next((text for text in later_texts if _fields(codec(text), sample) is not None), old_text)
            # If the sample should have been rejected, every field is wrong.
            correct = _fields(codec(new_text, writer_schema_text=writer_text), sample) or {}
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
