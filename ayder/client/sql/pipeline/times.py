"""Finds the times whose text changes when a SQL pipeline copies them to its output, so that it can warn about them.

A time keeps its instant, but is written in UTC, with a ``T``, and without zeros at the end of its fraction. So
``2026-03-01T23:30:00-08:00`` becomes ``2026-03-02T07:30:00Z``, and a consumer sees another date.

Variables named ``kind`` hold a type: a name such as ``"timestamp"``, or ``{"struct": {field: type}}``, ``{"list": type}`` or
``{"map": type}`` (``value_types.py``).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.sql.value_types import REJECTED, ValueType, decode_any, without_lists

Path = tuple[str, ...]
"""The field names that lead to a value, such as ``("order", "paid_at")``. A list on the way adds nothing to the path."""

_REWRITTEN: Final = re.compile(r'\d \d\d:\d\d|:\d\d\.\d*0Z?("|$)|:\d\d(\.\d+)?[-+]\d\d')
"""Matches a space before the hour, a zero at the end of the fraction, or an offset from UTC."""
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def time_paths(kind: ValueType, path: Path = ()) -> Iterator[Path]:
    """Yield the field names that lead to each time in a type. A path ends at a map, whose keys are data."""
    if isinstance(kind, str):
        if kind in ("time", "timestamp", "local_timestamp"):
            yield path
    elif "struct" in kind:
        for name, inner in kind["struct"].items():
            yield from time_paths(inner, (*path, name))
    elif "list" in kind:
        yield from time_paths(kind["list"], path)
    elif any(time_paths(kind["map"], path)):  # the map's values contain a time
        yield path


def type_that_keeps_text(fields: dict[str, ValueType], path: Path) -> str:
    """Return the SQL type to declare for one of the ``time_paths``, which may lead to a list or a map of times."""
    kind: Any = {"struct": fields}
    for name in path:
        kind = without_lists(kind)["struct"][name]
    return "VARCHAR" if isinstance(kind, str) else "JSON"


def rewritten_times(paths: Collection[Path], values: list[bytes]) -> Iterator[tuple[int, Path, str]]:
    """Yield the index of the JSON value, the path and the text of each time that SQL would write differently.

    One example for each path is enough for a warning. The caller may therefore remove items from ``paths`` during the iteration,
    which ends when none is left.
    """
    if not paths:
        return
    # Search the raw JSON first, so that only the values with a match need to be decoded.
    matches = pc.match_substring_regex(pa.array(values, pa.binary()), _REWRITTEN.pattern)
    for index in pc.indices_nonzero(matches).to_pylist():
        with suppress(*REJECTED):
            fields = _decode_fields(values[index])
            for path in sorted(paths):
                field_value = decode_any(fields.get(path[0], b"null"))
                for text in _texts_at(field_value, path[1:]):
                    if _REWRITTEN.search(text):
                        yield index, path, text
        if not paths:
            return


def _texts_at(item: Any, path: Path) -> Iterator[str]:
    """Yield the strings at ``path`` in a decoded JSON value."""
    if isinstance(item, str):
        yield item
    elif isinstance(item, dict) and path:
        yield from _texts_at(item.get(path[0]), path[1:])
    elif isinstance(item, dict):  # the path ends at a map
        for element in item.values():
            yield from _texts_at(element, path)
    elif isinstance(item, list):
        for element in item:
            yield from _texts_at(element, path)
