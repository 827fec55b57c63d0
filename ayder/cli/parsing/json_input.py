"""Extracts records from multi-line JSON that is piped into ``ayder produce``.

Input is treated as a JSON document if its first line contains only an opening bracket. If it turns out not to be one, each
line is a record as usual.
"""

from __future__ import annotations

import os
import select
import sys
from codecs import BOM_UTF8
from typing import Final

__all__ = ["BrokenDocument", "begins_document", "read_document", "records_of"]

_READ_BYTES: Final = 1 << 18
_MAX_BYTES: Final = 256 << 20
_SILENCE_S: Final = 1.0
"""Seconds without input after which the writer is assumed to be streaming, so that its lines are not held back."""
_OPENINGS: Final = (b"[", b"{", b"[{")


class BrokenDocument(ValueError):
    """A multi-line JSON document is invalid or too large."""


def begins_document(beginning: bytes) -> bool:
    """Return whether the first line of the input contains only an opening bracket."""
    return beginning.removeprefix(BOM_UTF8).lstrip().partition(b"\n")[0].strip() in _OPENINGS


def read_document(descriptor: int, beginning: bytes) -> tuple[bytes, bool]:
    """Read until the input ends or pauses, and return the data and whether the input ended.

    Raise ``BrokenDocument`` if the document is too large.
    """
    chunks, size = [beginning], len(beginning)
    while select.select([descriptor], [], [], _SILENCE_S)[0]:
        data = os.read(descriptor, _READ_BYTES)
        if not data:
            return b"".join(chunks), True
        chunks.append(data)
        size += len(data)
        if size > _MAX_BYTES:
            raise BrokenDocument(f"the multi-line JSON input exceeds {_MAX_BYTES >> 20} MiB; put each record on its own line")
    return b"".join(chunks), False


def records_of(text: bytes) -> list[bytes] | None:
    """Split a JSON array or concatenated objects into records, or return ``None`` if the input is plain lines.

    Raise ``BrokenDocument`` if the JSON is invalid.
    """
    from ayder.formats.json_documents import InvalidJson, array_elements, joined_objects  # noqa: PLC0415  (seldom needed)

    text = text.removeprefix(BOM_UTF8)
    split = array_elements if text.lstrip().startswith(b"[") else joined_objects
    try:
        return split(text, sys.maxsize)
    except InvalidJson as error:
        line, byte = text.count(b"\n", 0, error.at) + 1, error.at - text.rfind(b"\n", 0, error.at)
        raise BrokenDocument(f"invalid JSON in line {line}, byte {byte}: {error}") from None
