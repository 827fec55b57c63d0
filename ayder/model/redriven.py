"""Recognise the copies that a redrive appends to a topic.

A redriven copy repeats an earlier record of the same topic for one group. Any other reader that counted it would count that
record twice.
"""

from __future__ import annotations

from typing import Final

from ayder.model.runs import HEADERS, Run, decode_headers

ONLY_FOR: Final = "ayder-only-for"
"""Header that marks a redriven copy and names the group that it is for. Only a redrive can set it."""
_ENCODED_NAME: Final = bytes((len(ONLY_FOR),)) + ONLY_FOR.encode()
_SMALL_RUN_BYTES: Final = 2048
"""Size up to which searching a whole run is faster than locating its headers."""


def redriven_indexes(run: Run, first: int, last: int, group: str = "") -> list[int]:
    """Return the indexes, among records ``first..last-1``, of the redriven copies that are not for ``group``.

    Omit ``group`` for a reader that belongs to none, such as a query. A run without copies costs one substring search.
    """
    if not run.flags & HEADERS:
        return []
    if _ENCODED_NAME not in (run.data if len(run.data) <= _SMALL_RUN_BYTES else bytes(run.blob_columns(HEADERS, first, last)[1])):
        return []
    own = (b"", group.encode())
    return [
        index
        for index, encoded in enumerate(run.headers(first, last), first)
        if dict(decode_headers(encoded)).get(ONLY_FOR, b"") not in own
    ]
