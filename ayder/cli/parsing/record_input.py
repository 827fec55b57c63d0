"""Splits the input of ``ayder produce`` into batches and encodes them. Each line becomes a record, byte for byte.

Without a linger time, ``batches`` splits only by count and size, so the same input always gives the same batches. ``--once``
depends on this.
"""

from __future__ import annotations

import json
import os
import re
import select
import sys
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from ayder.cli.parsing.json_input import begins_document, read_document, records_of
from ayder.cli.requests import RECORDS

if TYPE_CHECKING:
    from ayder.formats.csv_numbers import Decimals

__all__ = ["Batch", "InvalidCsv", "MissingKey", "RecordForm", "batches", "csv_batches", "encode", "input_batches"]

MAX_BATCH_BYTES: Final = 4 << 20
"""Maximum batch size: half of the default body limit, because base64 and JSON escaping enlarge some records."""
_READ_BYTES: Final = 1 << 18
_LINES: Final = "application/x-ndjson"
_NOT_VERBATIM: Final = re.compile(rb"(?:\A|\n)(?:[\"\s\[]|\xef\xbb\xbf|\xff\xfe|\xfe\xff|\{)|\n\Z")
"""Matches input that the API would not store verbatim: JSON strings, leading whitespace, BOMs, multi-line JSON."""


class MissingKey(ValueError):
    """An input line lacks the key separator."""

    def __init__(self, number: int) -> None:
        super().__init__(f"record {number} has no key, because its line does not contain the separator")


class InvalidCsv(ValueError):
    """The input is not valid CSV, or its decimal separator is ambiguous."""


class RecordForm(NamedTuple):
    """How input lines become records: their key, headers and format."""

    key: str = ""
    separator: bytes = b""
    """Separates the key from the value in each line. It is empty if lines have no key."""
    headers: Mapping[str, str] = {}
    is_typed: bool = False
    """Whether the lines are already JSON objects in the typed batch format."""


class Batch(NamedTuple):
    """Records to send in one request. ``first`` is the 1-based position of the first record in the input."""

    lines: list[bytes]
    first: int

    def halves(self) -> tuple[Batch, Batch]:
        """Split this batch, which must have at least two records, into two halves."""
        middle = len(self.lines) // 2
        return Batch(self.lines[:middle], self.first), Batch(self.lines[middle:], self.first + middle)


def input_batches(descriptor: int, limit: int, linger_s: float | None) -> Iterator[Batch]:
    """Batch the lines of a file or pipe, or the records of a multi-line JSON document. May raise ``BrokenDocument``."""
    beginning = os.read(descriptor, _READ_BYTES)
    if begins_document(beginning):
        beginning, is_all = read_document(descriptor, beginning)
        records = records_of(beginning) if is_all else None
        if records is not None:
            return _cut(records, limit)
    return batches(descriptor, limit, linger_s, beginning)


def batches(descriptor: int, limit: int, linger_s: float | None, beginning: bytes = b"") -> Iterator[Batch]:
    """Yield the non-empty lines (ending in LF or CRLF) of a file or pipe, in batches of at most ``limit``.

    ``beginning`` is data that was already read. A partial batch is yielded after ``linger_s`` seconds without input or, if
    that is ``None``, only at the end.
    """
    waiting: list[bytes] = []
    rest, size, number = b"", 0, 1
    while True:
        if linger_s is not None and waiting and not select.select([descriptor], [], [], linger_s)[0]:
            yield Batch(waiting, number)
            number, waiting, size = number + len(waiting), [], 0
        data, beginning = beginning or os.read(descriptor, _READ_BYTES), b""
        lines = (rest + data).split(b"\n")
        rest = lines.pop() if data else b""
        for line in lines:
            value = line.removesuffix(b"\r")
            if not value:
                continue
            if len(waiting) == limit or (waiting and size + len(value) > MAX_BATCH_BYTES):
                yield Batch(waiting, number)
                number, waiting, size = number + len(waiting), [], 0
            waiting.append(value)
            size += len(value)
        if not data:
            break
    if waiting:
        yield Batch(waiting, number)


def csv_batches(data: bytes, limit: int, decimals: Decimals | None) -> Iterator[Batch]:
    """Batch the rows of a CSV file as JSON objects. Invalid input raises ``InvalidCsv`` before the first batch."""
    from ayder.formats.csv_rows import csv_objects  # noqa: PLC0415  (no other input needs it)

    try:
        rows = csv_objects(data, sys.maxsize, decimals)
    except ValueError as error:
        said = str(error).replace("decimal=", "--decimal ")
        raise InvalidCsv(f"cannot read the input as CSV: {said}") from None
    return _cut(rows, limit)


def _cut(rows: Iterable[bytes], limit: int) -> Iterator[Batch]:
    """Group records into batches by number and size."""
    waiting, size, number = list[bytes](), 0, 1
    for row in rows:
        if len(waiting) == limit or (waiting and size + len(row) > MAX_BATCH_BYTES):
            yield Batch(waiting, number)
            number, waiting, size = number + len(waiting), [], 0
        waiting.append(row)
        size += len(row)
    if waiting:
        yield Batch(waiting, number)


def encode(batch: Batch, form: RecordForm) -> tuple[bytes, str]:
    """Return the request body and content type for a batch. Raise ``MissingKey`` if a line lacks the separator."""
    if form.is_typed:
        return b"\n".join(batch.lines), RECORDS
    if not (form.key or form.separator or form.headers):
        body = b"\n".join(batch.lines)
        if _is_plain(body, len(batch.lines)):
            return body, _LINES
    return b"\n".join(_typed(line, form, number) for number, line in enumerate(batch.lines, batch.first)), RECORDS


def _is_plain(body: bytes, count: int) -> bool:
    """Return whether the API would store these lines verbatim as plain NDJSON, which is cheaper than a typed batch."""
    if not body or body.count(b"\n") != count - 1:
        return False  # A value given as an argument may contain line feeds.
    if body.startswith(b"{") and body.count(b"\n{") == count - 1 and b"}{" not in body:
        return b"\r" not in body and _is_utf8(body)
    return _NOT_VERBATIM.search(body) is None and b"\r" not in body


def _is_utf8(body: bytes) -> bool:
    try:
        return body.isascii() or bool(body.decode())
    except UnicodeDecodeError:
        return False


def _typed(line: bytes, form: RecordForm, number: int) -> bytes:
    key = form.key.encode()
    if form.separator:
        key, found, line = line.partition(form.separator)
        if not found:
            raise MissingKey(number)
    fields: dict[str, object] = {**_text_or_base64("value", line)}
    if key:
        fields |= _text_or_base64("key", key)
    if form.headers:
        fields["headers"] = form.headers
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


def _text_or_base64(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": b64encode(data).decode()}
