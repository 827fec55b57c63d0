"""The request bodies of queries and joins as typed values, and their validation with every mistake at its JSON path.

Owns: the fields of the requests and the rules between them. Must not know: which topics exist, codecs, how anything is computed.
The rules for one field are in its type; the OpenAPI document is made from these classes.

Invariants: a request that ``read_query`` or ``read_join`` returns breaks no rule of this module; for any other they raise
``SpecRefused`` with up to ``MAX_MISTAKES`` mistakes; an unknown field is a mistake.
Source: docs/streams.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, structs

from ayder.deprecated_imports import hand_on_old_names
from ayder.model.records import TOPIC_NAME
from ayder.schemas.decoding import INT64_MAX, Decode
from ayder.schemas.errors import Mistake, SpecRefused
from ayder.streams.calendar_periods import PERIODS, zone_named
from ayder.streams.moments import TimeUnit, moment_of
from ayder.streams.typed_requests import MAX_ITEMS, MAX_MISTAKES, first_mistakes, typed

__all__ = [
    "MAX_MISTAKES", "Aggregate", "Condition", "Emit", "JoinRequest", "JoinType", "Measure", "On", "QueryRequest", "Source",
    "TimeUnit", "Window", "join_mistakes", "query_mistakes", "read_join", "read_query", "refuse", "typed",
]  # fmt: skip

hand_on_old_names(__name__)

MAX_RECORDS: Final = 100_000
MAX_ROWS: Final = 100_000
MAX_ANSWER_BYTES: Final = 32 << 20
MAX_CONDITIONS: Final = MAX_ITEMS
MAX_CONDITION_DEPTH: Final = 16
MAX_WINDOWS_OF_A_RECORD: Final = 100
MAX_DURATION_MS: Final = 10 * 366 * 24 * 3600 * 1000

Offset = Annotated[int, Meta(ge=-1, le=INT64_MAX)]
TopicName = Annotated[str, Meta(pattern=rf"^{TOPIC_NAME}(?!\n)$")]
"""Of a topic or a group."""
PartitionNumber = Annotated[int, Meta(ge=0, le=1023)]
Duration = Annotated[int, Meta(ge=0, le=MAX_DURATION_MS)]
Size = Annotated[int, Meta(ge=1, le=MAX_DURATION_MS)]
Path = Annotated[str, Meta(min_length=1, max_length=256)]
"""Names of nested fields with dots between them; a backslash before a dot makes it part of a name."""
Paths = Annotated[list[Path], Meta(max_length=64)]
TimeZone = Annotated[str, Meta(min_length=1, max_length=64)]
"""A name such as ``Europe/Berlin``."""
Op = Literal["eq", "ne", "gt", "ge", "lt", "le", "in", "contains", "exists", "missing", "prefix", "since", "before"]
MeasureOp = Literal["count", "sum", "avg", "min", "max", "first", "last", "distinct", "p50", "p95", "p99"]
Kind = Literal["inner", "left", "right", "full"]


class Source(Struct, frozen=True, forbid_unknown_fields=True):
    """The records to read: of one partition, of some, or of all of a topic (if nothing is said), merged by log time."""

    topic: TopicName
    partition: PartitionNumber | None = None
    partitions: Literal["all"] | Annotated[list[PartitionNumber], Meta(min_length=1, max_length=1024)] | None = None
    group: TopicName | None = None
    offset: Offset | None = None
    offsets: dict[str, Offset] | None = None
    limit: Annotated[int, Meta(ge=1, le=MAX_RECORDS)] | None = None
    decode: Decode = Decode()

    def __post_init__(self) -> None:
        if self.partition is None and self.partitions is None:
            structs.force_setattr(self, "partitions", "all")


class Condition(Struct, frozen=True, forbid_unknown_fields=True, rename={"not_": "not"}):
    """``field``, ``op`` and ``value``, or one of ``any``, ``all``, ``not`` over other conditions."""

    field: Path | None = None
    op: Op | None = None
    value: Any = UNSET
    time_unit: TimeUnit | None = None
    any: list[Condition] | None = None
    all: list[Condition] | None = None
    not_: Condition | None = None


class Measure(Struct, frozen=True, forbid_unknown_fields=True, rename={"as_": "as"}):
    """An aggregate function over a field, computed for each group."""

    op: MeasureOp
    field: Path | None = None
    as_: Annotated[str, Meta(min_length=1, max_length=128)] | None = None

    @property
    def name(self) -> str:
        """The field of the answer that holds the result."""
        if self.as_ is not None:
            return self.as_
        return self.op if self.field is None else f"{self.op}_{self.field}"


class Aggregate(Struct, frozen=True, forbid_unknown_fields=True):
    """The fields to group by, and the measures of each group beside its count. ``each``: an array whose elements are grouped."""

    each: Path | None = None
    group_by: Paths = []
    measures: Annotated[list[Measure], Meta(max_length=64)] = []


class Window(Struct, frozen=True, forbid_unknown_fields=True):
    """Windows of event time. Without ``allowed_lateness_ms`` no record is late, and windows stay open until the last one."""

    type: Literal["tumbling", "hopping", "session", "day", "week", "month", "all"] = "tumbling"
    size_ms: Size | None = None
    slide_ms: Size | None = None
    gap_ms: Size | None = None
    time_field: Path | None = None
    time_unit: TimeUnit | None = None
    time_zone: TimeZone | None = None
    allowed_lateness_ms: Duration | None = None


class Transform(Struct, frozen=True, forbid_unknown_fields=True):
    """How many rows a query answers with, and which fields of the records they show."""

    emit_rows: Annotated[int, Meta(ge=0, le=MAX_ROWS)] = 0
    left_fields: Paths | None = None


class QueryRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """``POST /broker/query``."""

    source: Source
    filter: Condition | Annotated[list[Condition], Meta(max_length=MAX_CONDITIONS)] = []
    window: Window | None = None
    aggregate: Aggregate = Aggregate()
    transform: Transform = Transform()
    max_bytes: Annotated[int, Meta(ge=1, le=MAX_ANSWER_BYTES)] = 1 << 20
    max_ms: Annotated[int, Meta(ge=1, le=60_000)] = 10_000
    explain: bool = False

    @property
    def conditions(self) -> list[Condition]:
        """The conditions that every row must satisfy."""
        return [self.filter] if isinstance(self.filter, Condition) else self.filter


class On(Struct, frozen=True, forbid_unknown_fields=True):
    """The key fields of both sides, which must be equal. ``left_keys`` and ``right_keys`` go before the single ones."""

    left_key: Path | None = None
    right_key: Path | None = None
    left_keys: Annotated[list[Path], Meta(max_length=16)] | None = None
    right_keys: Annotated[list[Path], Meta(max_length=16)] | None = None

    @property
    def left(self) -> list[str]:
        """Paths of the left key; empty where none was given."""
        return self.left_keys if self.left_keys is not None else [self.left_key] if self.left_key is not None else []

    @property
    def right(self) -> list[str]:
        """Paths of the right key; empty where none was given."""
        return self.right_keys if self.right_keys is not None else [self.right_key] if self.right_key is not None else []


class JoinType(Struct, frozen=True, forbid_unknown_fields=True):
    """Of which sides records without a partner are in the answer too."""

    type: Kind = "inner"


class JoinWindow(Struct, frozen=True, forbid_unknown_fields=True):
    """How far apart the event times of a pair may be, and how late a record may arrive."""

    size_ms: Duration = 60_000
    allowed_lateness_ms: Duration = 0
    left_time_field: Path | None = None
    right_time_field: Path | None = None
    left_time_unit: TimeUnit | None = None
    right_time_unit: TimeUnit | None = None
    time_zone: TimeZone | None = None


class Emit(Struct, frozen=True, forbid_unknown_fields=True):
    """Which fields the rows of a join show, how many rows there are, and how many to skip."""

    left_fields: Paths | None = None
    right_fields: Paths | None = None
    max_rows: Annotated[int, Meta(ge=1, le=MAX_ROWS)] = 200
    skip_rows: Annotated[int, Meta(ge=0, le=INT64_MAX)] = 0
    missing_as: Literal["null", "empty"] = "null"


class Dedupe(Struct, frozen=True, forbid_unknown_fields=True):
    """The long form of ``dedupe_once``."""

    mode: Literal["once"]


class JoinRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """``POST /broker/join``."""

    left: Source
    right: Source
    on: On
    join: JoinType = JoinType()
    window: JoinWindow = JoinWindow()
    emit: Emit = Emit()
    dedupe_once: bool | None = None
    dedupe: Dedupe | None = None
    max_bytes: Annotated[int, Meta(ge=1, le=MAX_ANSWER_BYTES)] = 1 << 20
    max_ms: Annotated[int, Meta(ge=1, le=60_000)] = 10_000
    explain: bool = False

    @property
    def once(self) -> bool:
        """Whether a pair counts only if the left record came first."""
        return self.dedupe is not None if self.dedupe_once is None else self.dedupe_once


def read_query(body: Any) -> QueryRequest:
    """Validate a query, given as decoded JSON. Raises ``SpecRefused``."""
    request: QueryRequest = typed(body, QueryRequest)
    refuse(query_mistakes(request))
    return request


def query_mistakes(request: QueryRequest) -> list[Mistake]:
    """The violated rules between the fields of a query."""
    mistakes = [*_source(request.source, "source"), *_window(request.window), *_aggregate(request)]
    conditions = _ConditionRules()
    for index, condition in enumerate(request.conditions):
        path = "filter" if isinstance(request.filter, Condition) else f"filter[{index}]"
        mistakes += conditions.check(condition, path, 0)
    return mistakes


def read_join(body: Any) -> JoinRequest:
    """Validate a join, given as decoded JSON. Raises ``SpecRefused``."""
    request: JoinRequest = typed(body, JoinRequest)
    refuse(join_mistakes(request))
    return request


def join_mistakes(request: JoinRequest) -> list[Mistake]:
    """The violated rules between the fields of a join."""
    window = request.window
    mistakes = [*_source(request.left, "left"), *_source(request.right, "right"), *_on(request.on)]
    for side, unit, field in (
        ("left", window.left_time_unit, window.left_time_field),
        ("right", window.right_time_unit, window.right_time_field),
    ):
        if unit is not None and field is None:
            mistakes.append(Mistake(f"window.{side}_time_field", f"is needed by {side}_time_unit", missing=True))
    mistakes += _time_zone(window.time_zone)
    if window.time_zone is not None and window.left_time_field is None and window.right_time_field is None:
        mistakes.append(Mistake("window.time_zone", "means nothing without left_time_field or right_time_field"))
    if request.dedupe is not None and request.dedupe_once is False:
        mistakes.append(Mistake("dedupe", "contradicts dedupe_once"))
    return mistakes


def refuse(mistakes: list[Mistake]) -> None:
    """Raise ``SpecRefused`` if there are any."""
    if mistakes:
        raise SpecRefused(first_mistakes(mistakes))


# -- rules between fields ---------------------------------------------------------------------------------------
def _source(source: Source, path: str) -> Iterator[Mistake]:
    if source.partition is not None and source.partitions is not None:
        yield Mistake(f"{path}.partitions", "excludes partition")
    if isinstance(source.partitions, list) and len(set(source.partitions)) < len(source.partitions):
        yield Mistake(f"{path}.partitions", "names a partition twice")
    if source.offset is not None and source.partition is None:
        yield Mistake(f"{path}.offset", "belongs to one partition; several have offsets")
    if source.offsets is not None and source.partition is not None:
        yield Mistake(f"{path}.offsets", "belongs to several partitions; one has an offset")
    chosen = set(source.partitions) if isinstance(source.partitions, list) else None
    for name in source.offsets or ():
        if not name.isascii() or not name.isdigit() or len(name) > 4 or str(int(name)) != name:
            yield Mistake(f"{path}.offsets", f"{name[:20]!r} is not the number of a partition")
        elif chosen is not None and int(name) not in chosen:
            yield Mistake(f"{path}.offsets", f"partition {name} is none of those to read")


def _window(window: Window | None) -> Iterator[Mistake]:
    if window is None:
        return
    needed = {"tumbling": ("size_ms",), "hopping": ("size_ms", "slide_ms"), "session": ("gap_ms",)}.get(window.type, ())
    for name, value in (("size_ms", window.size_ms), ("slide_ms", window.slide_ms), ("gap_ms", window.gap_ms)):
        if name in needed and value is None:
            yield Mistake(f"window.{name}", f"is needed by a {window.type} window", missing=True)
        elif value is not None and name not in needed:
            yield Mistake(f"window.{name}", f"means nothing to a {window.type} window")
    if window.time_unit is not None and window.time_field is None:
        yield Mistake("window.time_field", "is needed by time_unit", missing=True)
    if window.type == "all":
        if window.time_field is None:
            yield Mistake("window.time_field", "is needed by a window with all records", missing=True)
        if window.allowed_lateness_ms is not None:
            yield Mistake("window.allowed_lateness_ms", "means nothing to a window that never ends")
    yield from _time_zone(window.time_zone)
    if window.time_zone is not None and window.type not in PERIODS and window.time_field is None:
        yield Mistake("window.time_zone", f"means nothing to a {window.type} window without time_field")
    if window.type == "hopping" and window.size_ms and window.slide_ms:
        if window.slide_ms > window.size_ms:
            yield Mistake("window.slide_ms", "leaves gaps between windows: it is larger than size_ms")
        elif window.size_ms > MAX_WINDOWS_OF_A_RECORD * window.slide_ms:
            yield Mistake("window.slide_ms", f"puts a record into more than {MAX_WINDOWS_OF_A_RECORD} windows")


def _time_zone(name: str | None) -> Iterator[Mistake]:
    try:
        zone_named(name)
    except ValueError as error:
        yield Mistake("window.time_zone", str(error))


def _aggregate(request: QueryRequest) -> Iterator[Mistake]:
    if request.aggregate.each is not None and not (request.aggregate.group_by or request.aggregate.measures or request.window):
        yield Mistake("aggregate.group_by", "is needed by each, or measures", missing=True)
    taken = {"key", "group", "count", "window"}
    for at, measure in enumerate(request.aggregate.measures):
        path = f"aggregate.measures[{at}]"
        if measure.field is None and measure.op != "count":
            yield Mistake(f"{path}.field", f"is needed by {measure.op}", missing=True)
        if measure.name in taken and not (measure.name == "count" and measure.op == "count" and measure.field is None):
            yield Mistake(f"{path}.as", f"{measure.name!r} is taken")
        taken.add(measure.name)
    if len(set(request.aggregate.group_by)) < len(request.aggregate.group_by):
        yield Mistake("aggregate.group_by", "names a field twice")


def _on(on: On) -> Iterator[Mistake]:
    for side, paths in (("left", on.left), ("right", on.right)):
        if not paths:
            yield Mistake(f"on.{side}_key", f"is needed, or {side}_keys", missing=True)
    if on.left and on.right and len(on.left) != len(on.right):
        yield Mistake("on.right_keys", f"{len(on.right)} of them, but {len(on.left)} on the left")


class _ConditionRules:
    """Checks the conditions of one request, their number too."""

    def __init__(self) -> None:
        self._count = 0

    def check(self, condition: Condition, path: str, depth: int) -> Iterator[Mistake]:
        self._count += 1
        if self._count == MAX_CONDITIONS + 1:
            yield Mistake("filter", f"has more than {MAX_CONDITIONS} conditions")
        if self._count > MAX_CONDITIONS:
            return
        if depth > MAX_CONDITION_DEPTH:
            yield Mistake(path, f"is nested more than {MAX_CONDITION_DEPTH} deep")
            return
        nested = {"any": condition.any, "all": condition.all, "not": condition.not_}
        forms = [name for name, value in nested.items() if value is not None]
        if condition.field is not None or condition.op is not None or condition.value is not UNSET:
            forms.append("field")
        if len(forms) != 1:
            yield Mistake(path, "is either field, op and value, or one of any, all, not", missing=not forms)
        elif forms == ["field"]:
            yield from _comparison(condition, path)
        elif condition.not_ is not None:
            yield from self.check(condition.not_, f"{path}.not", depth + 1)
        for name, parts in (("any", condition.any), ("all", condition.all)):
            for index, part in enumerate(parts or ()):
                yield from self.check(part, f"{path}.{name}[{index}]", depth + 1)


def _comparison(condition: Condition, path: str) -> Iterator[Mistake]:
    op, value = condition.op, condition.value
    if condition.time_unit is not None and op not in ("since", "before"):
        yield Mistake(f"{path}.time_unit", "belongs to since and before")
    if condition.field is None:
        yield Mistake(f"{path}.field", "is needed", missing=True)
    if op is None:
        yield Mistake(f"{path}.op", "is needed", missing=True)
    elif op in ("exists", "missing"):
        if value is not UNSET and not isinstance(value, bool):
            yield Mistake(f"{path}.value", "must be true or false, or left out")
    elif value is UNSET:
        yield Mistake(f"{path}.value", f"is needed by {op}", missing=True)
    elif op == "in":
        if not isinstance(value, list) or len(value) > 1000:
            yield Mistake(f"{path}.value", "must be an array of at most 1000 values")
        elif any(isinstance(each, dict | list) for each in value):
            yield Mistake(f"{path}.value", "compares with numbers, texts, true and false only")
    elif op in ("since", "before"):
        if moment_of(value, condition.time_unit) is None:
            yield Mistake(f"{path}.value", "must be a time: write it as 2026-12-01T08:00:00Z, or as 2026-12-01 for midnight UTC")
    elif op == "prefix":
        if not isinstance(value, str):
            yield Mistake(f"{path}.value", "must be a text")
    elif isinstance(value, dict | list):
        yield Mistake(f"{path}.value", "must be a number, a text, true or false")
