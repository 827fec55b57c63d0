"""Selects the headers that a query's copy of a record keeps: its producer's, but not those that describe the original itself.

The Python client cannot import this module, so ``client/sql/pipeline/output.py`` repeats the rule. A test compares the two.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ayder.model.origin import FIRST_WRITTEN
from ayder.model.owners import OWNER
from ayder.model.records import TOMBSTONE_HEADER
from ayder.model.redriven import DEAD_PREFIX, FIRST_JOB, ONLY_FOR

LATE_PREFIX: Final = "ayder-late-"
"""The prefix of the headers that say where a late record came from."""
PIPELINE_HEADERS: Final = frozenset({"sql-source", "sql-topic", "sql-partition", "sql-offset", "sql-error"})
"""The headers that a SQL pipeline adds to its rows and dead letters."""
_NOT_COPIED: Final = PIPELINE_HEADERS | {ONLY_FOR, FIRST_JOB, FIRST_WRITTEN, OWNER, TOMBSTONE_HEADER}
_PREFIXES_NOT_COPIED: Final = ("ayder-deliver-", DEAD_PREFIX, LATE_PREFIX)


def copied_headers(headers: Iterable[tuple[str, bytes]]) -> tuple[tuple[str, bytes], ...]:
    """Leave out when and to whom the original is delivered, where it came from, whose it is, and whether it deletes its key."""
    return tuple([header for header in headers if _is_copied(header[0].lower())])


def _is_copied(name: str) -> bool:
    return name not in _NOT_COPIED and not name.startswith(_PREFIXES_NOT_COPIED)
