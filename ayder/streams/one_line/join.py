"""Parses one-line joins such as ``orders join customers on customer = id select orders.total, customers.name``.

The result contains the body of ``POST /broker/join``. Joins that this grammar cannot express are written in JSON.

    join    TOPIC [KIND] join TOPIC on FIELD = FIELD [within TIME] select FIELD, ... [limit NUMBER]
            or as in SQL: select FIELD, ... from TOPIC join ...
    KIND    inner (the default), left, right or full; ``outer`` may follow
    FIELD   TOPIC.PATH; after ``on`` the topic is optional, and the first field then belongs to the first topic
    TIME    10m, 1h, ...: the maximum time between the two records (default: unlimited)
"""

from __future__ import annotations

import re
from typing import Any, Final

from ayder.formats.durations import duration_ms
from ayder.streams.one_line.query import USE_SQL, ParsedQuery

_JOIN: Final = re.compile(
    r"""(?:select\s+(?P<leading_fields>.+?)\s+from\s+)?
    (?P<left>\S+)\s+(?:(?P<kind>inner|left|right|full)\s+(?:outer\s+)?)?join\s+(?P<right>\S+)
    \s+on\s+(?P<first_key>[^\s=]+)\s*==?\s*(?P<second_key>[^\s=]+)
    (?:\s+within\s+(?P<within>\S+))?
    (?:\s+select\s+(?P<fields>.+?))?
    (?:\s+limit\s+(?P<limit>[1-9]\d*))?""",
    re.IGNORECASE | re.VERBOSE,
)
_IS_JOIN: Final = re.compile(
    r"(?:select\s.+?\sfrom\s+)?\S+\s+(?:(?:inner|left|right|full)\s+(?:outer\s+)?)?join\s", re.IGNORECASE
)
_QUOTED: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_EXPRESSION: Final = re.compile(
    r"""
    \s(where|group|order|having|as|limit|[-*/%])\s   # a keyword or an operator between spaces
    | [+|]
    | (?<!\.)\* | \*(?!\.|$) | ^\*                   # a * that is not a segment of a path, as it is in items.*.sku
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Arithmetic or a SQL clause, which would otherwise become part of a field name."""
ANY_TIME_MS: Final = 10 * 366 * 86_400_000
"""The window of a join without ``within``. A request must have a window, so ten years stand for "unlimited"."""
_MAX_RECORDS: Final = 100_000
"""The limit on rows, and on records per topic, that is put into the request body. ``ayder query`` removes the second limit.

Do not change it. A continuous join stores the body as its definition, and creating it again must give an identical one.
"""
_MAX_BYTES: Final = 32 << 20
_EXAMPLE: Final = "orders join customers on orders.customer = customers.id select orders.total, customers.name"


def is_join(text: str) -> bool:
    """Return whether a query is a join. Quoted text is ignored."""
    return _IS_JOIN.match(_QUOTED.sub("''", text.strip())) is not None


def parse_join(text: str) -> ParsedQuery:
    """Parse a join. Raise ``ValueError`` if it is invalid."""
    match = _JOIN.fullmatch(text.strip().removesuffix(";").rstrip())
    if match is None:
        raise ValueError(f"invalid join; write it like `{_EXAMPLE}`, optionally with `within 1h` before `select`, or {USE_SQL}")
    left = match["left"]
    right = match["right"]
    if left == right:
        raise ValueError("joining a topic with itself requires a JSON file; see `ayder docs queries` for an example")
    topics = (left, right)
    keys = _keys_by_topic(topics, match["first_key"], match["second_key"])

    selected: dict[str, list[str]] = {left: [], right: []}
    select_list = match["leading_fields"] or match["fields"] or ""
    for field in re.split(r"\s*,\s*", select_list):
        topic = _topic_of(topics, field)
        if topic is None:
            raise ValueError(f"a join must select fields, each with its topic, such as: select {left}.total, {right}.name")
        selected[topic].append(_path(topics, field))

    window_ms = duration_ms(match["within"]) if match["within"] else ANY_TIME_MS
    body: dict[str, Any] = {
        "left": {"topic": left, "partitions": "all", "limit": _MAX_RECORDS},
        "right": {"topic": right, "partitions": "all", "limit": _MAX_RECORDS},
        "on": {"left_key": keys[left], "right_key": keys[right]},
        "join": {"type": (match["kind"] or "inner").lower()},
        "window": {"size_ms": window_ms},
        "emit": {"left_fields": selected[left], "right_fields": selected[right], "max_rows": _MAX_RECORDS},
        "max_bytes": _MAX_BYTES,
    }
    limit = int(match["limit"]) if match["limit"] else None
    return ParsedQuery(body, order=[], limit=limit)


def _keys_by_topic(topics: tuple[str, str], first: str, second: str) -> dict[str, str]:
    """Return the path of each topic's join key, given the two fields after ``on``."""
    left, right = topics
    first_topic = _topic_of(topics, first)
    second_topic = _topic_of(topics, second)
    if first_topic is not None and first_topic == second_topic:
        raise ValueError(f"both fields after `on` belong to {first_topic}; use one field from each topic")
    is_reversed = first_topic == right or second_topic == left
    if is_reversed:
        return {right: _path(topics, first), left: _path(topics, second)}
    return {left: _path(topics, first), right: _path(topics, second)}


def _topic_of(topics: tuple[str, str], field: str) -> str | None:
    """Return the topic that ``field`` starts with, or ``None`` if it starts with neither.

    The longer name wins if both match, as ``orders`` and ``orders.eu`` do for ``orders.eu.total``.
    """
    matching = [topic for topic in topics if field.startswith(f"{topic}.")]
    return max(matching, key=len, default=None)


def _path(topics: tuple[str, str], field: str) -> str:
    """Return a field without its topic. Raise ``ValueError`` if it is an expression."""
    own_topic = _topic_of(topics, field)
    path = field if own_topic is None else field.removeprefix(f"{own_topic}.")
    # Names may contain these signs. Without spaces, they are operators only before a topic, as in orders.total-refunds.total.
    has_second_field = any(f"{sign}{topic}." in path for sign in "-/%" for topic in topics)
    if has_second_field or _EXPRESSION.search(path):
        raise ValueError(f"a one-line join supports only plain fields, not {field!r}; {USE_SQL}")
    return path
