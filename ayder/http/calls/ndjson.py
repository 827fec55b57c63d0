"""Parser of NDJSON batches: a body becomes the columns of a run, mostly without a copy for each record.

Owns: splitting into lines, the rule that a line which is one JSON string is stored as that string's characters, the typed record
lines. Must not know: topics, partitions, waiters; files that are saved otherwise (``saved_records.py``). Pure.


The usual body (LF between lines, no line a JSON string) is stored as it is: the values of its run still have the LF between them
(``gap`` 1). The lines are split only to find their ends.
"""

from __future__ import annotations

import io
import operator
from array import array
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator
from itertools import accumulate, islice
from typing import NamedTuple

import msgspec

from ayder.http.calls.large_json import decode_in_steps
from ayder.http.calls.saved_records import JSON, begins_objects, demand_utf8, in_utf8, json_records
from ayder.http.params import check_depth, refused_field
from ayder.model.csv_numbers import Decimals
from ayder.model.csv_text import csv_objects
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import NO_PARTITION, Record
from ayder.model.runs import encode_headers
from ayder.model.saved_json import describe_json_error
from ayder.model.work_meter import UNMETERED, WorkMeter

__all__ = ["GivenRecord", "GivenValue", "Lines", "TypedRecord", "csv_lines", "parse_records", "split_lines", "typed_record"]

_SPLIT_UNCOUNTED_BYTES = 256 << 10
"""Up to here a body is split before its lines are counted: counting takes longer, and millions of lines cannot be in it."""
_BLOCK_BYTES = 16 << 10
"""Lines that need more than a split are found one block at a time, so that no single call holds the GIL for long."""
_RECORD_OVERHEAD_BYTES = 256
"""Approximate size of the Python objects that make up a parsed record."""
_decode_string = msgspec.json.Decoder(str).decode


class Lines(NamedTuple):
    """The values of a run in columns, as ``runs.encode_run`` takes them."""

    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here
    ends: bytes
    values: bytes
    gap: int

    def each(self) -> list[bytes]:
        """The values as a list."""
        found, start = [], 0
        for end in array("I", self.ends):
            found.append(self.values[start:end])
            start = end + self.gap
        return found


def split_lines(body: bytes, max_records: int, content_type: bytes = b"", meter: WorkMeter = UNMETERED) -> Lines:
    """Lines of ``body``: LF or CRLF, empty lines skipped; or the records of a JSON body that has them otherwise.

    Raises ``AyderError``: payload_too_large beyond ``max_records`` (a batch is never cut), invalid_request for no line at all and
    for JSON that cannot be read.
    """
    body = in_utf8(body, meter)
    text = body[:-1] if body.endswith(b"\n") else body
    meter.allocate(len(text))  # the values of the run
    lines = text.split(b"\n") if len(text) <= _SPLIT_UNCOUNTED_BYTES else []
    breaks = len(lines) - 1 if lines else text.count(b"\n")
    are_objects = begins_objects(text, breaks)
    values = json_records(text, max_records, content_type, meter, are_objects=are_objects)
    demand_utf8(text, is_json=values is not None)
    if values is not None:
        _check_count(len(values), max_records)
        return _joined(map(_value, values))
    if b"\r" not in text and (are_objects or _is_plain(text)):
        _check_count(breaks + 1, max_records)
        lines = lines or text.split(b"\n")
        ends = array("I", map(operator.add, accumulate(map(len, lines)), range(len(lines))))
        return Lines(len(lines), ends.tobytes(), text, 1)
    stripped = (line.removesuffix(b"\r") for line in _non_empty_lines(text, meter))
    found = list(islice(filter(None, stripped), max_records + 1))  # no need to split the rest of a batch that is refused
    _check_count(len(found), max_records)
    meter.spend(len(found))
    return _joined(_value(line.removeprefix(BOM_UTF8)) for line in found)


def _non_empty_lines(text: bytes, meter: WorkMeter) -> Iterator[bytes]:
    start = 0
    while start < len(text):
        end = text.find(b"\n", start + _BLOCK_BYTES) + 1 or len(text)
        lines = text[start:end].split(b"\n")
        meter.spend(len(lines) // 4)
        yield from filter(None, lines)
        start = end


def csv_lines(
    body: bytes, max_records: int, max_bytes: int, decimals: Decimals | None = None, meter: WorkMeter = UNMETERED
) -> Lines:
    """The rows of a CSV file as JSON objects.

    Raises ``AyderError`` as ``split_lines`` does, and payload_too_large as soon as the objects exceed ``max_bytes``.
    """
    try:
        lines = _joined(_within(csv_objects(body, max_records + 1, decimals, meter), max_bytes, meter))
    except ValueError as error:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"the body is not a CSV file: {error}", parameter="body") from None
    if not lines.count:
        message = (
            "the body has no row behind the header of a CSV file; curl -d removes the line feeds, --data-binary @FILE keeps them"
        )
        raise AyderError(ErrorCode.INVALID_REQUEST, message, parameter="body")
    _check_count(lines.count, max_records)
    return lines


def _within(rows: Iterable[bytes], max_bytes: int, meter: WorkMeter) -> Iterator[bytes]:
    size = 0
    for count, row in enumerate(rows, 1):
        size += len(row) + 4  # and its end offset
        if size > max_bytes:
            raise AyderError(
                ErrorCode.PAYLOAD_TOO_LARGE,
                f"as JSON, where every row repeats the column names, this CSV file exceeds {max_bytes} bytes in row {count}. "
                "Send it in smaller parts, each with the header line, or use `ayder produce --csv`, which splits it",
                max_bytes=max_bytes,
            )
        meter.allocate(len(row))
        yield row


def _joined(values: Iterable[bytes]) -> Lines:
    joined = io.BytesIO()  # unlike ``bytes.join``, it does not need all values and their copy in memory at once
    ends = array("I", accumulate(joined.write(value) for value in values))
    return Lines(len(ends), ends.tobytes(), joined.getvalue(), 0)


def _is_plain(text: bytes) -> bool:
    """Whether every line of a text without CR is stored unchanged: none empty, none that could be a JSON string."""
    if text[:1] in (b"", b"\n", b'"', b" ", b"\t") or text.endswith(b"\n"):
        return False
    return not any(mark in text for mark in (b"\n\n", b'\n"', b"\n ", b"\n\t", b"\n" + BOM_UTF8))


def _value(line: bytes) -> bytes:
    stripped = line.strip(b" \t")
    if not (stripped.startswith(b'"') and stripped.endswith(b'"')):
        return line
    try:
        return _decode_string(stripped).encode()
    except (msgspec.MsgspecError, UnicodeError):
        return line


def _check_count(count: int, max_records: int) -> None:
    if count > max_records:
        raise AyderError(
            ErrorCode.PAYLOAD_TOO_LARGE,
            f"a batch holds at most {max_records} records, this one has more: send it in parts, as split -l makes them",
            max_records=max_records,
        )
    if count == 0:
        raise AyderError(ErrorCode.INVALID_REQUEST, "the body holds no record", parameter="body")


class GivenValue(msgspec.Struct, forbid_unknown_fields=True):
    """A value and a key as JSON has them: the value as exactly one of its three fields, the key as one of two or none."""

    value: str | None = None
    value_b64: bytes | None = None
    json: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    key: str | None = None
    key_b64: bytes | None = None

    def value_bytes(self) -> bytes:
        """The value. Raises ``AyderError`` unless exactly one is given, ``UnicodeError`` for JSON that is not UTF-8."""
        json = None if isinstance(self.json, msgspec.UnsetType) else bytes(self.json)
        if [self.value, self.value_b64, json].count(None) != 2:
            raise AyderError(ErrorCode.INVALID_REQUEST, "exactly one of value, value_b64 and json is needed")
        if json is not None:
            json.decode()  # msgspec does not check inside ``Raw``
            return json
        return self.value.encode() if self.value is not None else self.value_b64 or b""

    def key_bytes(self) -> bytes:
        """The key, empty if there is none. Raises ``AyderError`` if two are given."""
        if self.key is not None and self.key_b64 is not None:
            raise AyderError(ErrorCode.INVALID_REQUEST, "key and key_b64 cannot be given together")
        return self.key.encode() if self.key is not None else self.key_b64 or b""


class GivenRecord(GivenValue):
    """A record as JSON has it."""

    headers: dict[str, str] = {}
    partition: int | None = None
    timestamp_ms: int | None = None


_decode_line = msgspec.json.Decoder(GivenRecord).decode


class TypedRecord(NamedTuple):
    """One line of ``application/vnd.ayder.records+ndjson``."""

    record: Record
    partition: int | None


def parse_records(
    body: bytes, *, max_records: int, max_key_bytes: int, max_headers: int, meter: WorkMeter = UNMETERED
) -> list[TypedRecord]:
    """The records of a typed batch. Raises ``AyderError`` naming the line (from 1) of the first mistake."""
    body = in_utf8(body, meter)
    found = json_records(body, max_records, JSON, meter, are_objects=begins_objects(body, body.count(b"\n")))
    if found is None:
        meter.allocate(len(body))
        stripped = (line.lstrip(b" \t\r") for line in _non_empty_lines(body, meter))
        found = list(islice(filter(None, stripped), max_records + 1))
    _check_count(len(found), max_records)
    records = []
    for number, line in enumerate(found, 1):
        meter.spend(5 + len(line) // 20)
        meter.allocate(_RECORD_OVERHEAD_BYTES)
        try:
            check_depth(line)
            records.append(typed_record(decode_in_steps(_decode_line, line, meter), max_key_bytes, max_headers))
        except AyderError as error:
            raise AyderError(error.code, f"line {number}: {error.message}", **{**error.details, "line": number}) from None
        except msgspec.ValidationError as error:
            said = refused_field(str(error), GivenRecord).message
            raise AyderError(ErrorCode.INVALID_REQUEST, f"line {number}: {said}", line=number) from None
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            message = f"line {number}: {describe_json_error(line, error)}"
            raise AyderError(ErrorCode.INVALID_REQUEST, message, line=number) from None
    return records


def typed_record(line: GivenRecord, max_key_bytes: int, max_headers: int) -> TypedRecord:
    """The record that is given, within its limits. Raises ``AyderError``, ``UnicodeError``."""
    value, key = line.value_bytes(), line.key_bytes()
    if len(key) > max_key_bytes:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"a key has at most {max_key_bytes} bytes, this one {len(key)}")
    if line.timestamp_ms is not None and not 0 <= line.timestamp_ms < 1 << 53:
        raise AyderError(ErrorCode.INVALID_REQUEST, "timestamp_ms must be milliseconds since 1970, below 2^53")
    headers = _encoded_headers(line.headers, max_headers) if line.headers else ()
    partition = None if line.partition == NO_PARTITION else line.partition
    return TypedRecord(Record(value, key, headers, line.timestamp_ms), partition)


def _encoded_headers(headers: dict[str, str], max_headers: int) -> bytes:
    """Headers as a run has them, encoded in one pass since there may be very many. Raises ``AyderError`` as the next function."""
    values = [text.encode() for text in headers.values()]
    if len(values) > max_headers or "" in headers or len(max(values, key=len)) > 0xFFFF or len(max(headers, key=len)) > 63:
        return encode_headers(checked_headers(zip(headers, values, strict=True), max_headers))
    return encode_headers(zip(headers, values, strict=True))


def checked_headers(headers: object, max_headers: int) -> tuple[tuple[str, bytes], ...]:
    """Record headers within their limits: names of 1…255 bytes, values below 64 KiB. Raises ``AyderError``."""
    checked: tuple[tuple[str, bytes], ...] = tuple(headers)  # type: ignore[arg-type]
    if len(checked) > max_headers:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"a record has at most {max_headers} headers, this one {len(checked)}")
    for name, value in checked:
        if not 1 <= len(name.encode()) <= 255 or len(value) > 0xFFFF:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"header {name[:32]!r}: a name has 1 to 255 bytes, a value at most 65535")
    return checked
