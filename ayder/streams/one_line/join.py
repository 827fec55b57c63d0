"""Parses one-line joins such as ``orders join customers on customer = id select orders.total, customers.name``.

The result contains the body of ``POST /broker/join``. Joins that this grammar cannot express are written in JSON.

    join    TOPIC [left · right · full] join TOPIC on FIELD = FIELD [within TIME] select FIELD, ... [limit NUMBER]
            or as in SQL: select FIELD, ... from TOPIC join ...
    FIELD   TOPIC.PATH; after ``on`` the topic is optional, and the first field then belongs to the first topic
    TIME    10m, 1h, ...: the maximum time between the two records (default: unlimited)
"""

from __future__ import annotations

import re
from typing import Any, Final

from ayder.formats.durations import duration_ms
from ayder.streams.one_line.query import USE_SQL, ParsedQuery

_JOIN: Final = re.compile(
    r"""(?:select\s+(?P<first>.+?)\s+from\s+)?
    (?P<left>\S+)\s+(?:(?P<kind>inner|left|right|full)\s+(?:outer\s+)?)?join\s+(?P<right>\S+)
    \s+on\s+(?P<one>[^\s=]+)\s*==?\s*(?P<other>[^\s=]+)
    (?:\s+within\s+(?P<within>\S+))?
    (?:\s+select\s+(?P<fields>.+?))?
    (?:\s+limit\s+(?P<limit>[1-9]\d*))?""",
    re.IGNORECASE | re.VERBOSE,
)
_IS_JOIN: Final = re.compile(
    r"(?:select\s.+?\sfrom\s+)?\S+\s+(?:(?:inner|left|right|full)\s+(?:outer\s+)?)?join\s", re.IGNORECASE
)
_QUOTED: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_EXPRESSION: Final = re.compile(r"\s(where|group|order|having|as|limit|[-*/%])\s|[+|]|(?<!\.)\*|\*(?!\.|$)|^\*", re.IGNORECASE)
"""Arithmetic or a SQL clause, which would otherwise become part of a field name."""
ANY_TIME_MS: Final = 10 * 366 * 86_400_000
_MAX_RECORDS: Final = 100_000
"""Maximum number of rows in a response, and of records per topic in the dry run of a continuous join.

The limits are part of the stored definitions of continuous joins, so they must not change. A one-off join removes those of its
sources.
"""
_MAX_BYTES: Final = 32 << 20
_EXAMPLE: Final = "orders join customers on orders.customer = customers.id select orders.total, customers.name"


def is_join(text: str) -> bool:
    """Return whether a query is a join. Quoted text is ignored."""
    return _IS_JOIN.match(_QUOTED.sub("''", text.strip())) is not None


def parse_join(text: str) -> ParsedQuery:
    """Parse a join. Raise ``ValueError`` if it is invalid."""
    found = _JOIN.fullmatch(text.strip().removesuffix(";").rstrip())
    if found is None:
        raise ValueError(f"invalid join; write it like `{_EXAMPLE}`, optionally with `within 1h` before `select`, or {USE_SQL}")
    topics = found["left"], found["right"]
    if topics[0] == topics[1]:
        raise ValueError("joining a topic with itself requires a JSON file; see `ayder docs queries` for an example")
    one, other = _side(topics, found["one"]), _side(topics, found["other"])
    if one is None:
        one = 0 if other is None else 1 - other
    if one == other:
        raise ValueError(f"both fields after `on` belong to {topics[one]}; use one field from each topic")
    keys = {one: _path(topics, found["one"]), 1 - one: _path(topics, found["other"])}
    shown: tuple[list[str], list[str]] = ([], [])
    for field in re.split(r"\s*,\s*", found["first"] or found["fields"] or ""):
        side = _side(topics, field)
        if side is None:
            raise ValueError(
                f"a join must select fields, each with its topic, such as: select {topics[0]}.total, {topics[1]}.name"
            )
        shown[side].append(_path(topics, field))
    window_ms = duration_ms(found["within"]) if found["within"] else ANY_TIME_MS
    sources = [{"topic": topic, "partitions": "all", "limit": _MAX_RECORDS} for topic in topics]
    body: dict[str, Any] = {
        "left": sources[0],
        "right": sources[1],
        "on": {"left_key": keys[0], "right_key": keys[1]},
        "join": {"type": (found["kind"] or "inner").lower()},
        "window": {"size_ms": window_ms},
        "emit": {"left_fields": shown[0], "right_fields": shown[1], "max_rows": _MAX_RECORDS},
        "max_bytes": _MAX_BYTES,
    }
    return ParsedQuery(body, [], int(found["limit"]) if found["limit"] else None)


def _side(topics: tuple[str, str], field: str) -> int | None:
    """Return which of the two joined topics (0 or 1) prefixes ``field``, or ``None`` if neither does.

    The longer name wins if both match.
    """
    named = [side for side, topic in enumerate(topics) if field.startswith(f"{topic}.")]
    return max(named, key=lambda side: len(topics[side])) if named else None


def _path(topics: tuple[str, str], field: str) -> str:
    side = _side(topics, field)
    path = field if side is None else field.removeprefix(f"{topics[side]}.")
    if _EXPRESSION.search(path) or any(f"{sign}{topic}." in path for sign in "-/%" for topic in topics):
        raise ValueError(f"a one-line join supports only plain fields, not {field!r}; {USE_SQL}")
    return path
