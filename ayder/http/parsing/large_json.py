"""Decodes large JSON bodies in steps.

msgspec holds the GIL for a whole call, and checks length limits only after it has built a list. Decoding 8 MiB of ``{},`` or
``"",`` in one call would block the event loop for hundreds of milliseconds and take 200 MB. A document with that many values is
therefore split into its fields and elements, which are counted before they are decoded.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, Final, get_args, get_origin

import attrs
import msgspec

from ayder.formats.json_documents import array_elements
from ayder.formats.struct_types import alternatives, fields_of, is_struct
from ayder.http.parsing.params import decoder_for
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.work_meter import WorkMeter

_MAX_VALUES_PER_CALL: Final = 50_000
"""Maximum number of values decoded in one call (about 10 ms). Valid receipt lists and header objects are far smaller."""
_AT: Final = " - at `$"
"""The text with which msgspec introduces the location of an error."""


def decode_in_steps(decode: Callable[[bytes], Any], text: bytes, meter: WorkMeter, max_operations: int = 0) -> Any:
    """Return ``decode(text)``, computed in short steps. ``decode`` must decode structs that forbid unknown fields.

    Progress is reported to ``meter``. Raises the same errors as ``decode``.

    ``max_operations`` limits the length of an array of objects, such as a transaction's operations. A longer one
    raises ``AyderError`` (payload_too_large). The limit is enforced only for large documents, so the caller must check it too.
    """
    if _has_few_values(text):
        return decode(text)
    if not text.lstrip().startswith(b"{"):  # an object's syntax is checked as it is split into fields
        text = bytes(msgspec.json.decode(text, type=msgspec.Raw))
    return _Steps(meter, max_operations).decode(decode.__self__.type, text.lstrip(), "")  # type: ignore[attr-defined]


def too_many_operations(limit: int, note: str = "") -> AyderError:
    message = f"a request can contain at most {limit} operations; split this one into smaller ones{note}"
    return AyderError(ErrorCode.PAYLOAD_TOO_LARGE, message, max_operations=limit)


def _has_few_values(text: bytes) -> bool:
    return len(text) <= _MAX_VALUES_PER_CALL or text.count(b",") <= _MAX_VALUES_PER_CALL


@attrs.define(eq=False)
class _Steps:
    """Decodes one JSON document field by field and element by element, reporting its progress to a meter."""

    _meter: WorkMeter
    _max_operations: int

    def decode(self, kind: Any, text: bytes, path: str) -> Any:
        self._meter.spend(5 + len(text) // 64)
        if _has_few_values(text):
            return _decode(kind, text, path)
        for option in alternatives(kind):
            origin = get_origin(option)
            if is_struct(option) and text.startswith(b"{"):
                return self._struct(option, text, path)
            if origin is list and is_struct(element := get_args(option)[0]) and text.startswith(b"["):
                return self._structs(element, text, path)
            if origin in (list, dict) and _quotes(text) > 2 * _MAX_VALUES_PER_CALL:  # two quotes per string
                raise msgspec.ValidationError(f"Has too many entries{_AT}{path}`")
        return _decode(kind, text, path)

    def _struct(self, kind: Any, text: bytes, path: str) -> Any:
        given = _decode(_with_raw_fields(kind), text, path)
        values = {}
        for field in fields_of(kind):
            raw = getattr(given, field.name)
            if raw is not msgspec.UNSET:
                values[field.name] = self.decode(field.type, bytes(raw), f"{path}.{field.name}")
            elif field.required:
                location = f"{_AT}{path}`" if path else ""
                raise msgspec.ValidationError(f"Object missing required field `{field.name}`{location}")
        return kind(**values)

    def _structs(self, kind: Any, text: bytes, path: str) -> list[Any]:
        elements = array_elements(text, self._max_operations, self._meter)
        assert elements is not None, "the whole document was valid JSON"
        if len(elements) > self._max_operations:
            raise too_many_operations(self._max_operations)
        return [self.decode(kind, element, f"{path}[{number}]") for number, element in enumerate(elements)]


def _quotes(text: bytes) -> int:
    """Count the quotes in JSON ``text`` that do not follow a backslash, as an estimate of twice the number of strings.

    Every opening quote is counted. A closing quote is missed only if its string ends in an escaped backslash.
    """
    return text.count(b'"') - text.count(b'\\"')


def _decode(kind: Any, text: bytes, path: str) -> Any:
    """Decode ``text`` as the type ``kind`` in one call. ``path``, its location in the whole document, is added to errors."""
    try:
        return decoder_for(kind).decode(text)
    except msgspec.ValidationError as error:
        if not path:
            raise
        message, has_location, rest = str(error).rpartition(_AT)
        raise msgspec.ValidationError(f"{message}{_AT}{path}{rest}" if has_location else f"{error}{_AT}{path}`") from None


@cache
def _with_raw_fields(kind: Any) -> Any:
    """Return a struct type with the same field names as ``kind``, whose values are all optional and left undecoded."""
    fields = [(field.name, msgspec.Raw, msgspec.UNSET) for field in fields_of(kind)]
    return msgspec.defstruct(kind.__name__, fields, forbid_unknown_fields=True)
