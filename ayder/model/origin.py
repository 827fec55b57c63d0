"""The *origin* of a record's value: where and when it was first written, which decides how it is decoded.

For most records, that is their own topic and log time. A dead letter or a redriven job repeats the bytes of an earlier record,
and has that record's origin in a header.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from ayder.model.runs import HEADERS, Run, decode_headers

FIRST_WRITTEN: Final = "ayder-first-written"
"""Header with the fields of an ``Origin``, separated by a space. Producers cannot set it."""
_ENCODED_NAME: Final = FIRST_WRITTEN.encode()
_FIELDS: Final = re.compile(rb"([0-9]{1,18}) ([0-9]{1,18})")


class Origin(NamedTuple):
    topic_id: int
    log_time_ms: int

    def header(self) -> tuple[str, bytes]:
        return FIRST_WRITTEN, b"%d %d" % self


def origin_in(headers: Iterable[tuple[str, bytes]]) -> Origin | None:
    """Return the origin in a record's headers, or ``None`` if the record is an original."""
    fields = _FIELDS.fullmatch(dict(headers).get(FIRST_WRITTEN, b""))
    if fields is None:
        return None
    return Origin(int(fields[1]), int(fields[2]))


def origins_of_copies(run: Run, first: int, last: int) -> list[Origin | None]:
    """Return ``origin_in`` for each of the records ``first..last-1`` of a run."""
    if not run.flags & HEADERS or _ENCODED_NAME not in bytes(run.blob_columns(HEADERS, first, last)[1]):
        return [None] * (last - first)
    return [origin_in(decode_headers(headers)) for headers in run.headers(first, last)]
