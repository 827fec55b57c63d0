r"""Takes a record's key from a field of its JSON value. This also works for CSV columns, once rows are converted to JSON.

A path such as ``a.b.c`` is read as in a query (``streams/fields/expressions.py``). Each segment is a name or an array index, and
``\.`` is a dot within a name. If there is no such field, each level takes the longest name that it has.

Unlike a query, this module decodes only the objects and arrays on the path, so a number keeps its spelling, and
invalid text in another field does no harm.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from typing import Any, Final

import msgspec

from ayder.formats.lenient_json import readable
from ayder.model.work_meter import UNMETERED, WorkMeter

_SHOWN_FIELDS: Final = 8
_MAX_ARRAY_BYTES: Final = 1 << 20
"""No query decodes a larger value, and listing its items could block the event loop."""
_MAX_SEGMENTS_IN_NAME: Final = 16
_ARRAY_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")
_UNESCAPED_DOT: Final = re.compile(r"(?<!\\)\.")
_SIMPLE_PATH: Final = re.compile(r"[\w@$ -]{1,100}(?:\.[\w@$ -]{1,100}){0,7}")
_NOT_JSON: Final = (msgspec.MsgspecError, UnicodeError, RecursionError)
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_string = msgspec.json.Decoder(str).decode


def key_from_field(value: bytes, field: str, meter: WorkMeter = UNMETERED) -> bytes:
    """Return the field ``field`` of the JSON object ``value`` as a record key. The work done is reported to ``meter``.

    A string gives its text, and a number or boolean its JSON form. Anything else, or an empty string, raises ``ValueError``.
    """
    try:
        return _key(value, field, meter)
    except ValueError:
        meter.spend(10 + len(value) // 4)
        if (repaired := _repaired(value)) is not value:
            return key_from_field(repaired, field, meter)
        raise


def key_reader(field: str) -> Callable[[bytes], bytes]:
    """Return a function like ``key_from_field`` for one field. It is slow to build, but much faster for each value."""
    if not _SIMPLE_PATH.fullmatch(field):
        return lambda value: key_from_field(value, field)
    names = field.split(".")
    nested: Any = msgspec.Raw
    for name in reversed(names):
        nested = msgspec.defstruct("Level", [("inner", nested)], rename={"inner": name}, gc=False)
    decode = msgspec.json.Decoder(nested).decode
    innermost = attrgetter(".".join(["inner"] * len(names)))

    def read(value: bytes) -> bytes:
        try:
            return _as_key(bytes(innermost(decode(value))), field)
        except (ValueError, *_NOT_JSON):  # the path may lead through an array, or the value may need repairs
            return key_from_field(value, field)

    return read


def _repaired(value: bytes) -> bytes:
    """Return the JSON object as a query reads it, without ``NaN`` or lone surrogates, or else ``value`` itself."""
    with suppress(ValueError, *_NOT_JSON):
        if (text := readable(value)) is not value and _decode_object(text):
            return text
    return value


def _key(record: bytes, field: str, meter: WorkMeter) -> bytes:
    try:
        return _as_key(_find(record, field, meter), field)
    except _NOT_JSON:
        raise ValueError(f"it is not a JSON object with the field {field!r}") from None


def _as_key(value: bytes, field: str) -> bytes:
    """Convert the JSON text of a field to a key."""
    key = _decode_string(value).encode() if value.startswith(b'"') else value
    if value.startswith((b"{", b"[")):
        raise ValueError(f"its field {field!r} is an object or array")
    if not key or value == b"null":
        raise ValueError(f"its field {field!r} is empty")
    return key


def _find(value: bytes, field: str, meter: WorkMeter) -> bytes:
    if "." in field:
        with suppress(ValueError, msgspec.ValidationError):  # the latter if the path leads through a scalar
            return _follow(value, field, meter, max_segments=1)
    return _follow(value, field, meter, max_segments=_MAX_SEGMENTS_IN_NAME)


def _follow(value: bytes, field: str, meter: WorkMeter, *, max_segments: int) -> bytes:
    """Follow a path, taking at each level the longest name of up to ``max_segments``. Raises ``ValueError`` if there is none."""
    segments = [segment.replace("\\.", ".") for segment in _UNESCAPED_DOT.split(field)] if "." in field else [field]
    record = value
    while segments:
        meter.spend(2 + len(segments) + len(value) // 20)  # estimated microseconds of parsing
        if value is not record and value.startswith(b"["):
            value = _array_item(value, segments.pop(0), field)
            continue
        fields = _decode_object(value)
        for count in range(min(max_segments, len(segments)), 0, -1):
            if (name := ".".join(segments[:count])) in fields:
                break
        else:
            known = ", ".join(known_name[:40] for known_name in islice(fields, _SHOWN_FIELDS))
            raise ValueError(f"it has no field {field!r} (found: {known or 'none'})")
        value = bytes(fields[name])
        del segments[:count]
    return value


def _array_item(array: bytes, segment: str, field: str) -> bytes:
    if _ARRAY_INDEX.fullmatch(segment) and len(array) <= _MAX_ARRAY_BYTES:
        with suppress(IndexError):
            return bytes(_decode_array(array)[int(segment)])
    raise ValueError(f"it has no field {field!r}")
