"""Decides whether a value that is valid in Avro's JSON encoding was meant to be in that encoding.

Avro JSON writes a decimal as a string of its bytes, so 12.50 is ``"\\u0004\\u00e2"``. Almost any string is therefore valid: the
price ``"12.50"`` would be 2112952865.76. The string itself is the only evidence of what its writer meant:

============================================  =========================  =========================
String in a decimal field                     If Avro JSON is expected   Otherwise
============================================  =========================  =========================
``"12.50"``, ``"$1,200"``, ``"1250"``         text                       text
``"12"`` (a number of one or two characters)  bytes, with a warning      text, with a warning
``"n/a"`` (three or more printable), ``""``   bytes, with a warning      text
any other printable ASCII, such as ``"09"``   bytes, with a warning      bytes, with a warning
anything else                                 bytes                      bytes
============================================  =========================  =========================

*Bytes* means that the string is kept as Avro JSON. *Text* means that the caller parses it as a number, and rejects it if it is
none. The caller also says whether it expects Avro JSON. That encoding is always expected inside a union value that names its
branch, such as ``{"bytes": "12"}``, and bytes in such a value cause no warning.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ayder.schemas.avro.from_json import BranchName, JsonReader, Path, path_text
from ayder.schemas.avro.logical_types import converter_for, is_decimal
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.errors import json_of

_CERTAINLY_TEXT: Final = re.compile(r"[0-9][.,][0-9]|\A[-+]?[0-9]{3,}\Z|\A-[0-9]{2}\Z")
"""The table's first row: digits around a point or comma, an integer of three or more digits, or a negative one of two."""
_MAY_HAVE_TEXT: Final = re.compile(rb'[0-9][.,][0-9]|"[-+]?[0-9]{2,}"')
"""A quick search of a whole payload for such strings. It misses escaped digits, but those were probably meant as bytes."""
_SHORT_NUMBER: Final = re.compile(r"[-1-9]?[0-9]")
"""The table's second row: an integer from -9 to 99."""
_SPELLS_NUMBER: Final = re.compile(r"[-+.,]?[0-9]+[.,]?")
"""For short defaults: anything that resembles a number, including ``09``, ``.5`` and ``1.``."""
_PRINTABLE: Final = re.compile(r"[ -~]*")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/]+={0,2}")
_ESCAPED_BYTE: Final = re.compile(r"\\x[0-9A-F]{2}")
"""How DuckDB writes a ``BLOB`` in JSON."""
_MAX_SHOWN_CHARACTERS: Final = 40
_MAX_WARNINGS: Final = 100
_TAKEN_AS_BYTES: Final = "Avro JSON reads a string as the bytes of a decimal; write a number without quotes, or null for no value"
_TAKEN_AS_NUMBER: Final = (
    "a short string was stored as the number that it spells, although in Avro JSON it would be bytes. To read it as bytes, "
    "give the source topic its Avro schema, name that schema in a query's decode, or use /encode"
)
_TAKEN_AS_LATIN_1: Final = "a string was stored with one byte for each character, as in Avro JSON, although it looks encoded"


class _String(NamedTuple):
    """The JSON string of a ``bytes`` or ``fixed`` value."""

    text: str
    path: Path
    is_decimal: bool
    schema: Any


class Doubt(NamedTuple):
    """Something that may have been stored differently from how it was meant."""

    path: str
    reason: str
    example: str = ""
    """A description of the stored value, or empty if ``reason`` is enough."""


class Reading(NamedTuple):
    """How the strings of one value are to be read."""

    has_decimal_text: bool
    """Whether a decimal is written as text, in which case the value is not Avro JSON after all."""
    has_decimal_bytes: bool
    """Whether the value has decimals, and all of them are written as bytes."""
    doubts: list[Doubt]


class AmbiguousText:
    """Inspects the ``bytes`` and ``fixed`` strings in JSON values of one schema."""

    def __init__(self, schema_text: str, *, expects_avro_json: bool) -> None:
        self._expects_avro_json = expects_avro_json
        # The reader returns each of those strings as a ``_String``, which ``_strings_in`` can then find in the result.
        self._reader = JsonReader(checked_schema(schema_text), tag=_no_tag, apply_defaults=True, wrap_bytes=_wrapped)

    def read(self, payload: bytes) -> Reading:
        """Apply the module's table to a payload. Raises ``Undecodable`` unless it is valid Avro JSON."""
        strings = list(self._strings(payload))
        decimals = [string for string in strings if string.is_decimal]

        texts = [string for string in decimals if self._is_text(string)]
        if texts:
            doubts = []
            if all(_SHORT_NUMBER.fullmatch(string.text) for string in texts):  # one longer text would remove the doubt
                doubts.append(Doubt(path_text(texts[0].path), _TAKEN_AS_NUMBER))
            return Reading(has_decimal_text=True, has_decimal_bytes=False, doubts=doubts)

        doubts = []
        for string in strings:
            if doubt := self._doubt_about_bytes(string):
                doubts.append(doubt)
                break
        return Reading(has_decimal_text=False, has_decimal_bytes=bool(decimals), doubts=doubts)

    def path_of_text(self, payload: bytes) -> str | None:
        """Return the path of the first decimal that is written as text, if a payload of valid Avro JSON has one."""
        if not _MAY_HAVE_TEXT.search(payload):
            return None
        texts = (string for string in self._strings(payload) if string.is_decimal and self._is_text(string))
        return next((path_text(string.path) for string in texts), None)

    def _strings(self, payload: bytes) -> Iterator[_String]:
        return _strings_in(self._reader.read(json_of(payload), len(payload)))

    def _is_text(self, string: _String) -> bool:
        if _CERTAINLY_TEXT.search(string.text):
            return True
        if self._expects_avro_json or _names_its_branch(string):
            return False
        if len(string.text) in (1, 2):  # of these, only the table's second row is text
            return bool(_SHORT_NUMBER.fullmatch(string.text))
        return bool(_PRINTABLE.fullmatch(string.text))  # the third row

    def _doubt_about_bytes(self, string: _String) -> Doubt | None:
        """Return the warning for a string that is kept as bytes, if it looks like something else."""
        if _names_its_branch(string):
            return None
        if string.is_decimal:
            if _PRINTABLE.fullmatch(string.text):
                return Doubt(path_text(string.path), _TAKEN_AS_BYTES, example=_stored_as(string))
            return None

        # Ordinary bytes have a similar problem: Base64 is valid Avro JSON too, and would be stored without being decoded.
        may_be_base64 = len(string.text) % 4 == 0 and _BASE64.fullmatch(string.text)
        looks_encoded = may_be_base64 or _ESCAPED_BYTE.search(string.text)
        if looks_encoded and not self._expects_avro_json:
            return Doubt(path_text(string.path), _TAKEN_AS_LATIN_1)
        return None


def text_default_warnings(schema_text: str) -> list[str]:
    """Return a warning for each decimal in a valid schema's defaults that looks like text. Defaults are always Avro JSON."""
    strings: list[_String] = []

    def collect(schema: Any, text: str, path: Path) -> None:
        strings.append(_wrapped(schema, text, path))

    # Building a reader validates every default, which passes their strings to ``collect``.
    JsonReader(checked_schema(schema_text), tag=_no_tag, apply_defaults=True, wrap_bytes=collect)
    texts = [string for string in strings if string.is_decimal and _is_suspicious_default(string.text)]
    return [
        f"{path_text(string.path)}: the default {_meaning_of(string)}, because Avro reads a string as the bytes of a decimal. "
        'Write one character for each byte of the unscaled number, such as "\\u0000" for zero'
        for string in texts[:_MAX_WARNINGS]
    ]


def _is_suspicious_default(text: str) -> bool:
    """Return whether a decimal's default deserves a warning. The module's table does not apply: a default is always bytes."""
    if len(text) <= 2:  # one or two bytes are often printable by chance
        return bool(_SPELLS_NUMBER.fullmatch(text))
    return bool(_PRINTABLE.fullmatch(text))


def _meaning_of(string: _String) -> str:
    if len(string.text) > _MAX_SHOWN_CHARACTERS:
        return "is not the number that it spells"
    return f"{json.dumps(string.text)} means {_number_in_avro_json(string)}"


def _number_in_avro_json(string: _String) -> object:
    """Return the number that a decimal's string stands for in Avro JSON."""
    to_decimal = converter_for(string.schema)
    assert to_decimal is not None
    return to_decimal(string.text.encode("latin-1"))


def _stored_as(string: _String) -> str:
    """Say which number a decimal's string stands for in Avro JSON."""
    if len(string.text) > _MAX_SHOWN_CHARACTERS:
        return f"a string of {len(string.text)} characters was stored as a number"
    return f"{json.dumps(string.text)} was stored as {_number_in_avro_json(string)}"


def _no_tag(_union: list[Any], _branch: int) -> None:
    """Tell a ``JsonReader`` not to mark union values with their branch."""


def _wrapped(schema: Any, text: str, path: Path) -> _String:
    return _String(text, path, is_decimal=is_decimal(schema), schema=schema)


def _names_its_branch(string: _String) -> bool:
    if isinstance(string.path, str):  # the string is the whole payload
        return False
    _parent, last_step = string.path
    return isinstance(last_step, BranchName)


def _strings_in(value: Any) -> Iterator[_String]:
    if isinstance(value, _String):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _strings_in(item)
    elif isinstance(value, list):
        for item in value:
            yield from _strings_in(item)
