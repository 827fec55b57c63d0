"""Reads files of records as editors, shells and databases save them: in UTF-16, with CR line ends, or as multi-line JSON.

The HTTP API and the command line both use this module, so that a file gives the same records either way. Any byte sequence
without LF is a valid record, so a file is reinterpreted or rejected only when its format is unambiguous.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from ayder.formats.json_documents import InvalidJson, array_elements, joined_objects
from ayder.formats.lenient_json import as_utf8, is_unmarked_utf16
from ayder.formats.text_encoding import UNMARKED_UTF16, line_and_byte
from ayder.model.work_meter import UNMETERED, WorkMeter

COMPRESSED_MAGIC: Final = (b"\x1f\x8b\x08", b"\x28\xb5\x2f\xfd")
"""Magic numbers of gzip and zstd files, which must not be split at every byte that happens to be LF."""
_BLANK: Final = b" \t\r\n"
_JSON_START: Final = re.compile(rb'\s*+(?:\[\s*+)?\{\s*+"')
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode
_decode_string = msgspec.json.Decoder(str).decode


class InvalidFile(ValueError):
    """A file cannot be read as records. ``line`` counts from 1, and ``is_truncated`` says that more input could fix it."""

    def __init__(self, message: str, line: int | None = None, *, is_truncated: bool = False) -> None:
        super().__init__(message)
        self.line = line
        self.is_truncated = is_truncated


def normalised(data: bytes, meter: WorkMeter = UNMETERED) -> bytes:
    """Convert text with a byte-order mark to UTF-8 without one. May raise ``InvalidFile``.

    In JSON without any LF, each CR becomes LF. Other text keeps its CRs, which formats such as HL7 use within a record.
    """
    if is_unmarked_utf16(data):
        raise InvalidFile(f"the input is a text file, but {UNMARKED_UTF16}")
    try:
        text = as_utf8(data)
    except ValueError as error:
        raise InvalidFile(f"the input is a text file, but {error}") from None
    if b"\n" not in text and b"\r" in text and _JSON_START.match(text, 0, 4096):
        text = text.replace(b"\r", b"\n")
    if text is not data:
        meter.allocate(len(text))
    return text


def lines_start_with_objects(text: bytes, line_feeds: int) -> bool:
    """Return whether every line starts a new object. ``line_feeds`` is the number of line feeds in ``text``.

    A line counts only if it starts with ``{`` and the previous line ends with ``}``. Otherwise it may be part of a larger value.
    """
    return text[:1] == b"{" and line_feeds == text.count(b"}\r\n{" if b"\r" in text else b"}\n{")


def json_values(
    text: bytes, max_records: int, meter: WorkMeter = UNMETERED, *, are_objects: bool = False, splits_lines: bool = True
) -> list[bytes] | None:
    """Split a JSON array, or a series of pretty-printed or concatenated objects, into records.

    Return ``None`` if the text should be split into lines instead, and raise ``InvalidFile`` for invalid JSON.

    Args:
        text: The result of ``normalised``.
        max_records: The caller's limit. One more record is returned to show that it was exceeded.
        meter: Receives reports of the work done.
        are_objects: The result of ``lines_start_with_objects``, if known. It saves parsing ordinary NDJSON.
        splits_lines: Whether one line may hold several records, as an array of objects or as concatenated objects.
    """
    begin = text.lstrip(_BLANK)[:1]
    try:
        if begin == b"[":
            return _elements(text, max_records, meter, splits_lines=splits_lines)
        # A line may hold two objects if the text contains ``}{``, or ``}\r{`` and no line feed. It must then be parsed.
        is_ndjson = are_objects and b"}{" not in text and (b"\n" in text or b"}\r{" not in text)
        if begin != b"{" or is_ndjson:
            return None
        records = joined_objects(text, max_records, meter)
    except InvalidJson as error:
        line, byte = line_and_byte(text, error.at)
        raise InvalidFile(f"invalid JSON in line {line}, byte {byte}: {error}", line, is_truncated=error.is_truncated) from None
    if records is not None and not splits_lines and not any(b"\n" in value for value in records):
        return None
    return records


def _elements(text: bytes, max_records: int, meter: WorkMeter, *, splits_lines: bool) -> list[bytes] | None:
    """Split a JSON array. An array on a single line is a valid record itself, and is split only if all items are objects."""
    if b"\n" in text.strip(_BLANK):
        return array_elements(text, max_records, meter)
    values = array_elements(text, max_records, meter) if splits_lines else None
    return values if values is not None and all(value.startswith(b"{") for value in values) else None


def unquoted(value: bytes) -> bytes:
    """Return the content of a value that is a single JSON string, and any other value unchanged."""
    stripped = value.strip(b" \t")
    if not (stripped.startswith(b'"') and stripped.endswith(b'"')):
        return value
    try:
        return _decode_string(stripped).encode()
    except (msgspec.MsgspecError, UnicodeError):
        return value


def check_utf8(text: bytes, *, is_json: bool, first_line: int = 1) -> None:
    """Raise ``InvalidFile`` for JSON that is not valid UTF-8, because no query could read it.

    ``is_json`` says that the whole text is JSON. Otherwise the text is rejected only if the offending line is a JSON object.
    """
    if text.isascii() or text.lstrip(_BLANK)[:1] not in (b"{", b"["):
        return
    try:
        text.decode()
    except UnicodeDecodeError as error:
        at = error.start
    else:
        return
    line, byte = line_and_byte(text, at)
    if is_json or _is_object(text[at - byte + 1 :].partition(b"\n")[0]):
        line += first_line - 1
        what = f"line {line}, byte {byte} (0x{text[at]:02x}) is not UTF-8"
        raise InvalidFile(f"{what}: save the file as UTF-8, or convert it, for example with iconv", line)


def _is_object(line: bytes) -> bool:
    """Return whether a line is a JSON object in any ASCII-compatible encoding."""
    try:
        return line.lstrip(_BLANK).startswith(b"{") and bool(_skip_value(line))
    except (msgspec.MsgspecError, RecursionError):
        return False
