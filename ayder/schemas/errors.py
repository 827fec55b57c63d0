"""Decoding and request validation errors, and the limits on schemas and JSON payloads.

Schemas come from requests and may be hostile. Each is validated before it reaches a library, and is rejected if it cannot be
validated (H-6 in ``docs/reference/guarantees.md``).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal
from typing import Any, Final

import attrs
import msgspec

from ayder.formats.json_depth import TOO_DEEP, nests_too_deeply
from ayder.formats.lenient_json import describe_value_error, with_line

MAX_SCHEMA_BYTES: Final = 64 << 10
"""Maximum size of a schema's text, in UTF-8 bytes."""
MAX_DEPTH: Final = 16
"""Maximum nesting depth of types."""
MAX_NODES: Final = 2_000
"""Maximum number of types, fields and symbols in one schema."""
LARGE_PAYLOAD_BYTES: Final = 40_000
"""Size above which an Avro or Protobuf payload may have more values (``scaled_limit``), and must be decoded in a thread."""

# The *parts* of a JSON payload are its commas, opening brackets and decimal points, which approximate its number of values.
# The limit on them grows with the payload's size:
#
#     up to 300,000 bytes    50,000 parts
#     in between             one part for every 6 bytes
#     from 480,000 bytes     80,000 parts
#
# So only *sparse* JSON, with at least 6 bytes per part, may exceed 50,000. Denser JSON is mostly containers, which cost the most.
_MAX_JSON_PARTS: Final = 50_000
_SPARSE_PART_BYTES: Final = 6
_MAX_SPARSE_JSON_PARTS: Final = 80_000

ALWAYS_READ_BYTES: Final = 64 << 10
"""Size in bytes up to which a JSON value is decoded without first counting the values nested in it."""
_OTHER_BYTES: Final = bytes(set(range(256)) - set(b",[{."))
"""All bytes except those that ``check_json_complexity`` counts."""
_FRAME_BYTES: Final = 5
"""Size of the header that Confluent serializers add: a zero byte and a 32-bit schema id, whose first byte is nearly always 0."""
_TRUNCATED: Final = re.compile(r"cannot read (\w+) from <.*>")
"""Matches fastavro's error for a truncated float, double or boolean, which ends with the ``repr`` of its input stream."""
MAY_BE_FRAMED: Final = 'it may have Confluent framing, which needs "framing": "confluent"'
_decode_exactly = msgspec.json.Decoder(float_hook=Decimal).decode


class _ErrorAtPath(Exception):
    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(f"{path}: {reason}" if path else reason)
        self.path = path
        self.reason = reason


class SchemaRefused(_ErrorAtPath):
    """A schema is invalid or unsupported. ``path`` is the JSON path of the problem, or empty for the whole schema."""


class Undecodable(_ErrorAtPath):
    """A payload does not match its schema. ``path`` is the JSON path of the mismatch, if known."""


class Unresolvable(Undecodable):
    """A payload matches the writer's schema, but cannot be converted to the reader's."""


class MayBeText(Undecodable):
    """A payload is valid Avro JSON, but a decimal's bytes read as a number, and nobody has said which of the two is meant."""


class OverLimit(Undecodable):
    """A payload may be valid, but it is too large or too complex to decode."""


class TooManyDefaults(OverLimit):
    """A payload is valid, but too large once the fields that it omits are filled in."""


def scaled_limit(limit: int, payload_bytes: int, max_scale: int = 4) -> int:
    """Scale ``limit``, the number of values allowed in a small payload, in proportion to the size of a large one."""
    if payload_bytes <= LARGE_PAYLOAD_BYTES:
        return limit
    return min(limit * payload_bytes // LARGE_PAYLOAD_BYTES, limit * max_scale)


def describe_binary_error(payload: bytes, error: Exception, *, is_framed: bool = False) -> str:
    """Explain why a library failed to decode a binary payload, since its own message may be just a number.

    ``is_framed`` means that a Confluent header has already been removed.
    """
    if payload.startswith(b"Obj\x01"):
        return "the value is an Avro file (.avro) containing many values; produce each of them as a separate record"
    reason = str(error)
    if truncated := _TRUNCATED.fullmatch(reason):
        reason = f"cannot read {truncated[1]}: the payload is too short"
    is_sentence = " " in reason
    if not is_sentence:
        cause = f"{type(error).__name__}: {reason}" if reason else type(error).__name__
        reason = f"the bytes do not match the schema ({cause})"
    if payload.startswith(b"\0\0") and len(payload) > _FRAME_BYTES and not is_framed:
        return f"{reason}; {MAY_BE_FRAMED}"
    if payload.lstrip().startswith(b"{"):
        return f'{reason}; it looks like JSON, which needs "encoding": "json"'
    return reason


def check_json_complexity(value: bytes) -> None:
    """Raise ``Undecodable`` for JSON with so many small values that decoding it would block the event loop.

    The number of values is estimated by counting commas, opening brackets and decimal points. Those inside strings are ignored,
    unless there are too many strings to separate them quickly.
    """
    if len(value) <= ALWAYS_READ_BYTES:
        return
    sparse_limit = min(len(value) // _SPARSE_PART_BYTES, _MAX_SPARSE_JSON_PARTS)
    limit = max(_MAX_JSON_PARTS, sparse_limit)
    if _count_parts(value) <= limit:
        return

    has_few_strings = value.count(b'"') <= 2 * limit
    if has_few_strings:
        without_escapes = value.replace(rb"\\", b"").replace(rb"\"", b"")
        outside_strings = without_escapes.split(b'"')[::2]  # every second piece between quotes
        # There can be 80,000 pieces, so ``_count_parts`` is inlined.
        if sum([len(piece.translate(None, _OTHER_BYTES)) for piece in outside_strings]) <= limit:
            return
    raise OverLimit(f"too many values: the JSON has more than {limit} strings, or commas, brackets and decimal points")


def _count_parts(text: bytes) -> int:
    return len(text.translate(None, _OTHER_BYTES))  # deleting the other bytes counts all four kinds in one pass


def json_of(text: str | bytes, *, exact: bool = False) -> Any:
    """Decode a JSON payload (``bytes``) or schema (``str``), or raise ``Undecodable``.

    The limits on depth and value count apply only to payloads, because stored schemas must remain readable. With ``exact``,
    fractions become ``Decimal`` instead of ``float``.
    """
    if isinstance(text, bytes):
        check_json_complexity(text)
        if nests_too_deeply(text):
            raise OverLimit(TOO_DEEP)
    try:
        return _decode_exactly(text) if exact else msgspec.json.decode(text)
    except ArithmeticError as error:
        raise OverLimit("a number is out of range") from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        data = text if isinstance(text, bytes) else text.encode(errors="surrogatepass")
        raise Undecodable(f"not JSON: {with_line(describe_value_error(data, error), data)}") from error


@attrs.frozen
class Violation:
    """One error in a request. ``path`` is, for example, ``filter[2].op``, or empty for the whole request."""

    path: str
    message: str
    missing: bool = False
    """Whether the error is a missing required field."""

    def __str__(self) -> str:
        return f"{self.path}: {self.message}" if self.path else self.message


class SpecRefused(Exception):
    """A request is invalid. ``mistakes`` lists all of its errors, and becomes the response field of that name."""

    def __init__(self, mistakes: Iterable[Violation]) -> None:
        self.mistakes = tuple(mistakes)
        super().__init__("; ".join(map(str, self.mistakes)))
