r"""Normalises schema text from editors, shells and scripts: strips byte-order marks and undoes extra JSON encoding.

A schema is usually sent as a string within a JSON request, and it is easy to encode it once too often. All of these therefore
mean the same::

    {"type": "int"}
    "{\"type\": \"int\"}"
    {\"type\": \"int\"}
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from ayder.formats.json_depth import TOO_DEEP, nests_too_deeply
from ayder.formats.text_encoding import decode_text
from ayder.schemas.errors import SchemaRefused

_MARK_AS_LATIN_1: Final = "\u00ef\u00bb\u00bf"
"""The byte-order mark of a UTF-8 file that was read as Latin-1."""
_REPLACEMENT: Final = "\ufffd"
"""The character that programs substitute for bytes that are not valid UTF-8."""
_MAX_ENCODINGS: Final = 3
"""Maximum number of levels of JSON encoding to undo."""
_SPACE: Final = r"(?:\\[nrt]|\s)*"  # white space, which may be escaped
_AVRO_START: Final = r"[{\[]" + _SPACE
_PROTOBUF_START: Final = r"syntax\s*=\s*"
_ESCAPED_QUOTE: Final = r'\\"'
_ESCAPED: Final = re.compile(rf"{_SPACE}(?:{_AVRO_START}|{_PROTOBUF_START}){_ESCAPED_QUOTE}")
"""Matches the start of an Avro or Protobuf schema that was escaped as a JSON string and then lost its quotes."""
_decode_string: Final = msgspec.json.Decoder(str).decode


def plain_schema_text(text: str, kind: str) -> str:
    """Return the normalised text of an ``avro`` or ``proto`` schema, or raise ``SchemaRefused`` with the cause and position."""
    if not text.isascii() or "\0" in text:  # zero bytes are a sign of UTF-16
        text = _without_byte_order_mark(text)
    for _ in range(_MAX_ENCODINGS):
        inner = _decoded_once(text, kind)
        if inner is None:
            break
        text = inner
    if kind == "avro" and nests_too_deeply(text.encode("utf-8", "surrogatepass")):
        raise SchemaRefused(TOO_DEEP)
    return text


def _without_byte_order_mark(text: str) -> str:
    """Remove a byte-order mark. Raises ``SchemaRefused`` if the text was damaged by being read in the wrong encoding."""
    if text.startswith(_MARK_AS_LATIN_1):
        raise SchemaRefused("the schema starts with a byte-order mark that was read as Latin-1; read the file as UTF-8")
    try:
        text = decode_text(text.encode("utf-8", "surrogatepass"))
    except ValueError as error:
        raise SchemaRefused(str(error)) from None
    before, replacement, _ = text.partition(_REPLACEMENT)
    if replacement:
        line = before.count("\n") + 1
        column = len(before) - before.rfind("\n")
        raise SchemaRefused(f"line {line}, character {column} was lost because the file is not UTF-8; save it as UTF-8")
    return text


def _decoded_once(text: str, kind: str) -> str | None:
    """Undo one level of JSON string encoding. Return ``None`` if there is none, or for an Avro schema such as ``"int"``."""
    if _ESCAPED.match(text):
        text = f'"{text}"'
    elif not text.lstrip().startswith('"'):
        return None
    try:
        inner = _decode_string(text)
    except (msgspec.MsgspecError, UnicodeError):
        return None
    if kind == "proto":
        return inner
    is_still_json = inner.lstrip().startswith(("{", "[", '"'))
    return inner if is_still_json else None
