"""Unnests an array field for ``aggregate.each``, so that, for example, the items of an order can be grouped.

Each element yields a copy of the record with the element in place of the array. ``items.sku`` then refers to one item, and
other fields such as ``customer`` remain available::

    {"customer": 7, "items": [{"sku": "a"}, {"sku": "b"}]}

    {"customer": 7, "items": {"sku": "a"}}
    {"customer": 7, "items": {"sku": "b"}}
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, Final

from ayder.schemas.errors import Undecodable
from ayder.streams.fields.expressions import MISSING, getter, segments
from ayder.streams.spec import Aggregate, Window

MAX_ELEMENTS: Final = 1000
"""Maximum number of elements per record. A record is processed without pausing, so more would block the event loop."""
_MAX_WORK: Final = 10_000
"""Maximum work to unnest one record, where adding one value to one group counts as 1."""
_GROUP_WORK: Final = 5
"""Work that opening a group counts as, towards ``_MAX_WORK``."""


def elements_of(aggregate: Aggregate, window: Window | None) -> Callable[[dict[str, Any]], Iterator[dict[str, Any]]] | None:
    """Return a function that unnests the array field ``aggregate.each``, or ``None`` if the query names no such field.

    The function yields one copy of a record per element, nothing if the field is missing or null, and one copy if it is not an
    array. It raises ``Undecodable`` for more than ``MAX_ELEMENTS`` elements, or fewer with many windows or aggregates.
    """
    path = aggregate.each
    if path is None:
        return None
    limit = _max_elements(aggregate, window)
    get = getter(path)
    parts = segments(path)

    def unnest(record: dict[str, Any]) -> Iterator[dict[str, Any]]:
        array = get(record)
        if array is MISSING or array is None:
            array = []
        elif not isinstance(array, list):
            array = [array]
        if len(array) > limit:
            raise Undecodable(f"{path!r} has {len(array)} elements, but aggregate.each allows at most {limit} in this query")
        return (_replace_at(record, parts, element) for element in array)

    return unnest


def _max_elements(aggregate: Aggregate, window: Window | None) -> int:
    """Return how many elements of one record this query can aggregate without blocking the event loop."""
    windows_per_element = 1
    if window is not None and window.size_ms and window.slide_ms:  # such windows overlap
        windows_per_element = math.ceil(window.size_ms / window.slide_ms)
    work_per_element = windows_per_element * (_GROUP_WORK + len(aggregate.measures))
    affordable = max(1, _MAX_WORK // work_per_element)
    return min(MAX_ELEMENTS, affordable)


def _replace_at(record: dict[str, Any], parts: tuple[str, ...], element: Any) -> dict[str, Any]:
    """Return a copy of the object with the value at the path replaced by ``element``."""
    first = parts[0]
    rest = parts[1:]
    inner = record.get(first)
    if rest and isinstance(inner, dict):
        return {**record, first: _replace_at(inner, rest, element)}
    # Either one name is left, or the path leads to no nested object. Getters also find a field that is named "a.b".
    return {**record, ".".join(parts): element}
