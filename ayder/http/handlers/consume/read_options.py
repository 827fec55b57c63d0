"""Parses the query parameters that the reads of a partition, a topic and several topics share."""

from __future__ import annotations

import msgspec

from ayder.broker.reading.record_filter import RecordFilter
from ayder.broker.state.partition import Partition
from ayder.http.bounded_cache import BoundedCache
from ayder.http.context import wants_local
from ayder.http.handlers.consume.filters import (
    BOUND_PARAMETERS,
    END_OFFSET,
    FILTER_PARAMETERS,
    NO_BOUNDS,
    OWN_PARTITION,
    STRICT_BOUNDS,
    Bounds,
    bound_parameters,
    filter_parameters,
)
from ayder.http.handlers.consume.start_offsets import require_stored
from ayder.http.handlers.consume.tail import LAST_EVENT_ID
from ayder.http.messages import Request
from ayder.http.parsing.parameter_types import Integer, Limit, Text
from ayder.http.parsing.params import Query, invalid, parse_query
from ayder.http.parsing.shared_parameters import CONSISTENCY, ENCODING, EPOCH, POLYFILL_EVENT_ID, START_EVENT, TOPIC_ID
from ayder.model.matching import NO_CONDITIONS, Matcher

DEFAULT_LIMIT = 100
MAX_LIMIT = 10_000
DEFAULT_PAGE_BYTES = 1 << 20
MAX_PAGE_BYTES = 16 << 20
_CACHE_ENTRIES = 1024
_BOUND_NAMES = frozenset(parameter.name.encode() for parameter in BOUND_PARAMETERS)

OFFSET = Integer("offset", "First offset to read; -1 means the log start", least=-1)
_FROM = Text(
    "from",
    "Start position in each partition: earliest, latest, tail:N, time:RFC3339 or, with key, last:N. Not with offset",
)
_LIMIT = Limit("Maximum number of records", most=MAX_LIMIT, only_for_pages=True)
_MAX_BYTES = Integer(
    "max_bytes", "Maximum total size of the records; the first record may exceed it", least=1, most=MAX_PAGE_BYTES
)
_WAIT_MS = Integer("wait_ms", "Maximum time to wait for the first record before responding. An event stream responds at once")
READ_PARAMETERS = (
    _FROM,
    _LIMIT,
    _MAX_BYTES,
    _WAIT_MS,
    ENCODING,
    CONSISTENCY,
    EPOCH,
    TOPIC_ID,
    *FILTER_PARAMETERS,
    *BOUND_PARAMETERS,
    STRICT_BOUNDS,
    START_EVENT,
    LAST_EVENT_ID,
    POLYFILL_EVENT_ID,
)
"""The parameters that partition reads and topic reads share."""


class ReadOptions(msgspec.Struct, frozen=True):
    """The query parameters shared by partition reads and topic reads."""

    offset: int | None
    from_position: str
    """The ``from`` parameter, which ``start_offsets.py`` turns into an offset."""
    limit: int
    max_bytes: int
    wait_ms: int
    b64: bool
    local: bool
    epoch: str
    topic_id: str = ""
    matcher: Matcher | None = None
    """The filter, if the request has one. With bounds it is never ``None``, but may have no conditions."""
    names_bounds: bool = False
    """Whether the query has ``since``, ``until`` or ``end_offset``."""
    bounds: Bounds = NO_BOUNDS
    has_strict_bounds: bool = False
    start_event: bool = False
    has_offset: bool = False
    """Whether the request has an ``offset`` parameter. If that is -1, the read is the same as with ``from=earliest``."""
    is_admitted: bool = False
    """Whether this long poll has already waited while parked, so that the limit of long polls must not reject it."""

    @property
    def records(self) -> RecordFilter:
        return RecordFilter(self.matcher or NO_CONDITIONS, self.bounds.since_ms, self.bounds.until_ms)

    @property
    def is_bounded(self) -> bool:
        return self.names_bounds and self.bounds != NO_BOUNDS

    def end_in(self, partition: Partition) -> int | None:
        """Return the offset at which ``end_offset`` ends a read of ``partition``. Raises ``AyderError`` (offset_beyond_end)."""
        end_offset = self.bounds.end_offset
        if end_offset is None:
            return None
        if self.has_strict_bounds:
            require_stored(partition, end_offset)
        return min(end_offset, partition.next_offset)

    def excludes_new_records(self, partition: Partition) -> bool:
        """Return whether ``partition`` has reached ``end_offset``, so that there is nothing to wait for."""
        end_offset = self.bounds.end_offset
        return end_offset is not None and end_offset <= partition.next_offset


_cached_options: BoundedCache[bytes, ReadOptions] = BoundedCache(_CACHE_ENTRIES)
"""Parsed options, by raw query string."""


def read_options(request: Request, *, names_partition: bool = False) -> ReadOptions:
    """Parse the read options of a request. Raise ``AyderError`` (invalid_request) if one is invalid."""
    options = _cached_options.get(request.query) or _parse(request.query)
    if options.names_bounds:
        return _with_bounds(options, request, names_partition)
    return options


def _with_bounds(options: ReadOptions, request: Request, names_partition: bool) -> ReadOptions:
    """Add the bounds of a page. Raises ``AyderError`` (invalid_request)."""
    bounds = _page_bounds(Query(request.query), names_partition)
    if bounds == NO_BOUNDS:
        return options
    return msgspec.structs.replace(options, matcher=options.matcher or NO_CONDITIONS, bounds=bounds)


def _page_bounds(query: Query, names_partition: bool) -> Bounds:
    bounds = bound_parameters(query)
    has_one_partition = names_partition or OWN_PARTITION.read(query)
    if bounds.end_offset is not None and not has_one_partition:
        raise invalid(END_OFFSET.name, "needs one partition; name it in the path, or add key and own_partition=1")
    return bounds


def _parse(raw: bytes) -> ReadOptions:
    query = Query(raw)
    offset = OFFSET.read(query)
    options = ReadOptions(
        offset=None if offset == -1 else offset,
        from_position="earliest" if offset == -1 else _FROM.read(query),
        limit=_LIMIT.read(query, DEFAULT_LIMIT),
        max_bytes=_MAX_BYTES.read(query, DEFAULT_PAGE_BYTES),
        wait_ms=_WAIT_MS.read(query, 0),
        b64=query.wants_base64(),
        local=wants_local(query),
        epoch=EPOCH.read(query),
        topic_id=TOPIC_ID.read(query),
        matcher=filter_parameters(raw) or None,
        names_bounds=not _BOUND_NAMES.isdisjoint(parse_query(raw)),
        has_strict_bounds=STRICT_BOUNDS.read(query),
        start_event=START_EVENT.read(query),
        has_offset=offset is not None,
    )
    if offset is not None and _FROM.read(query):
        raise invalid("from", "cannot be combined with offset")
    if options.matcher is None:  # the cache must not hold a record key, which may later have to be erased from the node
        _cached_options.add(raw, options)
    return options
