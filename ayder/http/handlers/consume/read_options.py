"""The options of a read of records, which ``partition.read_options`` parses."""

from __future__ import annotations

import msgspec

from ayder.model.matching import Matcher


class ReadOptions(msgspec.Struct, frozen=True):
    """The query parameters shared by partition reads and topic reads."""

    offset: int | None
    start: str
    """The ``from`` parameter."""
    limit: int
    max_bytes: int
    wait_ms: int
    b64: bool
    local: bool
    epoch: str
    topic_id: str = ""
    matcher: Matcher | None = None
    """The filter, if the request has one."""
    start_event: bool = False
    has_offset: bool = False
    """Whether the request has an ``offset`` parameter. If that is -1, ``offset`` is ``None`` and ``start`` is ``earliest``."""
    is_admitted: bool = False
    """Whether this long poll has already waited while parked, so that the limit of long polls must not reject it."""
