"""Turns what is piped into ``ayder produce`` into batches: lines become records, byte for byte.

Owns: where a line ends, keys within lines, which body says exactly that. Must not know: topics, calls, flags.

Invariant: ``batches`` cuts by number and size alone when it may not wait, so the same input gives the same batches again; that is
what ``--once`` stands on.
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

from ayder.cli.calls import RECORDS
from ayder.cli.json_input import begins_document, read_document, records_of

if TYPE_CHECKING:
    from ayder.model.csv_numbers import Decimals

__all__ = ["Batch", "NoCsv", "NoKey", "RecordForm", "batches", "csv_batches", "encode", "input_batches"]

MAX_BATCH_BYTES: Final = 4 << 20
"""Half of what a request may have: base64 and JSON make some records longer."""
_READ_BYTES: Final = 1 << 18
_LINES: Final = "application/x-ndjson"
_NOT_AS_IT_STANDS: Final = re.compile(rb"(?:\A|\n)(?:[\"\s\[]|\xef\xbb\xbf|\xff\xfe|\xfe\xff|\{)|\n\Z")
"""Where the API would read a line as something else than itself: a JSON string, blanks, JSON over several lines."""


class NoKey(ValueError):
    """A record without the separator that ends its key."""

    def __init__(self, number: int) -> None:
        super().__init__(f"record {number} has no key: the separator is not in its line")


class NoCsv(ValueError):
    """What should be a CSV file is none, or leaves open what its numbers mean."""


class RecordForm(NamedTuple):
    """What is said about each record beside its value."""

    key: str = ""
    separator: bytes = b""
    """Ends the key at the beginning of a line; empty: lines have none."""
    headers: Mapping[str, str] = {}
    is_typed: bool = False
    """The lines are those of a typed batch already."""


class Batch(NamedTuple):
    """Records that are sent in one call. ``first`` is the number of the first one, from 1."""

    lines: list[bytes]
    first: int

    def halves(self) -> tuple[Batch, Batch]:
        """Split a batch of two or more records."""
        middle = len(self.lines) // 2
        return Batch(self.lines[:middle], self.first), Batch(self.lines[middle:], self.first + middle)


def input_batches(descriptor: int, most: int, linger_s: float | None) -> Iterator[Batch]:
    """The lines of a file or pipe, see ``batches``, or the records of JSON over several lines. Raises ``BrokenDocument``."""
    beginning = os.read(descriptor, _READ_BYTES)
    if begins_document(beginning):
        beginning, is_all = read_document(descriptor, beginning)
        records = records_of(beginning) if is_all else None
        if records is not None:
            return _cut(records, most)
    return batches(descriptor, most, linger_s, beginning)


def batches(descriptor: int, most: int, linger_s: float | None, beginning: bytes = b"") -> Iterator[Batch]:
    """The lines of a file or pipe, at most ``most`` at a time; empty lines are skipped, CRLF ends a line too.

    ``beginning`` was read already.

    With ``linger_s`` a batch that is not full is given out when nothing more came for so long; without, only at the end.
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
            if len(waiting) == most or (waiting and size + len(value) > MAX_BATCH_BYTES):
                yield Batch(waiting, number)
                number, waiting, size = number + len(waiting), [], 0
            waiting.append(value)
            size += len(value)
        if not data:
            break
    if waiting:
        yield Batch(waiting, number)


def csv_batches(data: bytes, most: int, decimals: Decimals | None) -> Iterator[Batch]:
    """The rows of a CSV file as JSON objects, at most ``most`` at a time. Raises ``NoCsv`` before the first batch."""
    from ayder.model.csv_text import csv_objects  # noqa: PLC0415  (no other input needs it)

    try:
        rows = csv_objects(data, sys.maxsize, decimals)
    except ValueError as error:
        said = str(error).replace("decimal=", "--decimal ")
        raise NoCsv(f"not a CSV file: {said}") from None
    return _cut(rows, most)


def _cut(rows: Iterable[bytes], most: int) -> Iterator[Batch]:
    """Group records into batches by number and size."""
    waiting, size, number = list[bytes](), 0, 1
    for row in rows:
        if len(waiting) == most or (waiting and size + len(row) > MAX_BATCH_BYTES):
            yield Batch(waiting, number)
            number, waiting, size = number + len(waiting), [], 0
        waiting.append(row)
        size += len(row)
    if waiting:
        yield Batch(waiting, number)


def encode(batch: Batch, form: RecordForm) -> tuple[bytes, str]:
    """The body of the call and its content type. Raises ``NoKey``."""
    if form.is_typed:
        return b"\n".join(batch.lines), RECORDS
    if not (form.key or form.separator or form.headers):
        body = b"\n".join(batch.lines)
        if _is_plain(body, len(batch.lines)):
            return body, _LINES
    return b"\n".join(_typed(line, form, number) for number, line in enumerate(batch.lines, batch.first)), RECORDS


def _is_plain(body: bytes, count: int) -> bool:
    """Whether the API stores exactly these lines if they are sent as they are, which costs both sides less."""
    if not body or body.count(b"\n") != count - 1:
        return False  # a value from the command line may hold line feeds
    if body.startswith(b"{") and body.count(b"\n{") == count - 1 and b"}{" not in body:
        return b"\r" not in body and _is_utf8(body)
    return _NOT_AS_IT_STANDS.search(body) is None and b"\r" not in body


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
            raise NoKey(number)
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
