"""Parses query parameters, the ``Accept`` header and JSON bodies. Errors name the invalid parameter.

Parameter names are case-sensitive. Names and values are percent-decoded exactly once, and ``+`` is a space.
``middleware/unrecognised.py`` rejects unknown and repeated names.

See WHATWG URL (application/x-www-form-urlencoded) and RFC 9110 section 12.5.1.
"""

from __future__ import annotations

import re
from binascii import a2b_qp
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, TypeVar
from urllib.parse import unquote_to_bytes

import msgspec

from ayder.formats.json_depth import TOO_DEEP, nests_too_deeply
from ayder.formats.lenient_json import as_utf8, describe_json_error, with_line
from ayder.formats.rfc3339 import parse_time
from ayder.formats.struct_types import field_names
from ayder.http.bounded_cache import BoundedCache
from ayder.http.errors import abbreviated
from ayder.http.messages import EVENT_STREAM
from ayder.http.parsing.field_errors import describe_field_error
from ayder.http.parsing.suggestions import nearest_name
from ayder.model.errors import AyderError, ErrorCode

_PERCENT = ord("%")
_PLUS = ord("+")
_BROKEN_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_TO_QUOTED_PRINTABLE = bytes.maketrans(b"%+", b"= ")
_INTEGER = re.compile(rb"-?[0-9]{1,19}")
_NUMBER = re.compile(rb"-?[0-9]{1,400}")
"""Matches a decimal integer that may exceed 64 bits but is short enough to convert quickly."""
_WEIGHT = re.compile(rb"\s*[qQ]=([01](?:\.[0-9]{0,3})?)\s*")
_PAGE = re.compile(rb"\*/\*|application/(\*|octet-stream|x-ndjson)|.*json", re.DOTALL)
"""Matches the media types in which a page of records can be returned."""
_INT64_MAX = (1 << 63) - 1
_FIELD_MESSAGE = re.compile(r"Object (missing required|contains unknown) field `([^`]*)`")
_PATH_SUFFIX = re.compile(r" - at `(?:key in )?\$\.?([^`]*)`$")
_FIELD_NAME = re.compile(r"(?:^|\.)([^.\[]+)")
"""Finds the names in a path such as ``operations[0].produce``."""
_CACHE_ENTRIES = 1024
_CACHED_BYTES = 256
_cached_queries: BoundedCache[bytes, dict[bytes, bytes]] = BoundedCache(_CACHE_ENTRIES)

decoder_for: Callable[[type], Any] = cache(msgspec.json.Decoder)
_S = TypeVar("_S", bound=msgspec.Struct)


def invalid(parameter: str, message: str) -> AyderError:
    return AyderError(ErrorCode.INVALID_REQUEST, f"{parameter}: {message}", parameter=parameter)


def parse_query(raw: bytes) -> Mapping[bytes, bytes]:
    """Parse a raw query string. Short ones are cached: a client tends to send the same one again."""
    cached = _cached_queries.get(raw)
    if cached is not None:
        return cached
    parameters: dict[bytes, bytes] = {}
    for part in raw.split(b"&"):
        if part:
            name, _, value = part.partition(b"=")
            if _PERCENT in name or _PLUS in name:
                name = decode_value(name, name)
            parameters.setdefault(name, decode_value(value, name))
    # Do not cache a query with a record key or an idempotency key. It rarely repeats, and an erased key must not stay in memory.
    if len(raw) <= _CACHED_BYTES and b"key" not in raw:
        _cached_queries.add(raw, parameters)
    return parameters


def decode_value(value: bytes, name: bytes) -> bytes:
    """Percent-decode the value of a query parameter. Raises ``AyderError`` (invalid_request) for a malformed escape."""
    if _PERCENT not in value:
        return value.replace(b"+", b" ")
    if _BROKEN_ESCAPE.search(value):
        raise invalid(name[:64].decode("utf-8", "replace"), "a % must be followed by two hexadecimal digits")
    # Quoted-printable has the same escapes with = instead of %, and its decoder is written in C.
    return a2b_qp(value.replace(b"=", b"%3D").translate(_TO_QUOTED_PRINTABLE))


def decode_segment(segment: bytes) -> bytes:
    """Percent-decode a path segment, once. Raises ``AyderError`` (invalid_request) for a malformed escape."""
    if b"%" not in segment:
        return segment
    if _BROKEN_ESCAPE.search(segment):
        raise invalid("path", "a % must be followed by two hexadecimal digits")
    return unquote_to_bytes(segment)


def parse_timestamp(parameter: str, text: str, prefix: str = "") -> int:
    """Convert an RFC 3339 timestamp to Unix milliseconds. ``prefix`` begins the message if it is invalid."""
    try:
        return parse_time(text)
    except ValueError:
        plus = "; in a URL, write + as %2B" if " " in text else ""
        message = f"{prefix}{text!r} is not an RFC 3339 timestamp with a time zone, such as 2026-01-31T12:00:00Z{plus}"
        raise invalid(parameter, message) from None


class Query:
    """Typed access to one request's parameters. Every method raises ``AyderError`` (invalid_request) naming the parameter."""

    __slots__ = ("_values",)

    def __init__(self, raw: bytes) -> None:
        self._values = parse_query(raw) if raw else {}

    def integer(self, name: str, default: int | None = None, *, least: int = 0, most: int = _INT64_MAX) -> int | None:
        """Return a decimal integer from ``least`` to ``most`` inclusive, or ``default`` if the parameter is absent or empty."""
        raw = self._values.get(name.encode(), b"")
        if not raw:
            return default
        if not _INTEGER.fullmatch(raw) or not least <= (value := int(raw)) <= most:
            raise invalid(name, f"must be an integer from {least} to {most}")
        return value

    def limit(self, default: int, most: int) -> int:
        """Return ``limit``, clamped to ``1..most``. A page may always be shorter than requested, so this is not an error."""
        raw = self._values.get(b"limit", b"")
        if not raw:
            return default
        if not _NUMBER.fullmatch(raw):
            raise invalid("limit", f"must be an integer from 1 to {most}")
        return min(max(int(raw), 1), most)

    def flag(self, name: str) -> bool:
        """Return ``True`` for ``1`` or ``true``, and ``False`` for ``0``, ``false`` or an absent or empty parameter."""
        raw = self._values.get(name.encode(), b"").lower()
        if raw in (b"", b"0", b"false"):
            return False
        if raw in (b"1", b"true"):
            return True
        raise invalid(name, "must be 1 or 0")

    def wants_base64(self) -> bool:
        """Return whether ``encoding`` asks for base64. ``middleware/unrecognised.py`` rejects unknown values."""
        return self.text("encoding").lower() in ("b64", "base64")

    def raw(self, name: str, *, max_bytes: int) -> bytes:
        """Return the percent-decoded value, or ``b""`` if the parameter is absent."""
        value = self._values.get(name.encode(), b"")
        if len(value) > max_bytes:
            raise invalid(name, f"must be at most {max_bytes} bytes, got {len(value)}")
        return value

    def text(self, name: str, default: str = "") -> str:
        """Return the value as UTF-8 text."""
        raw = self._values.get(name.encode(), b"")
        if not raw:
            return default
        try:
            return raw.decode()
        except UnicodeDecodeError:
            raise invalid(name, "must be UTF-8") from None


def accepted(accept: bytes) -> list[bytes]:
    """Return the media types in an ``Accept`` header, lower-cased, by descending weight, omitting those of weight 0."""
    weights = _weights(accept)
    return sorted((kind for kind, weight in weights.items() if weight), key=lambda kind: -weights[kind])


def wants_stream(accept: bytes) -> bool:
    """Return whether an ``Accept`` header prefers server-sent events to a page, by weight and then by order."""
    if EVENT_STREAM not in accept.lower():
        return False
    for kind in accepted(accept):
        if kind == EVENT_STREAM or _PAGE.fullmatch(kind):
            return kind == EVENT_STREAM
    return False


def entity_tags(listed: bytes) -> list[bytes]:
    """Return the ETags in an ``If-None-Match`` header, for weak comparison (RFC 9110 section 13.1.2)."""
    return [tag.strip().removeprefix(b"W/") for tag in listed.split(b",")]


def _weights(accept: bytes) -> dict[bytes, float]:
    """Return the weight of each media type (RFC 9110 section 12.4.2). A malformed weight counts as 1."""
    weights: dict[bytes, float] = {}
    for part in accept.split(b","):
        kind, *parameters = part.split(b";")
        weight = next(filter(None, map(_WEIGHT.fullmatch, parameters)), None)
        weights[kind.strip().lower()] = 1.0 if weight is None else float(weight[1])
    return weights


def decode_struct(kind: type[_S], body: bytes) -> _S:
    """Decode a JSON body as a struct of this type. Raises ``AyderError`` as ``decode_json`` does."""
    struct: _S = decode_json(decoder_for(kind).decode, body)
    return struct


def decode_json(decode: Callable[[bytes], Any], body: bytes, in_steps: Callable[[bytes], Any] | None = None) -> Any:
    """Decode a JSON body with a msgspec decoder, or with ``in_steps``, a replacement for it that suits large bodies.

    Raises ``AyderError``: invalid_json for malformed JSON (also bad UTF-8, NaN, too deep, an integer field above 64 bits),
    missing_fields for a missing field, invalid_request for one that is unknown, out of range or of the wrong type.
    """
    if not body:
        raise AyderError(ErrorCode.INVALID_JSON, "the request body is empty; send a JSON document")
    try:
        check_depth(body)
        return (in_steps or decode)(body)
    except msgspec.ValidationError as error:
        raise refused_field(str(error), getattr(getattr(decode, "__self__", None), "type", None)) from None
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        try:
            text = as_utf8(body)  # editors and PowerShell save files with a byte-order mark, or in UTF-16
        except ValueError as fault:
            raise AyderError(ErrorCode.INVALID_JSON, f"the body is not valid JSON: {fault}") from None
        if text is not body:
            return decode_json(decode, text, in_steps)
        raise AyderError(
            ErrorCode.INVALID_JSON, f"the body is not valid JSON: {with_line(describe_json_error(body, error), body)}"
        ) from None


def refused_field(message: str, kind: Any = None) -> AyderError:
    """Convert a msgspec validation message to an ``AyderError`` that names the field. ``kind`` is the decoded type."""
    message = abbreviated(message)  # it may quote a field name of several megabytes
    location = _PATH_SUFFIX.search(message)
    path = ""
    if location:
        path = location[1]
        message = message[: location.start()]
    field_error = _FIELD_MESSAGE.fullmatch(message)
    if field_error is None:
        return invalid(path or "body", describe_field_error(message, kind, path))
    problem, field = field_error.groups()
    field_path = f"{path}.{field}" if path else field
    if problem == "missing required":
        return AyderError(ErrorCode.MISSING_FIELDS, f"{field_path}: is required", parameter=field_path)
    meant = nearest_name(field, field_names(kind, _FIELD_NAME.findall(path)))
    return invalid(field_path, f"unknown field; did you mean {meant}?" if meant else "unknown field")


def check_depth(body: bytes) -> None:
    """Raise ``AyderError`` (invalid_json) when arrays and objects nest deeper than ``MAX_JSON_DEPTH``."""
    if nests_too_deeply(body):
        raise AyderError(ErrorCode.INVALID_JSON, f"the request body was rejected: {TOO_DEEP}")
